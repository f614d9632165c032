//! The Raft leader and voters of a datacenter: `/v1/status/…`.

use serde_json::value::RawValue;
use tribune_api::diagnosis::StatusQuery;

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Reads the leader's address, which is empty if there is no leader.
pub fn leader() -> ApiQuery<String> {
    ApiQuery::new(ApiRequest::get(&["status", "leader"]))
}

/// Reads the time on which the servers agree, as the field `Time` of an object, in RFC 3339 format. Consul and Tribune
/// 0.1 respond with a string instead.
pub fn agreed_time() -> ApiQuery<serde_json::Value> {
    ApiQuery::new(ApiRequest::get(&["status", "leader"]).with_parameter("time", ""))
}

/// Lists the addresses of all voters.
pub fn peers() -> ApiQuery<Vec<String>> {
    ApiQuery::new(ApiRequest::get(&["status", "peers"]))
}

/// Reads some of the facts from which a datacenter is [diagnosed](tribune_api::diagnosis).
pub fn facts(facts: StatusQuery) -> ApiQuery<Box<RawValue>> {
    let segments: Vec<&str> = facts.path.split('/').collect();
    let mut request = ApiRequest::get(&segments);
    if let Some((name, value)) = facts.parameter {
        request = request.with_parameter(name, value);
    }
    let mut query = ApiQuery::new(request);
    if let Some(filter) = facts.filter() {
        query = query.filter(filter);
    }
    if facts.is_stale { query.stale() } else { query }
}
