//! Announces in a gossip tag that this agent's check results do not reach the catalog. Gossip needs neither the
//! servers' RPC port nor a certificate, so the tag arrives when the results do not. The leader decides what follows.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use tribune_core::membership::SyncLag;
use tribune_gossip::{CLUSTER_TAG, GossipMember, GossipPool, MemberStatus};
use tribune_local::{LocalAgent, SYNC_STALL_TIMEOUT};

use crate::membership;

/// Interval between looks at the progress of the sync.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between the attempts of a stalled agent. The sync's own backoff can exceed the leader's grace period.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What gossip says about the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GossipedServers {
    /// None is alive and has a cluster.
    Absent,
    /// All that are alive have a provisional catalog.
    Leaderless,
    Serving,
}

/// The inputs of one look at the sync.
#[derive(Debug, Clone, Copy)]
struct SyncObservation {
    has_synced: bool,
    is_stalled: bool,
    servers: GossipedServers,
}

/// Decides the value of the tag, and when a stalled agent tries again.
struct SyncLagTracker {
    announced: Option<SyncLag>,
    last_outage: Instant,
    retry_at: Instant,
}

/// Keeps the tag up to date. Never returns.
pub(crate) async fn announce_sync_lag(pool: GossipPool, agent: LocalAgent) {
    let mut tracker = SyncLagTracker::new(Instant::now());
    loop {
        let progress = agent.sync_progress();
        let servers = gossiped_servers(pool.members().servers());
        let seen = SyncObservation { has_synced: progress.has_synced, is_stalled: progress.is_stalled(), servers };
        if tracker.take_retry(seen, Instant::now()) {
            agent.request_full_sync();
        }

        let announced = tracker.announced;
        let lag = tracker.update_lag(seen, || agent.has_resumed_states(), Instant::now());
        if lag != announced {
            debug!(?lag, ?servers, "announcing whether this agent is in sync with the catalog");
            if let Err(error) = pool.set_tag(SyncLag::TAG, lag.map(|lag| lag.as_str().to_owned())).await {
                warn!(%error, "failed to announce whether this agent is in sync with the catalog");
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

impl SyncLagTracker {
    fn new(now: Instant) -> Self {
        // The pool starts with this value.
        Self { announced: Some(SyncLag::Pending), last_outage: now, retry_at: now }
    }

    /// Returns whether to start a full sync now, and if so schedules the next one.
    fn take_retry(&mut self, seen: SyncObservation, now: Instant) -> bool {
        let is_due = seen.servers == GossipedServers::Serving && seen.is_stalled && self.retry_at <= now;
        if is_due {
            self.retry_at = now + RETRY_INTERVAL;
        }
        is_due
    }

    /// Returns the lag to announce. `has_resumed_states` locks the registry, so it is called only if it matters.
    fn update_lag(
        &mut self,
        seen: SyncObservation,
        has_resumed_states: impl FnOnce() -> bool,
        now: Instant,
    ) -> Option<SyncLag> {
        let SyncObservation { has_synced, is_stalled, servers } = seen;
        if servers != GossipedServers::Serving {
            self.last_outage = now;
        }

        // An outage neither begins a stall nor ends one. Without a leader, provisional catalogs get the results.
        let is_own_fault = self.announced == Some(SyncLag::Stalled) || now - self.last_outage >= SYNC_STALL_TIMEOUT;
        // The sync cannot always tell that the node has failed: its token may not read it, or the mark comes later.
        let is_starting = !has_synced || (self.announced.is_some() && has_resumed_states());
        self.announced = if is_stalled && is_own_fault {
            Some(SyncLag::Stalled)
        } else if is_starting || (is_stalled && servers != GossipedServers::Leaderless) {
            Some(SyncLag::Pending)
        } else {
            None
        };
        self.announced
    }
}

fn gossiped_servers(servers: &[GossipMember]) -> GossipedServers {
    let mut found = GossipedServers::Absent;
    for server in servers.iter().filter(|server| server.status == MemberStatus::Alive) {
        if membership::provisional_status(server).is_some() {
            found = GossipedServers::Leaderless;
        } else if server.tags.contains_key(CLUSTER_TAG) {
            return GossipedServers::Serving;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use tribune_core::state::ProvisionalStatus;

    use super::*;
    use crate::supervisor::fixtures::member;

    const SYNCED: SyncObservation =
        SyncObservation { has_synced: true, is_stalled: false, servers: GossipedServers::Serving };
    const STALLED: SyncObservation = SyncObservation { is_stalled: true, ..SYNCED };

    #[test]
    fn an_outage_neither_begins_nor_ends_a_stall() {
        let start = Instant::now();
        let mut tracker = SyncLagTracker::new(start);
        for (second, seen, expected) in [
            (0, SyncObservation { has_synced: false, ..SYNCED }, Some(SyncLag::Pending)),
            (1, SYNCED, None),
            (20, SyncObservation { servers: GossipedServers::Leaderless, ..STALLED }, None),
            (40, SyncObservation { servers: GossipedServers::Absent, ..STALLED }, Some(SyncLag::Pending)),
            (49, STALLED, Some(SyncLag::Pending)),
            (50, STALLED, Some(SyncLag::Stalled)),
            (51, SyncObservation { servers: GossipedServers::Leaderless, ..STALLED }, Some(SyncLag::Stalled)),
            (52, SYNCED, None),
        ] {
            assert_eq!(tracker.update_lag(seen, || false, start + Duration::from_secs(second)), expected, "{second}");
        }
    }

    #[test]
    fn resumed_states_prolong_the_start_but_do_not_repeat_it() {
        let now = Instant::now();
        let mut tracker = SyncLagTracker::new(now);
        let lags = [true, false, true].map(|has_resumed| tracker.update_lag(SYNCED, || has_resumed, now));
        assert_eq!(lags, [Some(SyncLag::Pending), None, None]);
    }

    #[test]
    fn a_stalled_agent_retries_at_intervals_while_servers_serve() {
        let start = Instant::now();
        let mut tracker = SyncLagTracker::new(start);
        assert!(!tracker.take_retry(SYNCED, start));
        assert!(!tracker.take_retry(SyncObservation { servers: GossipedServers::Leaderless, ..STALLED }, start));
        assert!(tracker.take_retry(STALLED, start));
        assert!(!tracker.take_retry(STALLED, start + RETRY_INTERVAL - CHECK_INTERVAL));
        assert!(tracker.take_retry(STALLED, start + RETRY_INTERVAL));
    }

    #[test]
    fn only_a_live_server_with_a_cluster_and_a_leader_serves() {
        let servers = [
            member(1, MemberStatus::Alive, &[]),
            member(2, MemberStatus::Failed, &[(CLUSTER_TAG, "a")]),
            member(3, MemberStatus::Alive, &[(CLUSTER_TAG, "a"), (ProvisionalStatus::TAG, "1:1:0")]),
            member(4, MemberStatus::Alive, &[(CLUSTER_TAG, "a")]),
        ];
        assert_eq!(gossiped_servers(&servers[..2]), GossipedServers::Absent);
        assert_eq!(gossiped_servers(&servers[..3]), GossipedServers::Leaderless);
        assert_eq!(gossiped_servers(&servers), GossipedServers::Serving);
    }
}
