//! A replica's background tasks: purging the log, taking snapshots as the log grows, dropping stalled incoming
//! snapshots, and detecting when a new process has caught up. The leader also compares the servers' states, refills
//! lost logs, and transfers leadership to a server that is better suited.

use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tribune_core::WritePriority;

use super::election_timer::run_election_timer;
use super::secret_erasure::run_secret_erasure;
use super::stalled_restore::abort_stalled_restores;
use super::startup_gate::open_startup_gate;
use super::succession::FailedTransfers;
use super::vitals::measure_vitals;
use super::wait::fail_waits_without_leader;
use super::{ErasedReplica, Replica};
use crate::config::ServerInfo;
use crate::log::{EntrySizes, LogGrowth};
use crate::recovery::log_recovery::run_log_recovery;
use crate::recovery::refill::serve_refill_requests;
use crate::state_hashes::{self, HASH_FORMAT};
use crate::telemetry::elections::count_elections;
use crate::transport::RaftMethod;
use crate::types::TypeConfig;
use crate::wire::{StateHashesCall, StateHashesReply};

/// Time between two rounds of maintenance.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Rounds between two comparisons of the states.
const ROUNDS_PER_COMPARISON: u32 = 10;
/// A purge must free at least the log budget divided by this, or remove many entries.
const PURGE_FRACTION: u64 = 4;
/// Multiple of the budget retained in the log for a lagging server. Beyond that, the server receives a snapshot.
const LAG_BUDGET_FACTOR: u64 = 4;
/// Minimum time between snapshots triggered by log growth.
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Rounds between two attempts to compact the log's file while the disk is nearly full.
const ROUNDS_PER_COMPACTION: u32 = 10;
/// Timeout of one call to another server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Owns the background task.
#[derive(Debug, Default)]
pub(super) struct RaftBackgroundTasks(Mutex<Option<JoinHandle<()>>>);

impl RaftBackgroundTasks {
    pub(super) fn spawn_tasks(&self, replica: &Replica) {
        let inner = Arc::downgrade(&replica.0);
        let growth = replica.0.log.growth();
        let servers = replica.0.raft.server_metrics();
        let applied_term = replica.0.applied_term.clone();
        let elections = count_elections(servers, applied_term, replica.0.log.leads());
        let recovery = run_log_recovery(inner.clone(), replica.watch_log_recovery());
        let refills = serve_refill_requests(inner.clone(), replica.0.network.lost_logs.clone());
        *self.0.lock() = Some(tokio::spawn(async move {
            let readable = open_startup_gate(inner.clone());
            let waits = fail_waits_without_leader(inner.clone());
            let maintenance = run_maintenance(inner.clone());
            let erasure = run_secret_erasure(inner.clone());
            let timer = run_election_timer(inner.clone());
            let rounds =
                async { tokio::join!(timer, readable, maintenance, elections, waits, recovery, refills, erasure) };
            tokio::select! {
                biased;
                _ = rounds => {}
                () = snapshot_on_growth(inner.clone(), growth) => {}
                () = Box::pin(abort_stalled_restores(inner.clone())) => {}
                () = Box::pin(measure_vitals(inner.clone())) => {}
            }
        }));
    }

    pub(super) async fn abort_tasks(&self) {
        let task = self.0.lock().take();
        if let Some(task) = task {
            task.abort();
            // The task was either aborted or panicked, and a panic has already been logged.
            let _ = task.await;
        }
    }
}

/// Triggers a snapshot whenever the log has grown by too many bytes, the state has shrunk, or a snapshot has failed. The
/// snapshot store ignores the trigger until another attempt is due.
async fn snapshot_on_growth(inner: Weak<dyn ErasedReplica>, growth: LogGrowth) {
    loop {
        // Raft drops a trigger while it builds a snapshot, and on a nearly full disk no later write would repeat it.
        let _ = tokio::time::timeout(MAINTENANCE_INTERVAL, growth.wait_exceeded()).await;
        let Some(inner) = inner.upgrade() else { return };
        let has_shrunk = inner.snapshots.make_due_if_shrunk(&inner.published.load());
        if has_shrunk || growth.is_exceeded() || growth.is_snapshot_unfinished() {
            // A replica that has stopped needs no snapshot.
            let _ = inner.raft.trigger().snapshot().await;
        }
        drop(inner);
        tokio::time::sleep(SNAPSHOT_INTERVAL_MIN).await;
    }
}

