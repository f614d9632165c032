//! The server side of the Raft network: handlers for requests from other servers.

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cmp::Ordering;
use std::fmt::Display;
use std::time::{Duration, Instant};
use tribune_core::state::TokenRevoked;

use super::Replica;
use super::propose::ProposeAttempt;
use super::read::ReadIndexOutcome;
use crate::codec::{self, CodecError, EntryRecord, LogIdRecord, VoteRecord};
use crate::disk_space::DiskSpace;
use crate::error::Error;
use crate::snapshot::ReceivedSnapshot;
use crate::snapshot::incoming::ChunkOutcome;
use crate::snapshot::reception::SnapshotReception;
use crate::staleness::STALENESS_MAX;
use crate::state_hashes::HASH_FORMAT;
use crate::transport::{BODY_BYTES_MAX, RaftMethod};
use crate::types::{Entry, TypeConfig, Vote};
use crate::wire::{
    self, AdminCall, AppendEntriesCall, AppendEntriesReply, CurrentVoteCall, CurrentVoteReply, LeaderServiceCall,
    ProposeCall, ProposeReply, ProvisionalChangesCall, RaftEnvelope, ReadIndexCall, ReadIndexReply, SnapshotChunkCall,
    SnapshotChunkReply, StateHashesCall, StateHashesReply, TransferLeaderCall, TransferLeaderReply, VitalsCall,
    VoteCall, VoteReply,
};

/// The reason a call was rejected. The call was certainly not processed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServeError {
    /// This version cannot decode the request body.
    #[error("failed to decode the request: {0}; check that the servers run compatible versions")]
    Malformed(String),
    /// The call came from a server of another cluster or datacenter, or was meant for another server.
    #[error("{0}")]
    ClusterMismatch(String),
    /// This server has no disk space for more log entries.
    #[error("{0}")]
    DiskFull(String),
    /// This replica has stopped.
    #[error("this server has stopped: {0}")]
    Stopped(String),
}

