//! The client side of the Raft network: translates openraft's requests into the types of [`crate::wire`] and sends them
//! over the [`RaftTransport`].
//!
//! openraft waits for every call to end, so each needs a deadline here. The timeouts that it suggests are ignored,
//! because they make a slow server look dead. A late response counts, and openraft dates it from the request.

use std::future::Future;
use std::io;
use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Either, TryFutureExt as _, select};
use futures::stream::{BoxStream, FuturesUnordered, Stream, StreamExt as _};
use openraft::alias::VoteOf;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tribune_core::{Backoff, CallError, LogThrottle, State};

use crate::blocking_pool::BlockingPool;
use crate::cluster_identity::ClusterIdentity;
use crate::codec::{self, CodecError, EntryRecord};
use crate::commit_notices::CommitNotices;
use crate::config::{Config, RESPONSE_TIME_MAX, ServerInfo};
use crate::follower_contact::FollowerContacts;
use crate::log::LogStore;
use crate::quorum_check::{AppendPermit, QuorumCheck};
use crate::recovery::lost_logs::LostLogs;
use crate::snapshot::outgoing::{OutgoingChunk, OutgoingSnapshot};
use crate::snapshot::{SnapshotLocation, SnapshotStore};
use crate::staleness::StaleServers;
use crate::telemetry::raft_calls::ReplicationMetrics;
use crate::transport::{BODY_BYTES_MAX, RaftMethod, RaftTransport};
use crate::types::{ServerNode, Snapshot, TypeConfig};
use crate::visible_index::VisibleIndex;
use crate::wire::{
    self, AppendEntriesCall, AppendEntriesReply, SnapshotChunkCall, SnapshotChunkReply, TransferLeaderCall,
    TransferLeaderReply, VoteCall, VoteReply,
};

/// Maximum size of an append, unless a single entry is larger.
const ENTRIES_BYTES_MAX: usize = 2 << 20;

/// Minimum bandwidth between servers, in bytes per second. A slower link is treated as broken. About the same as
/// for a snapshot in Consul.
const BYTES_PER_SECOND_MIN: f64 = (25 << 10) as f64;

/// Each message is logged at most once per server in this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of messages per interval, which is enough for all servers of any cluster.
const REPORTS_MAX: usize = 64;

/// Extra time for installing a snapshot after its last chunk, while the server responds to heartbeats.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The call site of a message, and the ID of the server that it is about.
type ReportSubject = (&'static Location<'static>, String);

/// Sends this server's calls to other servers. Clones are cheap.
#[derive(Debug, Clone)]
pub(crate) struct RaftClient {
    transport: Arc<dyn RaftTransport>,
    identity: Arc<ClusterIdentity>,
    log_throttle: Arc<Mutex<LogThrottle<Instant, ReportSubject>>>,
}

impl RaftClient {
    pub(crate) fn new(config: &Config, identity: Arc<ClusterIdentity>) -> Self {
        let log_throttle = LogThrottle::new(REPORT_INTERVAL, 1, REPORTS_MAX);
        Self { transport: config.transport.clone(), identity, log_throttle: Arc::new(Mutex::new(log_throttle)) }
    }

    /// Sends a request and returns the decoded response.
    pub(crate) async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        server: &ServerInfo,
        method: RaftMethod,
        request: Q,
        deadline: Instant,
    ) -> Result<A, CallError> {
        let body = self.encode_call(server, request, BODY_BYTES_MAX);
        let body = body.map_err(|error| self.unsent_error(server, method, &error))?;
        self.send_call(server, method, body, deadline).await
    }

    /// Encodes a request body of at most `bytes_max` bytes.
    fn encode_call<Q: Serialize>(
        &self,
        server: &ServerInfo,
        request: Q,
        bytes_max: usize,
    ) -> Result<Bytes, CodecError> {
        codec::encode_within(&self.identity.wrap_call(&server.id, request), bytes_max).map(Into::into)
    }

    /// Sends an encoded request, enforcing the deadline even if the transport ignores it.
    async fn send_call<A: DeserializeOwned>(
        &self,
        server: &ServerInfo,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> Result<A, CallError> {
        let call = self.transport.call(server, method, body, deadline);
        let response = match tokio::time::timeout_at(deadline, call).await {
            Ok(Err(CallError::Refused(reason))) => return Err(self.refused_error(server, method, reason)),
            Ok(outcome) => outcome?,
            Err(_) => return Err(CallError::Unknown("the request timed out".to_owned())),
        };
        wire::decode_body(&response)
            .map_err(|error| CallError::Unknown(format!("failed to decode the response: {error}")))
    }

    fn unsent_error(&self, server: &ServerInfo, method: RaftMethod, error: &CodecError) -> CallError {
        self.refused_error(server, method, format!("the call was not sent: {error}"))
    }

    /// Builds a rejection error and logs it with throttling, because calls are retried several times a second.
    fn refused_error(&self, server: &ServerInfo, method: RaftMethod, reason: String) -> CallError {
        self.report_throttled(&server.id, || {
            tracing::warn!(server = %server.id, %method, %reason, "server rejected a Raft request");
        });
        CallError::Refused(reason)
    }

    /// Logs a message about a server unless the same call site has logged one about it recently.
    #[track_caller]
    pub(crate) fn report_throttled(&self, id: &str, log: impl FnOnce()) {
        let admitted = self.log_throttle.lock().admit((Location::caller(), id.to_owned()), Instant::now());
        if admitted.is_some() {
            log();
        }
    }
}

