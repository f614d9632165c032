//! The Raft leader and voters of a datacenter: `/v1/status/…`.

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Reads the leader's address, which is empty if there is no leader.
pub fn leader() -> ApiQuery<String> {
    ApiQuery::new(ApiRequest::get(&["status", "leader"]))
}

/// Lists the addresses of all voters.
pub fn peers() -> ApiQuery<Vec<String>> {
    ApiQuery::new(ApiRequest::get(&["status", "peers"]))
}
