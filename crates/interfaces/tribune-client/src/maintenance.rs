//! Maintenance mode for any node or instance, through any agent: `/v1/tribune/maintenance`.

pub use tribune_api::maintenance::{MaintenanceBody, MaintenanceParameters};

use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

impl Client {
    /// Enables or disables maintenance mode in `datacenter`, or in the agent's. The change is in effect for discovery
    /// when this returns, even if the node's agent has not confirmed it.
    pub async fn set_maintenance(
        &self,
        change: MaintenanceParameters<'_>,
        datacenter: Option<&str>,
    ) -> Result<MaintenanceBody, Error> {
        let request = ApiRequest::put(&["tribune", "maintenance"])
            .with_parameter("node", change.node)
            .with_optional("service-id", change.service_id)
            .with_parameter("enable", change.enable.to_string())
            .with_parameter("reason", change.reason);
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }
}
