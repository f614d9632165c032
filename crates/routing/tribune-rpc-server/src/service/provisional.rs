//! Serves `/rpc/provisional` from this server's provisional catalog.

use http::{Response, StatusCode};
use tribune_core::{Authority, Topic};
use tribune_rpc::calls::{ProvisionalReply, ProvisionalRequest};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::RpcService;
use crate::response::result_response;

impl RpcService {
    pub(super) async fn handle_provisional(
        &self,
        request: ProvisionalRequest,
        caller: Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let Some(catalog) = &self.provisional else {
            return Err(ForwardError::refused(StatusCode::NOT_FOUND, "this server has no provisional catalog"));
        };
        match request {
            ProvisionalRequest::Read(node) => {
                let state = catalog.read_node(&node, &caller).await;
                result_response(
                    state.map(|state| ProvisionalReply::Records(state.view(&caller).slice(&Topic::Node(node)))),
                )
            }
            ProvisionalRequest::Write(command) => {
                result_response(catalog.write(command, &caller).await.map(Box::new).map(ProvisionalReply::Outcome))
            }
        }
    }
}
