//! Catalog endpoints: `/v1/catalog/…`.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
pub use tribune_api::catalog::{
    CatalogService, DeregistrationBody, NodeBody, NodeService, NodeServices, RegistrationBody,
};
pub use tribune_api::node_lease::NodeLeaseBody;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// A datacenter that runs a service.
#[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RunningDatacenter {
    /// Its name.
    pub datacenter: String,
}

/// Lists the datacenters in which the token sees instances of a service. Cannot be watched.
pub fn service_datacenters(name: &str) -> ApiQuery<Vec<RunningDatacenter>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "services", name, "datacenters"]))
}

/// Lists all known datacenters, nearest first. Cannot be watched.
pub fn datacenters() -> ApiQuery<Vec<String>> {
    ApiQuery::new(ApiRequest::get(&["catalog", "datacenters"]))
}

/// Lists all nodes.
pub fn nodes() -> ApiQuery<Vec<NodeBody>> {
    ApiQuery::new(ApiRequest::get(&["catalog", "nodes"]))
}

/// Reads a node and its services. The value is `None` if the node does not exist.
pub fn node(name: &str) -> ApiQuery<Option<NodeServices>> {
    ApiQuery::new(ApiRequest::get(&["catalog", "node", name]))
}

/// Lists all services with the tags of their instances.
pub fn services() -> ApiQuery<BTreeMap<String, Vec<String>>> {
    ApiQuery::new(ApiRequest::get(&["catalog", "services"]))
}

/// Lists the instances of a service, regardless of health.
pub fn service(name: &str) -> ApiQuery<Vec<CatalogService>> {
    ApiQuery::new(ApiRequest::get(&["catalog", "service", name]))
}

/// Lists the services with the index of their last change. Consul does not have this endpoint.
pub fn service_indexes() -> ApiQuery<BTreeMap<String, u64>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "services"]).with_parameter("indexes", ""))
}

/// Lists the leases of nodes. Cannot be watched. Consul does not have this endpoint.
pub fn leases() -> ApiQuery<Vec<NodeLeaseBody>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "leases"]))
}

impl Client {
    /// Grants or renews the lease of a node without an agent. The node is deregistered with all its services unless the
    /// lease is renewed within `ttl`, which is between 10 seconds and 30 days.
    pub async fn renew_lease(&self, node: &str, ttl: Duration) -> Result<(), Error> {
        let request = ApiRequest::put(&["tribune", "lease", node]);
        self.send_change(&request.with_parameter("ttl", format!("{}ms", ttl.as_millis()))).await
    }

    /// Releases the lease of a node, which then stays registered.
    pub async fn release_lease(&self, node: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::DELETE, &["tribune", "lease", node])).await
    }

    /// Writes a node, and optionally a service and checks, directly to the catalog. Intended for external services
    /// without an agent, such as a managed database. An agent removes entries that others register on its node.
    pub async fn register_external(&self, registration: &RegistrationBody) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["catalog", "register"]).with_json(registration)?).await
    }

    /// Removes a service, a check, or a node with everything on it from the catalog.
    pub async fn deregister_external(&self, deregistration: &DeregistrationBody) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["catalog", "deregister"]).with_json(deregistration)?).await
    }
}
