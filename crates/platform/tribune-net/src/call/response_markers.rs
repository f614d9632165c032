//! Response headers with which a node signals that it did not process a request and that another node may succeed.

use http::{HeaderName, HeaderValue, Response};

/// Marks a response as a forwarding failure rather than the real response. Never exposed to clients.
pub const FAILURE_HEADER: HeaderName = HeaderName::from_static("x-tribune-failure");
/// Marks the response of a node that is stopping. The caller treats it like a refused connection.
pub const STOPPING_HEADER: HeaderName = HeaderName::from_static("x-tribune-stopping");
/// The failure code of a gateway that does not know the caller's datacenter. The gateway may have just started, so
/// other servers in its datacenter may succeed.
pub const NOT_FEDERATED: &str = "stranger";
/// Signals that the responding server has no leader or has not caught up with it. Removed when the response is
/// forwarded.
const LEADERLESS_HEADER: HeaderName = HeaderName::from_static("x-tribune-leaderless");
/// Marks any response of a server that has no leader. Unlike with [`LEADERLESS_HEADER`], the response is valid and the
/// request may have been processed.
const NO_LEADER_HINT: HeaderName = HeaderName::from_static("x-tribune-no-leader-hint");
/// Marks any response of a server that is not the leader, and so has to pass writes on.
const FOLLOWER_HINT: HeaderName = HeaderName::from_static("x-tribune-follower-hint");
/// Marks any response of a server that has a provisional catalog, with or without a leader.
const PROVISIONAL_HINT: HeaderName = HeaderName::from_static("x-tribune-provisional-hint");
/// Set if the server has not reached the index of a stale blocking query. The response is valid, but older than what
/// the caller has.
const BEHIND_HEADER: HeaderName = HeaderName::from_static("x-tribune-behind");

/// Returns whether a gateway responded that it does not know the caller's datacenter.
pub(crate) fn is_not_federated<B>(response: &Response<B>) -> bool {
    response.headers().get(FAILURE_HEADER).is_some_and(|code| code == NOT_FEDERATED)
}

/// Marks a response from a server that has no leader and did not process the request.
#[must_use]
pub fn mark_leaderless<B>(mut response: Response<B>) -> Response<B> {
    response.headers_mut().insert(LEADERLESS_HEADER, HeaderValue::from_static("true"));
    response
}

/// Returns whether a response is marked as leaderless.
pub fn is_leaderless<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(LEADERLESS_HEADER)
}

/// Advises the calling node to prefer other servers, because this one has no leader.
pub fn add_no_leader_hint<B>(response: &mut Response<B>) {
    response.headers_mut().insert(NO_LEADER_HINT, HeaderValue::from_static("true"));
}

/// Returns whether a response has the hint of [`add_no_leader_hint`].
pub fn has_no_leader_hint<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(NO_LEADER_HINT)
}

/// Advises the calling node to send its writes to another server, because this one is not the leader.
pub fn add_follower_hint<B>(response: &mut Response<B>) {
    response.headers_mut().insert(FOLLOWER_HINT, HeaderValue::from_static("true"));
}

/// Returns whether a response has the hint of [`add_follower_hint`]. A balancer removes it.
pub fn has_follower_hint<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(FOLLOWER_HINT)
}

/// Removes the hint of [`add_follower_hint`], and returns whether it was there.
pub(crate) fn take_follower_hint<B>(response: &mut Response<B>) -> bool {
    response.headers_mut().remove(FOLLOWER_HINT).is_some()
}

/// Tells the calling node that this server may have changes that the log lacks.
pub fn add_provisional_hint<B>(response: &mut Response<B>) {
    response.headers_mut().insert(PROVISIONAL_HINT, HeaderValue::from_static("true"));
}

/// Returns whether a response has the hint of [`add_provisional_hint`].
pub fn has_provisional_hint<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(PROVISIONAL_HINT)
}

/// Advises the calling node to repeat a blocking query at a server that has reached its index.
pub fn mark_behind<B>(response: &mut Response<B>) {
    response.headers_mut().insert(BEHIND_HEADER, HeaderValue::from_static("1"));
}

/// Returns whether [`mark_behind`] has marked the response.
pub(crate) fn is_behind<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(BEHIND_HEADER)
}
