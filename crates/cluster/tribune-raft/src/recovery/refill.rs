//! The leader's side of log recovery: sends the log to a voter that has lost its own.
//!
//! This bypasses openraft's replication, which would count each response toward the quorum and the lease. A recovering
//! server must count for neither, because it may have forgotten that it helped to elect a later leader. The other side
//! is [`super::log_recovery`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future;
use openraft::LogIdOptionExt as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogReader as _;

use super::lost_logs::LostLogs;
use crate::codec::EntryRecord;
use crate::config::RESPONSE_TIME_MAX;
use crate::network::NetworkClient;
use crate::replica::{ENTRIES_PER_PAYLOAD, ErasedReplica, Replica};
use crate::transport::RaftMethod;
use crate::types::{Entry, LogId, Vote};
use crate::wire::{AppendEntriesCall, AppendEntriesReply, RefillMark};

/// Minimum time between refills. A server requests one with every heartbeat until it has recovered.
const REFILL_INTERVAL: Duration = Duration::from_millis(250);

/// The reason a refill was aborted. The server's next request starts a new one.
#[derive(Debug, thiserror::Error)]
enum RefillError {
    #[error("this server is no longer the leader")]
    NotLeader,
    #[error("the entries to send are not in the log")]
    EntriesMissing,
    #[error("the server rejected the entries")]
    Rejected,
    #[error("{0}")]
    Failed(String),
}

fn failed(error: impl ToString) -> RefillError {
    RefillError::Failed(error.to_string())
}

/// Serves refill requests until the replica is dropped.
pub(crate) async fn serve_refill_requests(inner: Weak<dyn ErasedReplica>, lost_logs: Arc<LostLogs>) {
    loop {
        let servers = lost_logs.take_refill_requests().await;
        let Some(replica) = inner.upgrade().map(Replica) else { return };
        future::join_all(servers.into_iter().map(|server| replica.refill_server(server))).await;
        drop(replica);
        tokio::time::sleep(REFILL_INTERVAL).await;
    }
}

impl Replica {
    async fn refill_server(&self, target: u64) {
        let (vote, node) = {
            let metrics = self.0.metrics.borrow_watched();
            (metrics.vote, metrics.membership_config.membership().get_node(&target).cloned())
        };
        let Some(node) = node else { return };
        if !self.is_leader_now() {
            return;
        }
        let client = self.0.network.new_network_client(target, &node, RaftMethod::AppendEntries);
        if let Err(error) = Box::pin(self.send_whole_log(&client, vote)).await {
            self.0.client.report_throttled(&node.id, || {
                tracing::warn!(server = %node.name, %error, "failed to send the log to a recovering server; retrying");
            });
        }
    }

    async fn send_whole_log(&self, client: &NetworkClient, vote: Vote) -> Result<(), RefillError> {
        self.log_bounds_as_leader(vote).await?;
        let probed = client.probe(vote, self.0.config.contact_timeout()).await.map_err(failed)?;
        let AppendEntriesReply::NeedsRefill { incarnation, committed } = probed else {
            return Ok(());
        };

        // Read after the server has responded, so it covers every entry that the server acknowledged before the loss.
        let (end, _) = self.log_bounds_as_leader(vote).await?;
        let refill = Some(RefillMark { incarnation, end: (&end).into() });
        let mut previous: Option<LogId> = committed.map(Into::into);
        loop {
            if previous < self.0.metrics.borrow_watched().purged {
                previous = self.send_snapshot(client, vote).await?;
            }
            let entries = self.read_entries_after(previous, end).await?;

            // Checked after the read, because a later leader may have replaced the entries.
            let (_, commit) = self.log_bounds_as_leader(vote).await?;
            let call = AppendEntriesCall {
                previous: previous.as_ref().map(Into::into),
                entries: entries.iter().map(EntryRecord::from).collect(),
                commit: commit.as_ref().map(Into::into),
                refill,
                ..AppendEntriesCall::probe(vote)
            };

            let sent = client.send_entries(call, RESPONSE_TIME_MAX).await.map_err(failed)?;
            let (count, AppendEntriesReply::All { .. }) = sent else { return Err(RefillError::Rejected) };
            previous = entries[..count].last().map(|entry| entry.log_id).or(previous);
            if previous >= Some(end) {
                return Ok(());
            }
        }
    }

    /// Sends the newest snapshot and returns its last log id.
    async fn send_snapshot(&self, client: &NetworkClient, vote: Vote) -> Result<Option<LogId>, RefillError> {
        let snapshot = self.0.snapshots.newest_snapshot().ok_or(RefillError::EntriesMissing)?;
        self.log_bounds_as_leader(vote).await?;
        let last = snapshot.meta.last_log_id;
        let response = client.send_chunks(vote, snapshot).await.map_err(failed)?;
        if response.vote == vote { Ok(last) } else { Err(RefillError::NotLeader) }
    }

    /// Reads as many of the entries after `previous` and up to `end` as one request carries.
    async fn read_entries_after(&self, previous: Option<LogId>, end: LogId) -> Result<Vec<Entry>, RefillError> {
        if previous >= Some(end) {
            return Ok(Vec::new());
        }
        let first = previous.next_index();
        let limit = (first + ENTRIES_PER_PAYLOAD).min(end.index + 1);
        let entries = self.0.log.clone().limited_get_log_entries(first, limit).await.map_err(failed)?;
        let follows = entries.first().is_some_and(|entry| entry.log_id.index == first);
        if follows { Ok(entries) } else { Err(RefillError::EntriesMissing) }
    }

    /// Returns the last and the last committed log id, if this server is still the leader with this vote.
    async fn log_bounds_as_leader(&self, vote: Vote) -> Result<(LogId, Option<LogId>), RefillError> {
        let bounds = self.read_raft_state(move |state| {
            let leads = state.server_state.is_leader() && *state.vote_ref() == vote;
            if !leads {
                return None;
            }
            Some((*state.log_ids.last()?, state.local_committed().copied()))
        });
        bounds.await.map_err(failed)?.ok_or(RefillError::NotLeader)
    }
}
