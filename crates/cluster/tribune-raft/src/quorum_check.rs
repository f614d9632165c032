//! Check quorum: a leader that gets no responses from a quorum pauses its heartbeats.
//!
//! If requests arrive but responses are lost, the leader's heartbeats would suppress elections forever. It therefore
//! pauses long enough for the other servers to elect a new leader, and retries between pauses. A leader whose machine
//! was suspended has no unacknowledged requests, so it resumes immediately, before the others time out.
//!
//! A leader whose own disk hangs pauses too. It counts itself toward every quorum, so it would otherwise look current
//! while it cannot commit, and prevent both an election and a provisional catalog.
//!
//! openraft's `quorum_loss_probe_interval` is not used, because it handles neither a suspension nor a hung disk.

use std::sync::OnceLock;
use std::time::Duration;

use openraft::alias::{InstantOf, WatchReceiverOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::Config;
use crate::types::{TypeConfig, Vote};

/// Decides whether the leader may send. Its network clients check this before each append.
pub(crate) struct QuorumCheck {
    metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    lease: Duration,
    phase: Duration,
    unacked: Mutex<Option<UnackedAppends>>,
}

/// Whether a leader may send entries and heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AppendPermit {
    /// A quorum has responded within the lease.
    WithQuorum,
    /// The leader tries to reach a quorum again. Followers must not take it for a working leader.
    WithoutQuorum,
    Paused,
}

/// The period for which a leader has sent entries or heartbeats without a response from a quorum.
struct UnackedAppends {
    term: u64,
    /// When a quorum last responded.
    last_ack: Option<InstantOf<TypeConfig>>,
    since: Instant,
    last: Instant,
}

impl QuorumCheck {
    pub(crate) fn new(config: &Config) -> Self {
        // Slightly longer than the followers take to start an election.
        let phase = config.election_timeout_max + config.heartbeat_interval;
        Self { metrics: OnceLock::new(), lease: config.election_timeout_min, phase, unacked: Mutex::default() }
    }

    /// Must be called once Raft is running.
    pub(crate) fn set_metrics(&self, metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>) {
        // Called once.
        let _ = self.metrics.set(metrics);
    }

    /// Returns whether the responses of this server count toward a quorum.
    pub(crate) fn is_voter(&self, server: u64) -> bool {
        self.metrics.get().is_none_or(|metrics| {
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().get_joint_config().iter().any(|voters| voters.contains(&server))
        })
    }

    /// Returns whether this server is still the leader that was elected with this vote.
    pub(crate) fn leads_with(&self, vote: Vote) -> bool {
        self.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            metrics.running_state.is_ok() && metrics.state == ServerState::Leader && metrics.vote == vote
        })
    }

    /// Returns whether entries and heartbeats may be sent now.
    pub(crate) fn permit_append(&self, is_log_stalled: bool) -> AppendPermit {
        let Some(metrics) = self.metrics.get() else { return AppendPermit::WithQuorum };
        let (term, last_ack) = {
            let metrics = metrics.borrow_watched();
            let is_alone = metrics.membership_config.voter_ids().eq([metrics.id]);
            if metrics.state != ServerState::Leader || is_alone {
                return AppendPermit::WithQuorum;
            }
            (metrics.current_term, metrics.last_quorum_acked.as_deref().copied())
        };
        if is_log_stalled {
            return AppendPermit::Paused;
        }

        let now = Instant::now();
        let mut unacked = self.unacked.lock();
        // Heartbeats are attempted continuously, even while paused.
        let goes_on = |unacked: &&mut UnackedAppends| {
            (unacked.term, unacked.last_ack) == (term, last_ack) && now.duration_since(unacked.last) < self.lease
        };
        match unacked.as_mut().filter(goes_on) {
            Some(unacked) => {
                unacked.last = now;
                permit_after(now.duration_since(unacked.since), self.lease, self.phase)
            }
            None => {
                *unacked = Some(UnackedAppends { term, last_ack, since: now, last: now });
                AppendPermit::WithQuorum
            }
        }
    }
}

/// Alternates between pausing and sending once the lease has expired, starting with a pause. Every fourth pause lasts
/// two phases, for an election on slow disks.
fn permit_after(unacked_for: Duration, lease: Duration, phase: Duration) -> AppendPermit {
    match unacked_for.checked_sub(lease) {
        None => AppendPermit::WithQuorum,
        Some(beyond) if matches!((beyond.as_millis() / phase.as_millis().max(1)) % 9, 1 | 3 | 5 | 8) => {
            AppendPermit::WithoutQuorum
        }
        Some(_) => AppendPermit::Paused,
    }
}

#[cfg(test)]
mod tests {
    use openraft::type_config::TypeConfigExt;
    use tokio::time::advance;
    use tribune_core::NodeName;

    use super::*;
    use crate::config::{ReplicaStorage, ServerInfo};

    #[test]
    fn appends_alternate_with_pauses_after_lease_expiry() {
        let lease = Duration::from_millis(400);
        let phase = Duration::from_millis(900);
        let at = |millis| permit_after(Duration::from_millis(millis), lease, phase);
        assert_eq!([0, 399].map(at), [AppendPermit::WithQuorum; 2]);
        assert_eq!([400, 1299, 2200, 5800, 7599].map(at), [AppendPermit::Paused; 5]);
        assert_eq!([1300, 2199].map(at), [AppendPermit::WithoutQuorum; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn missed_heartbeats_pause_appends_but_process_stall_does_not() {
        let name = NodeName::new("server").unwrap();
        let server = ServerInfo { id: "server".into(), name, address: ([127, 0, 0, 1], 8300).into() };
        let config = Config::new(ReplicaStorage::Memory, server);
        let quorum = QuorumCheck::new(&config);
        let mut metrics = RaftMetrics::new_initial(1);
        metrics.state = ServerState::Leader;

        let (_sender, known) = TypeConfig::watch_channel(metrics);
        quorum.set_metrics(known);
        let heartbeat = config.heartbeat_interval;
        let beats = (config.election_timeout_min.as_millis() / heartbeat.as_millis()) as u32;
        for _ in 0..2 {
            for _ in 0..beats {
                assert_eq!(quorum.permit_append(false), AppendPermit::WithQuorum);
                advance(heartbeat).await;
            }
            advance(heartbeat).await;
            assert_eq!(quorum.permit_append(false), AppendPermit::Paused, "no heartbeat was acknowledged for a lease");
            advance(config.election_timeout_max).await;
        }
    }
}
