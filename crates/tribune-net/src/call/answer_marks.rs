//! Marks in the header of an answer by which a node says that it has done nothing, and that another may do better.

use http::{HeaderName, HeaderValue, Response};

/// Tells a node that the request failed on its way, and that this is not the answer to it; never shown to clients.
pub const FAILURE_HEADER: HeaderName = HeaderName::from_static("x-tribune-failure");
/// What stands there when a gateway does not know the datacenter of whoever asks. It may have just started; other
/// servers there may know it.
pub const NOT_FEDERATED: &str = "stranger";
/// Tells a node that whoever answers knows of no leader, or has not caught up with it. Taken out by whoever passes the
/// answer on.
const LEADERLESS_HEADER: HeaderName = HeaderName::from_static("x-tribune-leaderless");
/// Marks any response of a server that has no leader. Unlike with [`LEADERLESS_HEADER`], the response is valid and the
/// request may have been processed.
const NO_LEADER_HINT: HeaderName = HeaderName::from_static("x-tribune-no-leader-hint");

/// Whether a gateway has answered that it does not know the datacenter it was asked from.
pub(crate) fn is_not_federated<B>(response: &Response<B>) -> bool {
    response.headers().get(FAILURE_HEADER).is_some_and(|code| code == NOT_FEDERATED)
}

/// Marks the answer of a server that knows of no leader, and has done nothing, for the node that asked.
#[must_use]
pub fn mark_leaderless<B>(mut response: Response<B>) -> Response<B> {
    response.headers_mut().insert(LEADERLESS_HEADER, HeaderValue::from_static("true"));
    response
}

/// Whether an answer is marked so.
pub fn is_leaderless<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(LEADERLESS_HEADER)
}

/// Advises the calling node to prefer other servers, because this one has no leader.
pub fn add_no_leader_hint<B>(response: &mut Response<B>) {
    response.headers_mut().insert(NO_LEADER_HINT, HeaderValue::from_static("true"));
}

pub(crate) fn has_no_leader_hint<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(NO_LEADER_HINT)
}

/// Removes the mark and the hint from a response that is passed on: they describe another server.
pub fn without_leaderless_mark<B>(mut response: Response<B>) -> Response<B> {
    response.headers_mut().remove(LEADERLESS_HEADER);
    response.headers_mut().remove(NO_LEADER_HINT);
    response
}
