//! Aborts a restore whose client has gone, or whose chunks did not fit on the disk. While it is staged, no server takes
//! a snapshot, so the log would grow until the disk is full.

use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;
use tracing::warn;

use super::{ErasedReplica, Replica};

/// The least time without a step after which a restore has stalled.
const STALL_TIME_MIN: Duration = Duration::from_secs(15);

/// Runs until the replica is dropped.
pub(super) async fn abort_stalled_restores(inner: Weak<dyn ErasedReplica>) {
    let mut seen = None;
    while let Some(replica) = inner.upgrade().map(Replica) {
        let last_step = replica.0.restore_progress.last_step();
        if last_step.is_some() && last_step == seen && replica.is_leader_now() {
            let term = replica.0.metrics.borrow_watched().current_term;
            match Box::pin(replica.admin().abort_restore(term)).await {
                Ok(()) => warn!("aborted a restore that has stalled; the state is unchanged"),
                Err(error) => warn!(%error, "failed to abort a restore that has stalled"),
            }
        }
        seen = last_step;
        // A step waits for a leader and then for a quorum, each for the hold timeout.
        let pause = STALL_TIME_MIN.max(2 * replica.0.config.rpc_hold_timeout);
        drop(replica);
        sleep(pause).await;
    }
}
