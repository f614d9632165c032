//! Calls `/rpc/provisional`, through which an agent syncs its node with one server's provisional catalog.
//!
//! Unlike other calls, it is addressed to one server and never balanced, forwarded or held.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tribune_core::state::SnapshotRecord;
use tribune_core::{AgentCommand, Authority, CallError, CommandOutcome, FoldedName, State, SyncTarget};
use tribune_net::{BODY_STALL_MAX, NodeEndpoint, NodeTransport};

use super::{CallErrorMessage, CallRequest, EndpointTimeouts, NodeCall, call_endpoint};
use crate::catalog_cache::state_from_records;

/// The server waits for no other server, and for at most one fsync.
const TIMEOUTS: EndpointTimeouts = EndpointTimeouts { call: Duration::from_secs(3), silence: BODY_STALL_MAX };

/// The provisional catalog of another server of this datacenter.
pub struct RemoteProvisionalCatalog {
    /// The transport to the server.
    pub transport: Arc<dyn NodeTransport>,
    /// The server's RPC endpoint.
    pub server: NodeEndpoint,
}

/// A request to a server's provisional catalog.
#[derive(Debug, Serialize, Deserialize)]
pub enum ProvisionalRequest {
    /// Returns the records of a node.
    Read(FoldedName),
    /// Returns the outcome of a command.
    Write(AgentCommand),
}

/// The response to a [`ProvisionalRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ProvisionalReply {
    /// The records of the node.
    Records(#[serde(deserialize_with = "tribune_core::skip_unknown_variants")] Vec<SnapshotRecord>),
    /// The outcome of the command.
    Outcome(Box<CommandOutcome>),
}

impl CallRequest for ProvisionalRequest {
    const CALL: NodeCall = NodeCall::Provisional;
    type Reply = Result<ProvisionalReply, CallErrorMessage>;
}

impl RemoteProvisionalCatalog {
    async fn call(&self, request: ProvisionalRequest, authority: &Authority) -> Result<ProvisionalReply, CallError> {
        let response = call_endpoint(&*self.transport, &self.server, &request, authority, TIMEOUTS).await?;
        Ok(response?)
    }
}

impl SyncTarget for RemoteProvisionalCatalog {
    fn read_node<'a>(
        &'a self,
        node: &'a FoldedName,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            match self.call(ProvisionalRequest::Read(node.clone()), authority).await? {
                ProvisionalReply::Records(records) => state_from_records(records),
                ProvisionalReply::Outcome(_) => Err(mismatched_reply()),
            }
        })
    }

    fn write<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            match self.call(ProvisionalRequest::Write(command), authority).await? {
                ProvisionalReply::Outcome(outcome) => Ok(*outcome),
                ProvisionalReply::Records(_) => Err(mismatched_reply()),
            }
        })
    }
}

fn mismatched_reply() -> CallError {
    CallError::Unknown("the server's response does not match the request".to_owned())
}
