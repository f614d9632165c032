//! Limits the result of a prepared query to the datacenter that sent it. DNS would otherwise return its addresses under
//! the node names of any datacenter that it chooses.

use bytes::Bytes;
use http::{Response, header};
use tribune_core::{DatacenterName, Index};
use tribune_net::{BODY_STALL_MAX, RemoteBody, collect_body};
use tribune_rpc::ForwardError;
use tribune_rpc::calls::{CallErrorMessage, PreparedQueryResponse, RESPONSE_BYTES_MAX, decode_message, encode_message};
use tribune_rpc::forward::response_body::full_body;

type QueryReply = Result<PreparedQueryResponse, CallErrorMessage>;

/// Attributes the instances in the response of a datacenter that is not trusted to that datacenter.
pub(crate) async fn confine_query_result(
    from: &DatacenterName,
    response: Response<RemoteBody>,
) -> Result<Response<RemoteBody>, ForwardError> {
    if !response.status().is_success() {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let body = collect_body(body, RESPONSE_BYTES_MAX, BODY_STALL_MAX).await.map_err(|_| ForwardError::Unreachable)?;
    head.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(head, full_body(confine(from, &body)?)))
}

fn confine(from: &DatacenterName, body: &[u8]) -> Result<Bytes, ForwardError> {
    let mut reply: QueryReply = decode_message(body).map_err(|_| ForwardError::Unreachable)?;
    if let Ok(result) = &mut reply {
        result.datacenter = from.clone();
        result.mark.index = result.mark.index.min(Index::MAX);
    }
    encode_message(&reply)
}
