//! Health endpoints: `/v1/health/…`.

pub use tribune_api::catalog::{NodeBody, NodeService};
pub use tribune_api::health::{HealthCheck, HealthEntry};
pub use tribune_api::summary::ServiceSummary;

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Lists the instances of a service, each with its node and all relevant checks. This is the main service discovery
/// query, usually combined with [`ApiQuery::passing`].
pub fn service(name: &str) -> ApiQuery<Vec<HealthEntry>> {
    ApiQuery::new(ApiRequest::get(&["health", "service", name]))
}

/// Lists the checks of a service's instances, excluding node checks.
pub fn checks(service: &str) -> ApiQuery<Vec<HealthCheck>> {
    ApiQuery::new(ApiRequest::get(&["health", "checks", service]))
}

/// Lists the checks of a node and its services.
pub fn node(name: &str) -> ApiQuery<Vec<HealthCheck>> {
    ApiQuery::new(ApiRequest::get(&["health", "node", name]))
}

/// Lists all checks in a state: `passing`, `warning`, `critical` or `any`.
pub fn state(name: &str) -> ApiQuery<Vec<HealthCheck>> {
    ApiQuery::new(ApiRequest::get(&["health", "state", name]))
}

/// Lists all services with the number of instances in each status. Consul does not have this endpoint.
pub fn summaries() -> ApiQuery<Vec<ServiceSummary>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "services"]))
}