impl From<CodecError> for ServeError {
    fn from(error: CodecError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<std::io::Error> for ServeError {
    fn from(error: std::io::Error) -> Self {
        Self::Stopped(error.to_string())
    }
}

impl Replica {
    /// Handles a call that another server made through its [`crate::RaftTransport`].
    pub async fn serve(&self, method: RaftMethod, body: Bytes) -> Result<Bytes, ServeError> {
        let started = Instant::now();
        let response = self.handle_call(method, body).await;
        self.0.served_calls.record_call(method, started.elapsed());
        response
    }

    /// Boxed so that the future is compiled in this crate.
    fn handle_call(&self, method: RaftMethod, body: Bytes) -> BoxFuture<'_, Result<Bytes, ServeError>> {
        Box::pin(async move {
            match method {
                RaftMethod::AppendEntries | RaftMethod::Heartbeat => encode_reply(&self.serve_append(&body).await?),
                RaftMethod::Vote => encode_reply(&self.serve_vote(&body, false).await?),
                RaftMethod::PreVote => encode_reply(&self.serve_vote(&body, true).await?),
                RaftMethod::TransferLeader => encode_reply(&self.serve_transfer(&body).await?),
                RaftMethod::SnapshotChunk => encode_reply(&self.serve_snapshot(&body).await?),
                RaftMethod::Propose => encode_reply(&self.serve_propose(&body).await?),
                RaftMethod::ReadIndex => encode_reply(&self.serve_read_index(&body).await?),
                RaftMethod::CurrentVote => {
                    self.open_envelope::<CurrentVoteCall>(&body)?;
                    let is_recovering = !self.0.recovery.is_complete() || self.0.log.is_blank();
                    let (vote, _) = self.current_vote().await.map_err(|error| self.stopped_serve_error(&error))?;
                    encode_reply(&CurrentVoteReply { vote, is_recovering })
                }
                RaftMethod::LeaderService => {
                    let LeaderServiceCall { request } = self.open_envelope(&body)?.payload;
                    encode_reply(&self.handle_as_leader(request).await)
                }
                RaftMethod::Admin => {
                    let order: RaftEnvelope<AdminCall> = self.open_envelope(&body)?;
                    encode_reply(&Box::pin(self.execute_admin_call(&order.payload)).await)
                }
                RaftMethod::StateHashes => {
                    self.open_envelope::<StateHashesCall>(&body)?;
                    let hashes = self.0.hashes.recent_hashes();
                    encode_reply(&StateHashesReply { form: HASH_FORMAT.to_owned(), hashes })
                }
                RaftMethod::ProvisionalChanges => {
                    self.open_envelope::<ProvisionalChangesCall>(&body)?;
                    let catalog = self.provisional_catalog();
                    self.0.offload.run_blocking(move || encode_reply(&catalog.map(|it| it.changes()))).await?
                }
                RaftMethod::Vitals => {
                    self.open_envelope::<VitalsCall>(&body)?;
                    encode_reply(&self.own_vitals())
                }
            }
        })
    }

    /// Decodes a call and checks that it is for this server and from its cluster.
    fn open_envelope<T: DeserializeOwned>(&self, body: &[u8]) -> Result<RaftEnvelope<T>, ServeError> {
        let envelope: RaftEnvelope<T> = wire::decode_body(body)?;
        self.0.identity.check_envelope(&envelope).map_err(|mismatch| {
            metrics::counter!("raft.rpc.strangers").increment(1);
            ServeError::ClusterMismatch(mismatch)
        })?;
        Ok(envelope)
    }

    /// Decodes and checks a leader's request, and joins the leader's cluster.
    async fn open_from_leader<T: DeserializeOwned>(&self, body: &[u8]) -> Result<RaftEnvelope<T>, ServeError> {
        let envelope = self.open_envelope::<T>(body)?;
        self.mark_blank_log_lost().await?;
        self.join_cluster(&envelope.cluster).await?;
        Ok(envelope)
    }

    /// Joins a cluster if this server does not belong to one yet.
    pub(crate) async fn join_cluster(&self, cluster: &str) -> Result<(), std::io::Error> {
        if self.0.identity.cluster() == cluster {
            return Ok(());
        }
        // Once the identity names a cluster, an empty log counts as lost data. So the log must not be empty by then.
        self.save_log_status().await?;
        let identity = self.0.identity.clone();
        let cluster = cluster.to_owned();
        self.0.offload.run_blocking(move || identity.join_cluster(&cluster)).await?
    }

    async fn serve_append(&self, body: &[u8]) -> Result<AppendEntriesReply, ServeError> {
        let received = tokio::time::Instant::now();
        let call = self.open_from_leader::<AppendEntriesCall>(body).await?.payload;
        let AppendEntriesCall { vote, to_voter, was_acknowledged, lacks_quorum, refill, .. } = call;
        // `request_refill` comes first because it also records whether this server is a learner.
        if let Some(request) = self.request_refill(to_voter)
            && refill.is_none()
        {
            return Ok(self.vote_superseding(vote.into()).map_or(request, AppendEntriesReply::HigherVote));
        }
        if !call.entries.is_empty() {
            self.require_disk_space(|space| space.check_for_entries(body.len()))?;
        }

        let request = AppendEntriesRequest {
            vote: vote.into(),
            prev_log_id: call.previous.map(Into::into),
            entries: call.entries.into_iter().map(EntryRecord::into_entry).collect::<Result<Vec<Entry>, _>>()?,
            leader_commit: call.commit.map(Into::into),
        };

        let last = request.entries.last().map(|entry: &Entry| (&entry.log_id).into()).or(call.previous);
        let is_heartbeat = request.entries.is_empty();
        let response = self.0.raft.append_entries(request).await.map_err(|error| self.stopped_serve_error(&error))?;
        if is_heartbeat && response.is_ok() {
            self.wait_while_log_is_stalled().await?;
        }
        if !lacks_quorum && !matches!(response, Err(AppendError::HigherVote(_))) {
            self.0.leader_contact.record_contact();
            if refill.is_none() {
                self.record_leader_commit(call.commit, vote, received);
            }
        }

        Ok(match response {
            Ok(_) => {
                if let Some(refill) = refill {
                    self.advance_refill(vote, refill, last).await?;
                }
                AppendEntriesReply::All { is_stale: self.exceeds_staleness_max() }
            }
            Err(AppendError::Conflict { .. }) if to_voter && was_acknowledged => {
                self.mark_reverted_log_lost().await?;
                self.request_refill(to_voter).unwrap_or(AppendEntriesReply::Conflict)
            }
            Err(AppendError::Conflict { .. }) => AppendEntriesReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendEntriesReply::HigherVote((&vote).into()),
        })
    }

    /// Records the commit index that the leader with `vote` has sent, from which this server measures its staleness.
    fn record_leader_commit(&self, commit: Option<LogIdRecord>, vote: VoteRecord, received: tokio::time::Instant) {
        // A leader knows the commit index only once it has committed an entry of its own term.
        if let Some(commit) = commit.filter(|commit| commit.term == vote.term) {
            self.0.staleness.record_commit(commit.index, received);
        }
    }

    /// Returns whether this server's staleness is unknown or above [`STALENESS_MAX`].
    fn exceeds_staleness_max(&self) -> bool {
        self.0.staleness.elapsed().is_none_or(|it| it > STALENESS_MAX)
    }

    /// Holds back the response to a heartbeat while a log write hangs.
    ///
    /// openraft responds to a heartbeat without waiting for the disk, so that a slow disk does not look like a dead
    /// server. One that hangs must count as dead, or a leader that cannot commit would prevent a provisional catalog.
    async fn wait_while_log_is_stalled(&self) -> Result<(), ServeError> {
        while self.0.log.is_stalled() {
            tokio::time::sleep(self.0.config.heartbeat_interval).await;
            if self.has_stopped() {
                return Err(self.stopped_serve_error(&self.stopped_error()));
            }
        }
        Ok(())
    }

    /// Returns this server's vote if it shows that `leader` has been replaced.
    fn vote_superseding(&self, leader: Vote) -> Option<VoteRecord> {
        let own = self.0.raft.server_metrics().borrow_watched().vote;
        // Votes are only partially ordered.
        (!matches!(leader.partial_cmp(&own), Some(Ordering::Greater | Ordering::Equal))).then(|| (&own).into())
    }

    async fn serve_vote(&self, body: &[u8], is_pre_vote: bool) -> Result<VoteReply, ServeError> {
        let RaftEnvelope { cluster, payload: call, .. } = self.open_envelope::<VoteCall>(body)?;
        // A candidate with more than the initial membership in its log is past the bootstrap election.
        if call.last.is_some_and(|last| last.index > 0) {
            self.mark_blank_log_lost().await?;
        } else if !is_pre_vote {
            self.0.recovery.mark_bootstrapping();
        }
        // This server may have forgotten a vote or an acknowledged entry. See `log_recovery`.
        if !self.0.recovery.is_complete() {
            self.0.client.report_throttled(&self.0.config.server.id, || {
                tracing::warn!("rejected a vote request because this server has no complete Raft log");
            });
            let own = self.0.metrics.borrow_watched().vote;
            return Ok(VoteReply { vote: (&own).into(), granted: false, last: None });
        }

        if !is_pre_vote {
            self.join_cluster(&cluster).await?;
        }
        let VoteCall { vote, last, transfer_from } = call;
        let mut request = VoteRequest::<TypeConfig>::new(vote.into(), last.map(Into::into));
        request.leadership_transfer_from = transfer_from.map(Into::into);

        let response = if is_pre_vote { self.0.raft.pre_vote(request).await } else { self.0.raft.vote(request).await };
        let response = response.map_err(|error| self.stopped_serve_error(&error))?;
        Ok(VoteReply {
            vote: (&response.vote).into(),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(Into::into),
        })
    }

    async fn serve_transfer(&self, body: &[u8]) -> Result<TransferLeaderReply, ServeError> {
        let TransferLeaderCall { vote, to, last } = self.open_from_leader::<TransferLeaderCall>(body).await?.payload;
        if !self.0.recovery.is_complete() {
            return Ok(TransferLeaderReply::Behind(None));
        }
        let request = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
        let taken =
            self.0.raft.handle_transfer_leader(request).await.map_err(|error| self.stopped_serve_error(&error))?;
        Ok(match taken {
            Ok(()) => TransferLeaderReply::Yes,
            Err(TransferLeaderError::VoteChanged { actual, .. }) => TransferLeaderReply::VoteChanged((&actual).into()),
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                TransferLeaderReply::Behind(actual.as_ref().map(Into::into))
            }
        })
    }

