//! The transport of Raft between the servers of a datacenter, over their cluster ports.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tribune_core::{CallError, DatacenterName};
use tribune_net::{NodeClient, NodeEndpoint, NodeTransport as _};
use tribune_raft::{BODY_BYTES_MAX, RaftMethod, RaftTransport, ServerInfo};

use crate::local_server::server_addresses::ServerAddresses;

const _: () = assert!(BODY_BYTES_MAX <= tribune_net::RESPONSE_BYTES_MAX, "responses must fit");

/// Carries Raft RPCs between the servers of a datacenter. Heartbeats, entries and snapshots use separate connections to
/// avoid head-of-line blocking. So do calls made to the leader for client requests: their connections run on the
/// request runtime, and the others on the consensus runtime.
pub(crate) struct HttpRaftTransport {
    pub(crate) datacenter: DatacenterName,
    pub(crate) server_addresses: Arc<ServerAddresses>,
    pub(crate) log_client: NodeClient,
    pub(crate) heartbeat_client: NodeClient,
    pub(crate) snapshot_client: NodeClient,
    pub(crate) request_client: NodeClient,
}

impl RaftTransport for HttpRaftTransport {
    fn call<'a>(
        &'a self,
        server: &'a ServerInfo,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let address = self.server_addresses.next_address(server);
            let to = NodeEndpoint { address, datacenter: self.datacenter.clone() };
            let path = format!("/raft/{}", method.as_str());
            let result = match method {
                // Only one of each is in flight at a time, and writes and reads wait for them.
                RaftMethod::AppendEntries => self.log_client.post_sequential(&to, &path, body, deadline).await,
                RaftMethod::ReadIndex | RaftMethod::CurrentVote => {
                    self.request_client.post_sequential(&to, &path, body, deadline).await
                }
                RaftMethod::Vote | RaftMethod::PreVote | RaftMethod::Heartbeat => {
                    self.heartbeat_client.post(&to, &path, body, deadline).await
                }
                RaftMethod::SnapshotChunk | RaftMethod::ProvisionalChanges => {
                    self.snapshot_client.post(&to, &path, body, deadline).await
                }
                RaftMethod::TransferLeader | RaftMethod::StateHashes | RaftMethod::Vitals => {
                    self.log_client.post(&to, &path, body, deadline).await
                }
                RaftMethod::Propose | RaftMethod::LeaderService | RaftMethod::Admin => {
                    self.request_client.post(&to, &path, body, deadline).await
                }
            };
            self.server_addresses.record_call(server, address, result.is_ok());
            result
        })
    }
}
