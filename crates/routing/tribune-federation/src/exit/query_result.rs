//! Confines the result of a prepared query to the datacenter that sent it. DNS would otherwise publish its addresses
//! under the node names of whichever datacenter it claims to have failed over to.

use http::Response;
use tribune_core::{CallError, DatacenterName, Index};
use tribune_net::{BODY_STALL_MAX, RemoteBody, collect_body};
use tribune_rpc::calls::{CallRequest, LookupRequest, RESPONSE_BYTES_MAX, decode_message, encode_message};
use tribune_rpc::forward::response_body::full_body;

/// Rewrites a successful response to a query call so that its instances belong to `sender`.
pub(super) async fn attribute_to(
    sender: &DatacenterName,
    response: Response<RemoteBody>,
) -> Result<Response<RemoteBody>, CallError> {
    let (head, body) = response.into_parts();
    let body = collect_body(body, RESPONSE_BYTES_MAX, BODY_STALL_MAX).await.map_err(unusable)?;
    let mut reply: <LookupRequest as CallRequest>::Reply = decode_message(&body).map_err(unusable)?;
    if let Ok(result) = &mut reply {
        let [(datacenter, _)] = result.parts.as_mut_slice() else { return Err(unusable("it must have one part")) };
        *datacenter = sender.clone();
        result.unreachable.clear();
        if let Some(changes) = &mut result.changes {
            changes.service_names = Vec::new();
            changes.denial = None;
        }
        result.version.index = result.version.index.min(Index::MAX);
    }
    Ok(Response::from_parts(head, full_body(encode_message(&reply).map_err(unusable)?)))
}

fn unusable(error: impl std::fmt::Display) -> CallError {
    CallError::Unknown(format!("invalid result of a prepared query: {error}"))
}