    async fn serve_snapshot(&self, body: &[u8]) -> Result<SnapshotChunkReply, ServeError> {
        let RaftEnvelope { from, payload: chunk, .. } = self.open_from_leader::<SnapshotChunkCall>(body).await?;
        let vote: Vote = chunk.vote.into();
        if let Some(own) = self.vote_superseding(vote) {
            return Ok(SnapshotChunkReply::HigherVote(own));
        }
        if self.0.incoming.is_new(&from, &chunk) {
            // An abandoned attempt may have left a snapshot behind, which would double the space needed.
            self.0.incoming.clear();
            self.0.snapshots.discard_received().await;
            self.require_disk_space(|space| space.check_for_log(chunk.total_bytes))?;
        }

        let position = chunk.position;
        match self.0.incoming.take_chunk(&from, chunk, &self.0.snapshots) {
            ChunkOutcome::Continue(length) => Ok(SnapshotChunkReply::Continue(length)),
            ChunkOutcome::TooLong => Ok(SnapshotChunkReply::Damaged("snapshot exceeds the maximum size".to_owned())),
            ChunkOutcome::Complete(reception, bytes) => {
                let installed = self.install_snapshot(vote, position, reception, bytes).await;
                self.0.snapshots.discard_received().await;
                installed
            }
        }
    }

