//! Classifies a call that a server forwards, which decides whether it is retried and how long it may take.

use std::time::Duration;

use tribune_rpc::calls::{LookupRequest, SliceRequest, decode_message};
use tribune_rpc::forward::request::RequestKind;
use tribune_rpc::{CallRequest, NodeCall};

/// Returns the kind of a client agent's call that can be relayed, including its maximum wait.
pub fn call_kind(call: NodeCall, body: &[u8]) -> RequestKind {
    call.kind(match call {
        NodeCall::Slice => decode_wait::<SliceRequest>(body),
        NodeCall::Lookup => decode_wait::<LookupRequest>(body),
        _ => None,
    })
}

fn decode_wait<Q: CallRequest>(body: &[u8]) -> Option<Duration> {
    decode_message::<Q>(body).ok()?.wait()
}
