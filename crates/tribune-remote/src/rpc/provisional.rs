//! Both ends of `/rpc/provisional`, through which an agent syncs its node with one server's provisional catalog.
//!
//! Unlike other calls, it is addressed to one server and never balanced, forwarded or held.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tribune_core::{
    AgentCommand, Authority, CallError, CommandOutcome, DatacenterName, FoldedName, State, SyncTarget, Topic,
};
use tribune_net::{NodeEndpoint, NodeTransport};

use super::server::result_response;
use super::{CallErrorMessage, RpcService, call_server};
use crate::catalog_cache::state_from_records;
use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::request::{ForwardedRequest, RequestKind};
use crate::forward::response_body::RemoteBody;
use crate::forward::target::NodeCall;

/// Timeout of a call. The server waits for no other server, and for at most one fsync.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The provisional catalog of another server of this datacenter.
pub struct RemoteProvisionalCatalog {
    /// The transport to the server.
    pub transport: Arc<dyn NodeTransport>,
    /// The server's RPC endpoint.
    pub server: NodeEndpoint,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ProvisionalRequest {
    /// Returns the records of a node.
    Read(FoldedName),
    /// Returns the outcome of a command.
    Write(AgentCommand),
}

impl RemoteProvisionalCatalog {
    async fn call<T: DeserializeOwned>(
        &self,
        request: ProvisionalRequest,
        authority: &Authority,
    ) -> Result<T, CallError> {
        let datacenter = &self.server.datacenter;
        let call = NodeCall::Provisional;
        let called = call_server(self, datacenter, call, &request, RequestKind::Write, authority).await?;
        let (response, _): (Result<T, CallErrorMessage>, _) = called;
        Ok(response?)
    }
}

impl SyncTarget for RemoteProvisionalCatalog {
    fn read_node<'a>(
        &'a self,
        node: &'a FoldedName,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { state_from_records(self.call(ProvisionalRequest::Read(node.clone()), authority).await?) })
    }

    fn write<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move { self.call(ProvisionalRequest::Write(command), authority).await })
    }
}

impl DatacenterTransport for RemoteProvisionalCatalog {
    fn send<'a>(
        &'a self,
        _: &'a DatacenterName,
        call: ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        Box::pin(async move {
            let sent = self.transport.send(&self.server, call.to_request()?, Instant::now() + CALL_TIMEOUT).await;
            sent.map_err(|error| ForwardError::from_call(error, call.kind))
        })
    }

    fn last_contact(&self, _: &DatacenterName) -> Option<Instant> {
        None
    }
}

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
                result_response(state.map(|state| state.view(&caller).slice(&Topic::Node(node))))
            }
            ProvisionalRequest::Write(command) => result_response(catalog.write(command, &caller).await),
        }
    }
}