    /// Installs a snapshot of size `bytes` once it is decoded.
    async fn install_snapshot(
        &self,
        vote: Vote,
        position: Option<LogIdRecord>,
        reception: SnapshotReception,
        bytes: u64,
    ) -> Result<SnapshotChunkReply, ServeError> {
        let decoded = reception.finish().await.map_err(|error| self.stopped_serve_error(&error))?;
        let ReceivedSnapshot { snapshot, is_written, guard: _guard } = match decoded {
            Ok(decoded) => decoded,
            Err(error) => return Ok(SnapshotChunkReply::Damaged(error.to_string())),
        };
        if snapshot.meta.last_log_id.as_ref().map(LogIdRecord::from) != position {
            return Ok(SnapshotChunkReply::Damaged("snapshot log position differs from the announced one".to_owned()));
        }
        if !is_written {
            self.require_disk_space(|space| space.check_for_log(bytes))?;
        }

        let started = Instant::now();
        let installed = self.0.raft.install_full_snapshot(vote, snapshot).await;
        metrics::histogram!("raft.rpc.installSnapshot").record(started.elapsed().as_secs_f64() * 1e3);
        let response = installed.map_err(|error| self.stopped_serve_error(&error))?;
        self.0.leader_contact.record_contact();
        Ok(SnapshotChunkReply::Installed((&response.vote).into()))
    }

    /// Rejects data that does not fit on the disk, because a failed log write stops the replica. The leader retries,
    /// and this server catches up once space is available.
    fn require_disk_space(&self, check: impl FnOnce(&DiskSpace) -> Result<(), Error>) -> Result<(), ServeError> {
        self.0.space.as_ref().map_or(Ok(()), check).map_err(|full| {
            self.0.client.report_throttled(&self.0.config.server.id, || {
                tracing::error!(%full, "rejecting entries from the leader; this server is falling behind");
            });
            ServeError::DiskFull(full.to_string())
        })
    }

    async fn serve_propose(&self, body: &[u8]) -> Result<ProposeReply, ServeError> {
        let ProposeCall { proposal, hold_ms, caller, needs_no_notice } =
            self.open_envelope::<ProposeCall>(body)?.payload;
        let timeout = Duration::from_millis(hold_ms).min(self.0.config.rpc_hold_timeout);
        Ok(match self.propose_for(caller.as_ref(), proposal, None, timeout).await {
            ProposeAttempt::Done { index, term, reply } => {
                if !needs_no_notice {
                    self.0.network.commit_notices.release(index);
                }
                ProposeReply::Done { index, term, reply }
            }
            ProposeAttempt::NotLeader => ProposeReply::NotLeader,
            ProposeAttempt::Failed(Error::Busy) => ProposeReply::Busy,
            ProposeAttempt::Failed(Error::TooLong(_)) => ProposeReply::TooLong,
            ProposeAttempt::Failed(Error::DiskFull { directory, available, needed }) => {
                ProposeReply::DiskFull { directory: directory.display().to_string(), available, needed }
            }
            ProposeAttempt::Failed(Error::OverQuota(quota)) => ProposeReply::OverQuota(quota),
            ProposeAttempt::Failed(Error::NotUnderstood { needed, held_back_by }) => {
                ProposeReply::NotUnderstood { needed, held_back_by }
            }
            ProposeAttempt::Failed(Error::TokenDeleted) => ProposeReply::Revoked(TokenRevoked::Deleted),
            ProposeAttempt::Failed(Error::Denied(denied)) => ProposeReply::Revoked(TokenRevoked::Denied(denied)),
            // This server has stopped; another one will lead.
            ProposeAttempt::Failed(Error::Stopped(_) | Error::NoLeader(_) | Error::Lags(_) | Error::Deposed(_)) => {
                ProposeReply::NotLeader
            }
            ProposeAttempt::Failed(Error::Unknown(reason)) => ProposeReply::Unknown(reason),
        })
    }

    async fn serve_read_index(&self, body: &[u8]) -> Result<ReadIndexReply, ServeError> {
        let ReadIndexCall { confirmed, settled } = self.open_envelope::<ReadIndexCall>(body)?.payload;
        let mut outcome = self.read_index_for_others(confirmed).await;
        if settled {
            outcome = self.settle_read_index(outcome).await;
        }
        Ok(match outcome {
            ReadIndexOutcome::From(index) => {
                self.0.network.commit_notices.release(index);
                ReadIndexReply::Index(index)
            }
            ReadIndexOutcome::NoLeader | ReadIndexOutcome::Stopped => ReadIndexReply::NotLeader,
        })
    }

    fn stopped_serve_error(&self, error: &dyn Display) -> ServeError {
        ServeError::Stopped(self.describe_failure(error))
    }
}

fn encode_reply<T: Serialize>(value: &T) -> Result<Bytes, ServeError> {
    Ok(codec::encode_within(value, BODY_BYTES_MAX)?.into())
}
