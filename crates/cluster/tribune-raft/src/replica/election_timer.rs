//! Decides when this server starts an election. openraft's own timer is disabled, because it never backs off: an
//! election that takes longer than the timeout would be interrupted by the next one, forever.
//!
//! The timer affects only liveness. However early it fires, openraft refuses to campaign or vote while it has promised
//! a leader not to, even across a restart, and a pre-vote precedes every new term.

use std::ops::Range;
use std::sync::Weak;
use std::time::Duration;

use openraft::Instant as _;
use tokio::time::sleep;

use super::{ErasedReplica, Replica};
use crate::config::Config;
use crate::random::random_fraction;
use crate::types::Vote;

/// Sequential fsyncs from the start of an election to the first heartbeat: candidate, voter, and winner.
const FSYNCS_PER_ELECTION: u32 = 3;

/// Upper bound of the backoff, before jitter. An election takes less even if an fsync takes two seconds.
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// The election timeout for this server's current vote.
#[derive(Default)]
struct ElectionBackoff {
    vote: Option<Vote>,
    /// Number of terms since this server last knew a leader, including the current one.
    elections: u32,
    /// The position of the timeout within its range.
    jitter: f64,
}

impl ElectionBackoff {
    fn observe_vote(&mut self, vote: Vote) {
        if self.vote.replace(vote) != Some(vote) {
            self.elections = if vote.is_committed() { 0 } else { self.elections.saturating_add(1) };
            self.jitter = random_fraction();
        }
    }

    /// Returns the range of the time from the last heartbeat or vote to the next election.
    fn timeout_range(&self, config: &Config, fsync: Duration) -> Range<Duration> {
        let Some(failures) = self.elections.checked_sub(1) else {
            let start = config.election_timeout_min;
            let end = config.election_timeout_max;
            // A tie-breaker lets the others campaign first, which usually saves a second change of leader.
            return if config.is_tie_breaker { end..end + end.saturating_sub(start) } else { start..end };
        };
        let first = config.retry_interval() + fsync * FSYNCS_PER_ELECTION;
        let backoff = first.saturating_mul(2u32.saturating_pow(failures)).min(BACKOFF_MAX);
        backoff..backoff * 2
    }
}

/// Starts elections until the replica stops.
pub(super) async fn run_election_timer(inner: Weak<dyn ErasedReplica>) {
    let mut backoff = ElectionBackoff::default();
    while let Some(replica) = inner.upgrade().map(Replica).filter(|replica| !replica.has_stopped()) {
        let Some(pause) = replica.campaign_if_due(&mut backoff).await else { return };
        drop(replica);
        sleep(pause).await;
    }
}

impl Replica {
    /// Returns the time until the next check, or `None` if Raft has stopped.
    async fn campaign_if_due(&self, backoff: &mut ElectionBackoff) -> Option<Duration> {
        let state = self.read_raft_state(|state| (*state.vote_ref(), state.vote_last_modified()));
        let (vote, renewed) = state.await.ok()?;
        backoff.observe_vote(vote);
        let interval = self.0.config.retry_interval();
        if self.is_leader_now() || !self.0.recovery.is_complete() {
            return Some(interval.mul_f64(1.0 + random_fraction()));
        }

        let Range { start, end } = backoff.timeout_range(&self.0.config, self.0.log.vote_latency());
        let timeout = start + end.saturating_sub(start).mul_f64(backoff.jitter);
        let left = renewed.map_or(Duration::ZERO, |at| timeout.saturating_sub(at.elapsed()));
        if !left.is_zero() {
            // A new vote may have a shorter timeout.
            return Some(left.min(interval));
        }

        // A failed pre-vote changes nothing, and its late responses count for the next one, so it needs no backoff.
        self.0.raft.trigger().elect(true).await.ok()?;
        Some(interval.mul_f64(1.0 + random_fraction()))
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::NodeName;

    use super::*;
    use crate::config::{ReplicaStorage, ServerInfo};

    #[test]
    fn timeout_doubles_with_each_failed_election_until_there_is_a_leader() {
        let name = NodeName::new("server").unwrap();
        let server = ServerInfo { id: "server".into(), name, address: ([127, 0, 0, 1], 8300).into() };
        let config = Config::new(ReplicaStorage::Memory, server);
        let mut backoff = ElectionBackoff::default();
        let mut timeout_after = |vote: Vote| {
            backoff.observe_vote(vote);
            backoff.timeout_range(&config, Duration::from_millis(400)).start.as_millis()
        };
        let timeouts = [1, 1, 2, 3, 4, 5].map(|term| timeout_after(Vote::new(term, 1)));
        assert_eq!(timeouts, [1400, 1400, 2800, 5600, 8000, 8000]);
        assert_eq!(timeout_after(Vote::new_committed(5, 1)), 1500);
        assert_eq!(timeout_after(Vote::new(6, 1)), 1400);

        let tie_breaker = Config { is_tie_breaker: true, ..config.clone() };
        let first = ElectionBackoff::default().timeout_range(&tie_breaker, Duration::ZERO);
        assert_eq!(first.start, config.election_timeout_max);
    }
}
