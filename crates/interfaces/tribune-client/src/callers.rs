//! The query for the hosts that have looked up a service.

use std::time::Duration;

pub use tribune_api::callers::{CallerBody, CallerGapBody, CallersBody, CountingDatacenterBody};

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// How long a server may wait for other datacenters.
const DATACENTERS_WAIT: Duration = Duration::from_secs(8);

/// Lists the callers of a service in all datacenters, or in `only` that one. `since` limits the period, which is 35
/// days otherwise. Consul does not have this endpoint.
pub fn list(service: &str, only: Option<&str>, since: Option<Duration>) -> ApiQuery<CallersBody> {
    let request = ApiRequest::get(&["tribune", "callers"]).with_parameter("service", service);
    let since = since.map(|since| format!("{}ms", since.as_millis()));
    let mut request = request.with_optional("only", only).with_optional("since", since);
    request.extra_timeout = DATACENTERS_WAIT;
    ApiQuery::new(request)
}
