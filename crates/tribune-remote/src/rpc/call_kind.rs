//! Classifies a call that a server forwards, which decides whether it is retried and how long it may take.

use std::time::Duration;

use bytes::Bytes;
use tribune_core::Index;

use super::endpoints::EndpointsCall;
use super::{
    AclCopyRequest, FeedRequest, PreparedQueryRequest, SliceRequest, WAIT_MAX, decode_message, encode_message, wait_ms,
};
use crate::forward::request::RequestKind;
use crate::forward::target::NodeCall;

/// Returns a forwarded call's kind, including its maximum wait.
pub(crate) fn call_kind(call: NodeCall, body: &[u8]) -> RequestKind {
    let wait_ms = match call {
        NodeCall::Slice => {
            decode_message::<SliceRequest>(body).ok().filter(|it| it.index > Index(0)).map(|it| it.wait_ms)
        }
        NodeCall::Feed => {
            return decode_message::<FeedRequest>(body).map_or(RequestKind::Read, |request| request.kind());
        }
        NodeCall::Query => {
            decode_message::<PreparedQueryRequest>(body).ok().filter(|it| it.known.is_some()).map(|it| it.wait_ms)
        }
        NodeCall::Endpoints => decode_message::<EndpointsCall>(body).ok().map(|it| it.wait_ms),
        NodeCall::AclCopy => {
            return decode_message::<AclCopyRequest>(body).map_or(RequestKind::Read, |payload| payload.kind());
        }
        NodeCall::Ping
        | NodeCall::Authorize
        | NodeCall::Lookup
        | NodeCall::InstanceCopies
        | NodeCall::AclVersion
        | NodeCall::Link
        | NodeCall::Prefetch => None,
        NodeCall::Propose | NodeCall::Provisional | NodeCall::ReportClients => return RequestKind::Write,
    };
    wait_ms.map_or(RequestKind::Read, |wait| RequestKind::Wait(Duration::from_millis(wait).min(WAIT_MAX)))
}

/// Returns the body of a blocking call with another wait, or `None` if its wait cannot be changed.
pub(crate) fn body_with_wait(call: NodeCall, body: &[u8], wait: Duration) -> Option<Bytes> {
    let wait_ms = wait_ms(wait);
    match call {
        NodeCall::Slice => encode_message(&SliceRequest { wait_ms, ..decode_message(body).ok()? }).ok(),
        NodeCall::Query => encode_message(&PreparedQueryRequest { wait_ms, ..decode_message(body).ok()? }).ok(),
        NodeCall::Endpoints => encode_message(&EndpointsCall { wait_ms, ..decode_message(body).ok()? }).ok(),
        _ => None,
    }
}