async fn run_maintenance(inner: Weak<dyn ErasedReplica>) {
    let mut rounds = tokio::time::interval(MAINTENANCE_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut round: u32 = 0;
    // The last purged entry when the log's file was last compacted.
    let mut compacted = None;
    let mut commit_hint = None;
    let mut failed_transfers = FailedTransfers::default();
    loop {
        rounds.tick().await;
        let Some(inner) = inner.upgrade() else { return };
        let replica = Replica(inner);
        replica.0.incoming.drop_stalled();
        replica.record_last_contact();
        replica.record_own_commit();
        replica.0.log.save_idle_hint(&mut commit_hint);
        replica.purge_log().await;
        replica.compact_log(&mut compacted, round.is_multiple_of(ROUNDS_PER_COMPACTION));
        replica.yield_leadership(&mut failed_transfers).await;
        round = round.wrapping_add(1);
        if round.is_multiple_of(ROUNDS_PER_COMPARISON) {
            replica.compare_states().await;
        }
    }
}

/// Returns the index up to which the log may be purged. Entries covered by a snapshot are removed, except the newest
/// ones and those that a server still lacks. Retention is bounded by count and by bytes. Both bounds are higher for
/// lagging servers; openraft enforces that count bound.
fn purge_up_to(metrics: &RaftMetrics<TypeConfig>, sizes: &EntrySizes, trailing: u64, budget: u64) -> Option<u64> {
    let snapshot = metrics.snapshot?.index;
    let up_to = snapshot.saturating_sub(trailing).max(sizes.newest_over_budget(snapshot, budget));
    let matched = metrics.replication.iter().flatten().map(|(_, matched)| matched.map_or(0, |id| id.index));
    let lag_budget = budget.saturating_mul(LAG_BUDGET_FACTOR);
    let up_to = matched.fold(up_to, u64::min).max(sizes.newest_over_budget(snapshot, lag_budget));
    let purged = metrics.purged.map_or(0, |id| id.index);
    let is_worth_it =
        up_to >= purged + trailing.max(1) || sizes.sum_bytes(purged + 1..up_to + 1) >= budget / PURGE_FRACTION;
    (up_to > purged && is_worth_it).then_some(up_to)
}

/// Logs and counts a state divergence. Repeats on every comparison until the states match.
fn report_divergence(index: u64, decided: bool, diverged: &[ServerInfo]) {
    metrics::counter!("raft.state.diverged").increment(diverged.len() as u64);
    for server in diverged {
        let name = &server.name;
        let id = &server.id;
        if decided {
            tracing::error!(
                %name, id, index,
                "a server's state differs from that of the majority at the same index: stop that server, move its \
                 data directory aside and let it rejoin"
            );
        } else {
            tracing::error!(
                %name, id, index,
                "server states differ at the same index and none has a majority: compare each server's responses \
                 with ?stale, keep the correct one, move the other servers' data directories aside and let them \
                 rejoin"
            );
        }
    }
}

impl Replica {
    /// Records the time since each follower last responded to this leader. Used for alerts on a leader that is losing
    /// its followers.
    fn record_last_contact(&self) {
        let metrics = self.0.metrics.borrow_watched();
        let responses = metrics.heartbeat.iter().flatten().filter(|(id, _)| **id != self.0.id);
        for result in responses.filter_map(|(_, result)| result.as_ref()) {
            metrics::histogram!("raft.leader.lastContact").record(result.elapsed().as_secs_f64() * 1e3);
        }
    }

    /// Records that a leader's state is current, so that its staleness counts from here once it is deposed.
    fn record_own_commit(&self) {
        if self.is_leader_now() && self.leader_status().staleness().is_zero() {
            let applied = *self.0.applied.borrow();
            self.0.staleness.record_commit(applied, Instant::now());
        }
    }

    /// Purges log entries that are no longer needed.
    async fn purge_log(&self) {
        let metrics = self.0.metrics.borrow_watched().clone();
        let budget = self.0.log.growth().budget();
        let trailing = self.0.config.trailing_logs;
        let up_to = self.0.log.with_sizes(|sizes| purge_up_to(&metrics, sizes, trailing, budget));
        if let Some(up_to) = up_to {
            // A replica that has stopped removes nothing.
            let _ = self.0.raft.trigger().purge_log(up_to).await;
        }
    }

    /// Compacts the log file when the disk is nearly full, after each purge and periodically.
    fn compact_log(&self, compacted: &mut Option<u64>, is_turn: bool) {
        let Some(space) = &self.0.space else { return };
        let purged = self.0.metrics.borrow_watched().purged.map(|id| id.index);
        if purged <= *compacted && !is_turn {
            return;
        }

        // A disk that still has room for small writes would otherwise refuse large ones forever.
        let is_short = space.take_refusal() || self.lacks_disk_space(WritePriority::Data);
        let moved = self.0.log.with_sizes(|sizes| sizes.sum_bytes(0..u64::MAX));
        if is_short && space.check_for_log(moved).is_ok() {
            self.0.log.queue_compaction();
            *compacted = purged;
        }
    }

    /// On the leader, collects state hashes from the other servers and reports any divergence.
    async fn compare_states(&self) {
        let mut servers = vec![self.0.config.server.clone()];
        let mut hashes = vec![self.0.hashes.recent_hashes()];
        for server in self.followers() {
            let until = Instant::now() + RESPONSE_TIMEOUT;
            let response = self.0.client.call(&server, RaftMethod::StateHashes, StateHashesCall, until).await;
            if let Some(response) = response.ok().filter(|response: &StateHashesReply| response.form == HASH_FORMAT) {
                servers.push(server);
                hashes.push(response.hashes);
            }
        }

        let divergence = state_hashes::find_divergence(&hashes);
        let diverged = divergence.iter().flat_map(|divergence| &divergence.diverged);
        let diverged: Vec<ServerInfo> = diverged.map(|position| servers[*position].clone()).collect();
        if let Some(divergence) = divergence {
            report_divergence(divergence.index, divergence.decided, &diverged);
        }
        self.0.diverged.store(Arc::new(diverged));
    }

    /// Returns the other servers if this one is the leader.
    pub(super) fn followers(&self) -> Vec<ServerInfo> {
        let metrics = self.0.metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return Vec::new();
        }
        let nodes = metrics.membership_config.membership().nodes();
        nodes.filter(|(id, _)| **id != self.0.id).filter_map(|(_, node)| node.server_info()).collect()
    }
}
