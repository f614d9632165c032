//! Classifies a call that a server forwards, which decides whether it is retried and how long it may take.

use std::time::Duration;

use tribune_core::Index;
use tribune_rpc::calls::{EndpointsCall, PreparedQueryRequest, SliceRequest, WAIT_MAX, decode_message};
use tribune_rpc::forward::request::RequestKind;
use tribune_rpc::forward::target::NodeCall;

use super::FeedRequest;
use crate::acl_replication::AclCopyRequest;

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
