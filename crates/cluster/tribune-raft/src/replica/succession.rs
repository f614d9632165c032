//! Hands leadership to a server that is better suited for it: away from a full disk, and away from a tie-breaker.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, info, warn};
use tribune_core::autopilot::LeaderFitness;

use super::Replica;
use crate::admin::ClusterAdminError;

/// How long a tie-breaker keeps leading after a transfer whose target did not win. Each such attempt interrupts writes
/// for an election, and would fail again while that server cannot reach a quorum.
const FAILED_TRANSFER_PAUSE: Duration = Duration::from_secs(60);

/// The transfers of a tie-breaker that have interrupted writes in vain since its last successful one.
#[derive(Default)]
pub(super) struct FailedTransfers {
    count: usize,
    last: Option<Instant>,
}

impl FailedTransfers {
    /// Returns whether the pause after the last of them still lasts.
    fn is_recent(&self) -> bool {
        self.last.is_some_and(|at| at.elapsed() < FAILED_TRANSFER_PAUSE)
    }
}

impl Replica {
    /// Transfers leadership if another voter is better suited.
    pub(super) async fn yield_leadership(&self, failed: &mut FailedTransfers) {
        let own = LeaderFitness::of(&self.own_vitals());
        if own == LeaderFitness::Fit || !self.is_leader_now() {
            return;
        }
        // A leader with a full disk rejects writes anyway, so it has nothing to lose.
        let is_tie_breaker = own == LeaderFitness::TieBreaker;
        if is_tie_breaker && failed.is_recent() {
            return debug!("keeping leadership because a recent transfer has failed");
        }

        let reason = if is_tie_breaker { "tie_breaker" } else { "disk_full" };
        let mut successors = match self.rank_successors(self.0.config.contact_timeout()).await {
            Ok(successors) => successors,
            Err(error) => return debug!(reason, %error, "keeping leadership because the voters cannot be ranked"),
        };
        if is_tie_breaker && let Some(tried) = failed.count.checked_rem(successors.len()) {
            // A server that cannot win must not keep the others from their turn.
            successors.rotate_left(tried);
        }
        for (fitness, server) in successors {
            if fitness >= own || self.is_still_recovering(&server.id).await {
                debug!(reason, server = %server.name, ?fitness, "skipping a voter that is no better suited to lead");
                continue;
            }

            let next = &server.name;
            match self.transfer_leadership(Some(&server.id)).await {
                Ok(()) => {
                    *failed = FailedTransfers::default();
                    metrics::counter!("tribune.raft.leadership_yielded", "reason" => reason).increment(1);
                    if is_tie_breaker {
                        return info!(%next, "transferred leadership because this server is a tie-breaker");
                    }
                    return warn!(%next, "transferred leadership because the disk is nearly full");
                }
                Err(error) => {
                    warn!(reason, %error, %next, "failed to transfer leadership");
                    if is_tie_breaker && matches!(error, ClusterAdminError::Unknown(_)) {
                        *failed = FailedTransfers { count: failed.count + 1, last: Some(Instant::now()) };
                        return;
                    }
                }
            }
        }
        debug!(reason, "keeping leadership because no better suited voter can take it");
    }
}
