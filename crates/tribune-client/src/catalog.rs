//! Catalog endpoints: `/v1/catalog/…`.

use std::collections::BTreeMap;

pub use tribune_api::catalog::{
    CatalogService, DeregistrationBody, NodeBody, NodeService, NodeServices, RegistrationBody,
};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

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

impl Client {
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
