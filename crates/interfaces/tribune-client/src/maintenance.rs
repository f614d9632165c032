//! Maintenance mode for any node or instance, through any agent (`/v1/tribune/maintenance`), and probes on demand.

pub use tribune_api::maintenance::{MaintenanceBody, MaintenanceParameters};

use crate::api_query_response::ResponseSource;
use crate::client::{Client, decode_response};
use crate::error::Error;
use crate::request::ApiRequest;

#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ProbeResultBody {
    status: String,
}

impl Client {
    /// Has the agent probe one of its checks now, and returns the status according to that probe alone. Tribune 0.1
    /// only starts the probe, which yields `None`.
    pub async fn probe_check(&self, check_id: &str) -> Result<Option<String>, Error> {
        let request = ApiRequest::put(&["agent", "check", "run", check_id]).with_parameter("result", "");
        let reply = self.send_with_retries(&request).await?;
        if reply.body.is_empty() {
            return Ok(None);
        }
        Ok(Some(decode_response::<ProbeResultBody>(&reply, ResponseSource::Agent)?.value.status))
    }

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
