//! Request IDs in HTTP headers.
//!
//! These headers exist only on the wire. Handlers never see them, so an ID cannot affect a cache key or a limit, and a
//! cached response cannot carry the ID of an earlier request.

use http::{HeaderMap, HeaderName, HeaderValue};
use tribune_trace::RequestId;

/// Has the ID in a response to a client, and in a request to another node.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-tribune-request-id");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// How the requests of a listener get their IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestIdPolicy {
    /// For clients: each request has the ID in its `traceparent` or a new one, and its response returns that ID.
    Assign,
    /// For nodes: a request has an ID only if it is made for a client. Heartbeats and other background calls have none.
    Inherit,
}

impl RequestIdPolicy {
    /// Removes the tracing headers of a received request, and returns its ID.
    pub(crate) fn take_id(self, headers: &mut HeaderMap) -> Option<RequestId> {
        match self {
            Self::Inherit => RequestId::from_hex(headers.remove(REQUEST_ID)?.as_bytes()),
            // The standard requires a new trace for an invalid header, not an error.
            Self::Assign => Some(take_trace_id(headers).unwrap_or_else(RequestId::generate)),
        }
    }
}

/// Adds the ID of the current request, if there is one, to a request or response that is about to be sent.
pub(crate) fn insert_request_id(headers: &mut HeaderMap) {
    let Some(id) = RequestId::current() else { return };
    let Ok(mut value) = HeaderValue::from_bytes(&id.to_hex()) else { return };
    // This keeps it out of HTTP/2's compression table, where it would evict the headers that do repeat.
    value.set_sensitive(true);
    headers.insert(REQUEST_ID, value);
}

fn take_trace_id(headers: &mut HeaderMap) -> Option<RequestId> {
    let mut values = headers.get_all(TRACEPARENT).into_iter();
    let id = RequestId::from_traceparent(values.next()?.as_bytes());
    let is_repeated = values.next().is_some();
    headers.remove(TRACEPARENT);
    headers.remove(TRACESTATE);
    if is_repeated { None } else { id }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "00c1d2e3f405162738495a6b7c8d9eaf";
    const HEADER: &str = "00-00c1d2e3f405162738495a6b7c8d9eaf-1122334455667788-01";

    fn take(policy: RequestIdPolicy, fields: &[(HeaderName, &str)]) -> Option<String> {
        let mut headers: HeaderMap =
            fields.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
        let id = policy.take_id(&mut headers);
        assert!(headers.is_empty(), "the handler would see {headers:?}");
        id.map(|id| id.to_string())
    }

    #[test]
    fn a_client_gets_a_new_id_unless_it_sends_one_valid_traceparent() {
        let id_for = |fields: &[_]| take(RequestIdPolicy::Assign, fields).unwrap();
        assert_eq!(id_for(&[(TRACEPARENT, HEADER), (TRACESTATE, "a=b")]), ID);
        assert_ne!(id_for(&[(TRACEPARENT, HEADER), (TRACEPARENT, HEADER)]), ID);
        assert_ne!(id_for(&[(TRACEPARENT, ID)]), ID);
        assert_ne!(id_for(&[]), id_for(&[]));
    }

    #[test]
    fn a_call_from_a_node_has_only_the_valid_id_that_it_brings() {
        assert_eq!(take(RequestIdPolicy::Inherit, &[(REQUEST_ID, ID)]).as_deref(), Some(ID));
        assert_eq!(take(RequestIdPolicy::Inherit, &[(REQUEST_ID, "x error=forged")]), None);
        assert_eq!(take(RequestIdPolicy::Inherit, &[]), None);
    }
}