/// Creates the network clients that openraft uses to reach other servers.
#[derive(Clone)]
pub(crate) struct NetworkClientFactory {
    pub(crate) client: RaftClient,
    /// See [`Config::contact_timeout`].
    contact_timeout: Duration,
    /// See [`Config::retry_interval`].
    retry_interval: Duration,
    contacts: Arc<FollowerContacts>,
    log: LogStore,
    pub(crate) commit_notices: CommitNotices,
    pub(crate) quorum_check: Arc<QuorumCheck>,
    pub(crate) lost_logs: Arc<LostLogs>,
    pub(crate) stale_servers: Arc<StaleServers>,
    pub(crate) visible_index: VisibleIndex,
    pub(crate) offload: BlockingPool,
    /// The location of this server's snapshots.
    pub(crate) snapshot_location: SnapshotLocation,
}

impl NetworkClientFactory {
    pub(crate) fn new(
        config: &Config,
        client: RaftClient,
        log: LogStore,
        snapshots: &SnapshotStore,
        visible_index: VisibleIndex,
        offload: BlockingPool,
    ) -> Self {
        Self {
            client,
            contact_timeout: config.contact_timeout(),
            retry_interval: config.retry_interval(),
            contacts: Arc::default(),
            log,
            commit_notices: CommitNotices::default(),
            quorum_check: Arc::new(QuorumCheck::new(config)),
            lost_logs: Arc::default(),
            stale_servers: Arc::default(),
            visible_index,
            offload,
            snapshot_location: snapshots.location().clone(),
        }
    }

