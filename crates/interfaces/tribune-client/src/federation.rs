//! The datacenters of the federation: `/v1/tribune/datacenters` and `/v1/tribune/restrictions`.

use http::Method;
use serde::Deserialize;
pub use tribune_api::federation::{
    AddDatacenterOutcomeBody, DatacenterBody, DatacenterDetails, DatacenterState, FederationBody,
};
pub use tribune_api::peering::PeeringBody;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// The roots of a datacenter's CA.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DatacenterRoots {
    /// The current roots.
    pub roots: Vec<DatacenterRoot>,
}

/// One root of a datacenter's CA.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DatacenterRoot {
    /// The certificate, as PEM.
    pub root_cert: String,
}

/// Reads the roots of the built-in CA. With an external PKI, they are those of `auto_encrypt`, or a placeholder.
pub fn ca_roots() -> ApiQuery<DatacenterRoots> {
    ApiQuery::new(ApiRequest::get(&["connect", "ca", "roots"]))
}

/// Reads the state of each datacenter and the problems of the federation. Details require `operator:read`.
pub fn status() -> ApiQuery<FederationBody> {
    ApiQuery::new(ApiRequest::get(&["tribune", "datacenters"]))
}

/// Lists the other datacenters as cluster peers. Requires `peering:read`.
pub fn peerings() -> ApiQuery<Vec<PeeringBody>> {
    ApiQuery::new(ApiRequest::get(&["peerings"]))
}

/// Reads one of the [`peerings`]. Fails with status 404 if it does not exist.
pub fn peering(name: &str) -> ApiQuery<PeeringBody> {
    ApiQuery::new(ApiRequest::get(&["peering", name]))
}

impl Client {
    /// Removes the datacenter `name` everywhere, and rejects its certificates until it is added again.
    pub async fn remove_from_federation(&self, name: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::DELETE, &["tribune", "datacenters", name])).await
    }

    /// Adds the datacenter `name`, even if it was removed, and lets it replicate ACLs and receive tokens. Unless it
    /// is running, a rebuilt cluster may take the name over for one hour. With `replaces_acls`, the ACL data of that
    /// primary replaces that of the agent's datacenter.
    pub async fn add_to_federation(&self, name: &str, replaces_acls: bool) -> Result<AddDatacenterOutcomeBody, Error> {
        let request = ApiRequest::put(&["tribune", "datacenters", name, "add"]);
        self.send_change_and_decode(&request.with_optional("replace-acls", replaces_acls.then_some(""))).await
    }

    /// Drains the datacenter `name`, so that failover and `_all` use it only as a last resort. It must be reachable,
    /// and the token must have `operator:write` there.
    pub async fn drain_datacenter(&self, name: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["tribune", "datacenters", name, "drain"]).in_datacenter(Some(name))).await
    }

    /// Undoes [`Client::drain_datacenter`].
    pub async fn undrain_datacenter(&self, name: &str) -> Result<(), Error> {
        let request = ApiRequest::new(Method::DELETE, &["tribune", "datacenters", name, "drain"]);
        self.send_change(&request.in_datacenter(Some(name))).await
    }

    /// Stops sending ACLs and tokens to the datacenter `name`. It is not an error if it has not been added.
    pub async fn stop_sharing_acls(&self, name: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::DELETE, &["tribune", "acl", "datacenters", name])).await
    }

    /// Restricts the datacenters that match `pattern`, in which `*` stands for any text, in the whole federation.
    pub async fn restrict_datacenters(&self, pattern: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["tribune", "restrictions", pattern])).await
    }

    /// Lifts the restriction with exactly this pattern.
    pub async fn unrestrict_datacenters(&self, pattern: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::DELETE, &["tribune", "restrictions", pattern])).await
    }

    /// Makes `name` the primary of one datacenter, by default the agent's. Promote `name` itself first, and then let
    /// each of the others follow. Unless `is_forced`, this is refused if ACL changes may be lost.
    pub async fn set_primary(&self, name: &str, datacenter: Option<&str>, is_forced: bool) -> Result<(), Error> {
        let request = ApiRequest::put(&["tribune", "datacenters", name, "primary"]).in_datacenter(datacenter);
        self.send_change(&request.with_optional("force", is_forced.then_some(""))).await
    }
}
