//! The rotation of a datacenter's built-in CA: `/v1/tribune/ca`. Consul does not have these endpoints.

use http::Method;
pub use tribune_api::ca::{CaStatusBody, OutdatedPeer};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Reads the progress of the last rotation. Cannot be watched.
pub fn status() -> ApiQuery<CaStatusBody> {
    ApiQuery::new(ApiRequest::get(&["tribune", "ca"]))
}

impl Client {
    /// Starts a rotation in the agent's datacenter, which the servers complete by themselves.
    pub async fn rotate_ca(&self) -> Result<CaStatusBody, Error> {
        self.send_change_and_decode(&ApiRequest::new(Method::POST, &["tribune", "ca", "rotate"])).await
    }
}
