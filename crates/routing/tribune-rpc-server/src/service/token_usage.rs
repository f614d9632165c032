//! Passes the calls about the use of tokens to the server's record of it.

use std::sync::Arc;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use tribune_api::acl::{SiteUsage, UsageQuery};
use tribune_core::NodeName;
use tribune_core::acl::HostTokens;
use tribune_rpc::calls::{TokenUsageRequest, decode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::RpcService;
use crate::response::encoded_response;

/// A server's record of the use of tokens.
pub trait TokenUsageKeeper: Send + Sync {
    /// Stores the tokens that an agent holds. Returns `false` if the catalog lacks its node.
    fn receive_host_tokens(&self, node: &NodeName, tokens: HostTokens) -> bool;

    /// Returns what another datacenter may know, which concerns only global tokens.
    fn global_usage(&self, query: UsageQuery) -> BoxFuture<'_, SiteUsage>;
}

impl RpcService {
    /// Sets the record of the use of tokens.
    #[must_use]
    pub fn with_token_usage(self, keeper: Arc<dyn TokenUsageKeeper>) -> Self {
        Self { token_usage: Some(keeper), ..self }
    }

    pub(super) fn handle_host_tokens(
        &self,
        node: &NodeName,
        tokens: HostTokens,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        if !self.usage_keeper()?.receive_host_tokens(node, tokens) {
            return Err(ForwardError::refused(StatusCode::CONFLICT, "the node is not in the catalog yet"));
        }
        encoded_response(())
    }

    pub(super) async fn handle_token_usage(&self, body: &[u8]) -> Result<Response<RemoteBody>, ForwardError> {
        let request: TokenUsageRequest = decode_message(body)?;
        encoded_response(self.usage_keeper()?.global_usage(request.query).await)
    }

    fn usage_keeper(&self) -> Result<&Arc<dyn TokenUsageKeeper>, ForwardError> {
        let missing = || ForwardError::refused(StatusCode::NOT_FOUND, "this server keeps no record of tokens");
        self.token_usage.as_ref().ok_or_else(missing)
    }
}