    pub(crate) fn new_network_client(&self, target: u64, node: &ServerNode, append: RaftMethod) -> NetworkClient {
        // Replication to this server starts over.
        self.lost_logs.to_replace.lock().remove(&target);
        NetworkClient {
            factory: self.clone(),
            target,
            node: node.clone(),
            append_method: append,
            append_timeout: self.contact_timeout,
            confirmed_index: None,
            metrics: ReplicationMetrics::new(append, &node.id),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkClientFactory {
    type Network = NetworkClient;

    async fn new_client(&mut self, target: u64, node: &ServerNode) -> NetworkClient {
        self.new_network_client(target, node, RaftMethod::AppendEntries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &ServerNode) -> NetworkClient {
        self.new_network_client(target, node, RaftMethod::Heartbeat)
    }
}

/// openraft's network client for one server.
pub(crate) struct NetworkClient {
    factory: NetworkClientFactory,
    target: u64,
    node: ServerNode,
    /// The method used for appends. Heartbeat-only clients use the heartbeat method.
    append_method: RaftMethod,
    /// Timeout for the next append, without its transfer time.
    append_timeout: Duration,
    /// The last entry that the server has acknowledged.
    confirmed_index: Option<u64>,
    metrics: ReplicationMetrics,
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl NetworkClient {
    fn server_info(&self) -> RpcResult<ServerInfo> {
        let server = self.node.server_info();
        server
            .ok_or_else(|| unreachable_error(format!("the membership entry of server {} has no address", self.node.id)))
    }

    async fn call_server<Q: Serialize, A: DeserializeOwned>(
        &self,
        method: RaftMethod,
        request: Q,
        timeout: Duration,
    ) -> RpcResult<A> {
        let server = self.server_info()?;
        let called = self.factory.client.call(&server, method, request, Instant::now() + timeout).await;
        called.map_err(|error| to_rpc_error(method, error))
    }

    /// Runs a call that may take long, unless the server stops responding to heartbeats.
    async fn while_responsive<T>(&self, call: impl Future<Output = RpcResult<T>>) -> RpcResult<T> {
        tokio::select! {
            biased;
            outcome = call => outcome,
            () = self.factory.contacts.wait_until_silent(self.target) => {
                Err(unreachable_error("the server does not respond to heartbeats".to_owned()))
            }
        }
    }

    /// Translates an append or a heartbeat. Fails while the leader is paused.
    fn append_call(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> RpcResult<AppendEntriesCall> {
        let is_log_stalled = self.factory.log.is_stalled();
        let permit = self.factory.quorum_check.permit_append(is_log_stalled);
        if permit == AppendPermit::Paused {
            let cause = if is_log_stalled { "a log write hangs" } else { "no response from a quorum" };
            return Err(unreachable_error(format!("{cause}; pausing so that the other servers can elect a leader")));
        }
        Ok(AppendEntriesCall {
            vote: (&rpc.vote).into(),
            previous: rpc.prev_log_id.as_ref().map(Into::into),
            entries: rpc.entries.iter().map(EntryRecord::from).collect(),
            commit: rpc.leader_commit.as_ref().map(Into::into),
            to_voter: self.factory.quorum_check.is_voter(self.target),
            was_acknowledged: self.had_confirmed(rpc.prev_log_id.map(|id| id.index)),
            lacks_quorum: permit == AppendPermit::WithoutQuorum,
            refill: None,
        })
    }

    /// Sends a heartbeat and returns the first response. openraft sends no other heartbeat meanwhile, so this one is
    /// repeated, or the follower would start an election. Their timeout bounds the number of repetitions in flight.
    async fn send_heartbeat(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> RpcResult<(usize, AppendEntriesReply)> {
        let NetworkClientFactory { contact_timeout, retry_interval, contacts, quorum_check, .. } = &self.factory;
        let mut first = std::pin::pin!(self.send_entries(self.append_call(rpc)?, RESPONSE_TIME_MAX));
        let mut repetitions = FuturesUnordered::new();
        let mut next = Instant::now() + *retry_interval;
        let response = loop {
            tokio::select! {
                biased;
                response = &mut first => break response?,
                Some(outcome) = repetitions.next() => {
                    if let Ok(response) = outcome {
                        break response;
                    }
                }
                () = tokio::time::sleep_until(next) => {
                    next = Instant::now() + *retry_interval;
                    if quorum_check.leads_with(rpc.vote) && let Ok(call) = self.append_call(rpc) {
                        // The commit index is old by now, so the follower must not conclude that it is up to date.
                        let call = AppendEntriesCall { lacks_quorum: true, ..call };
                        repetitions.push(self.send_entries(call, *contact_timeout));
                    }
                }
            }
        };
        contacts.record_response(self.target);
        Ok(response)
    }

    /// Sends an append. If the server responds to heartbeats, the next append may take twice as long as this one.
    async fn send_append(&mut self, rpc: &AppendEntriesRequest<TypeConfig>) -> RpcResult<(usize, AppendEntriesReply)> {
        let started = Instant::now();
        let outcome = self.send_entries(self.append_call(rpc)?, self.append_timeout).await;
        let least = self.factory.contact_timeout;
        self.append_timeout = if self.factory.contacts.silence(self.target) < least {
            Backoff::new(least, RESPONSE_TIME_MAX.max(least)).delay_after(started.elapsed())
        } else {
            least
        };
        outcome
    }

    /// Sends as many entries as fit in one call and are accepted, and returns their number. Each call gets `timeout`
    /// plus the transfer time for its size.
    pub(crate) async fn send_entries(
        &self,
        mut request: AppendEntriesCall,
        timeout: Duration,
    ) -> RpcResult<(usize, AppendEntriesReply)> {
        let server = self.server_info()?;
        let caller = &self.factory.client;
        self.factory.visible_index.raise(request.commit.map_or(0, |commit| commit.index));
        let appended = async {
            loop {
                let count = request.entries.len();
                let bytes_max = if count > 1 { ENTRIES_BYTES_MAX } else { BODY_BYTES_MAX };
                let body = match caller.encode_call(&server, &request, bytes_max) {
                    Err(CodecError::TooLong(_)) if count > 1 => {
                        request.entries.truncate(count / 2);
                        continue;
                    }
                    encoded => encoded.map_err(|error| caller.unsent_error(&server, self.append_method, &error))?,
                };

                let transfer = transfer_time_max(body.len());
                match caller.send_call(&server, self.append_method, body, Instant::now() + timeout + transfer).await {
                    // The server's disk may have room for a smaller batch.
                    Err(CallError::Refused(_)) if count > 1 => request.entries.truncate(count / 2),
                    sent => return Ok((count, sent?)),
                }
            }
        };
        let appended = std::pin::pin!(appended);
        self.while_responsive(appended.map_err(|error| to_rpc_error(self.append_method, error))).await
    }

    /// Sends an append without entries, to learn whether the server needs a refill.
    pub(crate) async fn probe(&self, vote: VoteOf<TypeConfig>, timeout: Duration) -> RpcResult<AppendEntriesReply> {
        Ok(self.send_entries(AppendEntriesCall::probe(vote), timeout).await?.1)
    }

    /// Fails if the server is a voter that is recovering its log.
    async fn check_not_recovering(&self, vote: VoteOf<TypeConfig>, timeout: Duration) -> RpcResult<()> {
        if self.factory.quorum_check.is_voter(self.target)
            && let AppendEntriesReply::NeedsRefill { .. } = self.probe(vote, timeout).await?
        {
            return Err(self.request_refill());
        }
        Ok(())
    }

    /// Requests a refill for a recovering server. openraft sees the server as unreachable until it has recovered.
    fn request_refill(&self) -> RPCError<TypeConfig> {
        self.factory.lost_logs.request_refill(self.target);
        unreachable_error("the server is recovering its log".to_owned())
    }

    /// Returns whether the server previously acknowledged this entry. Heartbeats only reference acknowledged entries.
    fn had_confirmed(&self, index: Option<u64>) -> bool {
        index.is_some() && (self.append_method == RaftMethod::Heartbeat || index <= self.confirmed_index)
    }

    /// Marks the server as having lost its log. Otherwise openraft would wait forever for it to catch up.
    fn lost_log_error(&self) -> RPCError<TypeConfig> {
        if self.factory.lost_logs.to_replace.lock().insert(self.target) {
            tracing::error!(
                server = %self.node.id,
                "a server has lost acknowledged entries, possibly because its data directory was emptied; it will \
                 be removed and added again once the other servers have a quorum without it"
            );
        }
        unreachable_error("the server has lost acknowledged entries".to_owned())
    }

    async fn request_vote(
        &self,
        method: RaftMethod,
        rpc: VoteRequest<TypeConfig>,
        timeout: Duration,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = VoteCall {
            vote: (&rpc.vote).into(),
            last: rpc.last_log_id.as_ref().map(Into::into),
            transfer_from: rpc.leadership_transfer_from.as_ref().map(Into::into),
        };
        let VoteReply { vote, granted, last } = self.call_server(method, request, timeout).await?;
        let vote: VoteOf<TypeConfig> = vote.into();
        Ok(VoteResponse::new(vote, last.map(Into::into), granted))
    }

    /// Sends all chunks of a snapshot, resuming where the receiver left off. Only each chunk has a timeout.
    pub(crate) async fn send_chunks(
        &self,
        vote: VoteOf<TypeConfig>,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Snapshot { meta, snapshot: state } = snapshot;
        let position = meta.last_log_id.as_ref().map(Into::into);
        let location = self.factory.snapshot_location.clone();
        let offload = self.factory.offload;
        let opening = (meta.clone(), state.clone());
        let rewriting = (meta, state);
        let mut outgoing =
            offload.run_blocking(move || OutgoingSnapshot::open(&location, &opening.0, &opening.1)).await.flatten();
        let mut offset = 0;
        loop {
            let opened = Arc::new(outgoing.map_err(|error| NetworkError::from_string(error.to_string()))?);
            let source = opened.clone();
            let read = offload.run_blocking(move || source.read_chunk(offset)).await.flatten();
            let OutgoingChunk { bytes, is_last: last } =
                read.map_err(|error| NetworkError::from_string(error.to_string()))?;
            let total_bytes = opened.total_bytes();
            // A larger snapshot gets another second per MiB.
            let install = if last { INSTALL_TIMEOUT + Duration::from_secs(total_bytes >> 20) } else { Duration::ZERO };
            let timeout = RESPONSE_TIME_MAX + transfer_time_max(bytes.len()) + install;
            let chunk = SnapshotChunkCall { vote: (&vote).into(), position, offset, bytes, last, total_bytes };
            let sending = self.call_server(RaftMethod::SnapshotChunk, chunk, timeout);
            let taken: SnapshotChunkReply = self.while_responsive(sending).await?;
            let from_file = matches!(*opened, OutgoingSnapshot::File { .. });
            let opened = Arc::into_inner(opened).ok_or_else(|| io::Error::other("a chunk is still being read"));
            outgoing = match taken {
                SnapshotChunkReply::Continue(wanted) => {
                    offset = wanted;
                    opened
                }
                SnapshotChunkReply::Installed(vote) | SnapshotChunkReply::HigherVote(vote) => {
                    return Ok(SnapshotResponse::new(vote.into()));
                }
                SnapshotChunkReply::Damaged(reason) if from_file => {
                    tracing::error!(%reason, "snapshot file is damaged; sending the snapshot from memory");
                    offset = 0;
                    let rewriting = rewriting.clone();
                    offload
                        .run_blocking(move || OutgoingSnapshot::from_state(&rewriting.0, &rewriting.1))
                        .await
                        .flatten()
                }
                SnapshotChunkReply::Damaged(reason) => {
                    return Err(NetworkError::from_string(format!("the snapshot arrived damaged: {reason}")).into());
                }
            };
        }
    }
}

fn transfer_time_max(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN)
}

fn to_rpc_error(method: RaftMethod, error: CallError) -> RPCError<TypeConfig> {
    match error {
        CallError::NotSent(reason) | CallError::Refused(reason) | CallError::Denied(reason) => {
            unreachable_error(reason)
        }
        CallError::Unknown(reason) => NetworkError::from_string(format!("{method}: {reason}")).into(),
    }
}

fn unreachable_error(reason: String) -> RPCError<TypeConfig> {
    Unreachable::from_string(reason).into()
}

impl RaftNetworkV2<TypeConfig> for NetworkClient {
    type SnapshotData = Arc<State>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let previous = rpc.prev_log_id.map(|id| id.index);
        let started = Instant::now();
        let (sent, appended) = match self.append_method {
            RaftMethod::Heartbeat => Box::pin(self.send_heartbeat(&rpc)).await?,
            _ => self.send_append(&rpc).await?,
        };
        self.metrics.record_append(sent, started.elapsed());
        Ok(match appended {
            AppendEntriesReply::All { is_stale } => {
                self.factory.stale_servers.record(self.target, is_stale);
                let last = sent.checked_sub(1).and_then(|last| rpc.entries.get(last)).map(|entry| entry.log_id);
                self.confirmed_index = self.confirmed_index.max(last.map(|id| id.index)).max(previous);
                // If only some of the entries were sent, openraft continues after the last of them.
                Ok(last.or(rpc.prev_log_id))
            }
            AppendEntriesReply::Conflict if self.had_confirmed(previous) => return Err(self.lost_log_error()),
            AppendEntriesReply::Conflict => match rpc.prev_log_id {
                Some(log_id) => Err(AppendError::Conflict { log_id, hint: None }),
                None => {
                    return Err(unreachable_error("the server reported a conflict before the first entry".to_owned()));
                }
            },
            AppendEntriesReply::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
            AppendEntriesReply::NeedsRefill { .. } => return Err(self.request_refill()),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let merged = self.factory.commit_notices.merge(appends).boxed();
        stream_append_sequential(self, merged, option)
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, _: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        let started = Instant::now();
        let response = self.request_vote(RaftMethod::Vote, rpc, RESPONSE_TIME_MAX).await;
        metrics::histogram!("raft.candidate.electSelf").record(started.elapsed().as_secs_f64() * 1e3);
        response
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<TypeConfig>, _: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(RaftMethod::PreVote, rpc, self.factory.contact_timeout).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = std::pin::pin!(async {
            self.check_not_recovering(vote, self.factory.contact_timeout).await?;
            let response = self.send_chunks(vote, snapshot).await?;
            // openraft counts the response toward the lease, and the server may have lost its log during the transfer.
            self.check_not_recovering(vote, RESPONSE_TIME_MAX).await?;
            Ok(response)
        });
        match select(sending, std::pin::pin!(cancel)).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let call = TransferLeaderCall {
            vote: request.from_leader().into(),
            to: *request.to_node_id(),
            last: request.last_log_id().map(Into::into),
        };
        Ok(match self.call_server(RaftMethod::TransferLeader, call, RESPONSE_TIME_MAX).await? {
            TransferLeaderReply::Yes => Ok(()),
            TransferLeaderReply::VoteChanged(actual) => {
                Err(TransferLeaderError::VoteChanged { expected: *request.from_leader(), actual: actual.into() })
            }
            TransferLeaderReply::Behind(actual) => Err(TransferLeaderError::LogNotFlushed {
                expected: request.last_log_id().copied(),
                actual: actual.map(Into::into),
            }),
        })
    }
}
