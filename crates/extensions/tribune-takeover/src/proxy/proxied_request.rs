//! Classifies a client request by how it passes the gate during a takeover. Pure: the parent module sends it.

use http::Method;
use http::request::Parts;
use tribune_api::query_parameters::routed_path;
use tribune_api::routes::{ApiRoute, RouteKind};

use crate::gate::is_read;

/// The treatment that a request needs while either registry may be in charge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProxiedRequest {
    /// Has no effect, so it is sent again if the route changes. Consul may answer it during a pause.
    Read,
    /// A read of the user events. Consul's list is filtered, and a pause always holds the request.
    EventList,
    /// Is received in full, and then sent once. A pause waits for its response.
    Write,
    /// A write to the snapshot endpoint. Its body is streamed, and only Tribune may receive it.
    Restore,
}

impl ProxiedRequest {
    pub(super) fn of(head: &Parts) -> Self {
        if head.method == Method::GET && routed_path(head.uri.path()) == "/v1/event/list" {
            Self::EventList
        } else if is_read(&head.method) {
            Self::Read
        } else if ApiRoute::of_parts(&head.extensions, &head.uri).kind == RouteKind::Snapshot {
            Self::Restore
        } else {
            Self::Write
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_classified_by_method_and_path() {
        let cases = [
            ("GET", "/v1/kv/a?index=5", ProxiedRequest::Read),
            ("HEAD", "/v1/kv/a", ProxiedRequest::Read),
            ("OPTIONS", "/v1/kv/a", ProxiedRequest::Read),
            ("GET", "/v1/snapshot", ProxiedRequest::Read),
            ("HEAD", "/v1/event/list", ProxiedRequest::Read),
            ("GET", "/v1/event/list", ProxiedRequest::EventList),
            ("GET", "/v1/event/list?name=deploy&index=5", ProxiedRequest::EventList),
            ("PUT", "/v1/kv/a", ProxiedRequest::Write),
            ("DELETE", "/v1/kv/a", ProxiedRequest::Write),
            ("PUT", "/v1/kv/snapshot", ProxiedRequest::Write),
            ("PUT", "/v1/event/list", ProxiedRequest::Write),
            ("PUT", "/v1/snapshot", ProxiedRequest::Restore),
            ("POST", "/v1/snapshot?dc=dc2", ProxiedRequest::Restore),
        ];
        for (method, target, expected) in cases {
            let (head, ()) = http::Request::builder().method(method).uri(target).body(()).unwrap().into_parts();
            assert_eq!(ProxiedRequest::of(&head), expected, "{method} {target}");
        }
    }
}
