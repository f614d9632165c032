//! Serves `/rpc/endpoints`: a client agent's blocking lookup of the endpoints of a name.

use std::time::Duration;

use http::Response;
use tribune_core::Authority;
use tribune_rpc::calls::{EndpointsCall, WAIT_MAX};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::{RpcService, refuse_caller, result_response};

impl RpcService {
    pub(super) async fn handle_endpoints(
        &self,
        EndpointsCall { request, known, wait_ms }: EndpointsCall,
        caller: Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let wait = Duration::from_millis(wait_ms).min(WAIT_MAX);
        match self.query_executor.endpoints_when_changed(&request, known, wait, &*self.authorizer, caller).await {
            Ok(set) => result_response(Ok(set)),
            Err(error) => refuse_caller(error),
        }
    }
}
