//! Erases plaintext token secrets from this server's files after the state has replaced them by hashes.
//!
//! ```text
//!   secrets hashed at index N ─▶ snapshot ─▶ purge the log up to N ─▶ remove older snapshots ─▶ rewrite log files
//! ```
//!
//! Every server does this on its own, including one that learns of N from a snapshot. The last step records N, so an
//! erasure that a crash interrupts is repeated.

use std::io;
use std::sync::Weak;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;

use super::{ErasedReplica, Replica, ReplicaInner};
use crate::snapshot::SnapshotLocation;
use crate::types::{LogId, TypeConfig};

/// Time between two checks for secrets to erase.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an attempt waits for its snapshot or its purge, and how long the next one waits after a failure.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Erases secrets whenever the state requires it, until the replica is dropped.
pub(super) async fn run_secret_erasure(inner: Weak<dyn ErasedReplica>) {
    let mut erased = 0;
    while let Some(replica) = inner.upgrade().map(Replica) {
        if !matches!(replica.0.snapshots.location(), SnapshotLocation::Directory(_)) {
            return;
        }
        let mut pause = CHECK_INTERVAL;
        if let Some(position) = replica.position_of_hashing().filter(|position| *position > erased) {
            let outcome = Box::pin(replica.erase_up_to(position)).await;
            metrics::gauge!("tribune.acl.secret_erasure_failing").set(f64::from(u8::from(outcome.is_err())));
            match outcome {
                Ok(()) => erased = position,
                Err(error) => {
                    tracing::warn!(%error, "failed to erase token secrets from the data directory; retrying");
                    pause = STEP_TIMEOUT;
                }
            }
        }
        drop(replica);
        tokio::time::sleep(pause).await;
    }
}

impl Replica {
    /// Returns the log position after which no entry holds the secret of a global token.
    fn position_of_hashing(&self) -> Option<u64> {
        let state = self.state();
        // A restore, which changes the shift, also clears the index.
        Some(state.acl().secrets_hashed()?.0.saturating_sub(state.restored().index_shift))
    }

    async fn erase_up_to(&self, position: u64) -> Result<(), io::Error> {
        let ReplicaInner { raft, log, snapshots, metrics, .. } = self.0.inner();
        if log.erased_up_to().await? >= position {
            return Ok(());
        }

        let is_reached = move |id: Option<LogId>| id.is_some_and(|id| id.index >= position);
        if !is_reached(metrics.borrow_watched().snapshot) {
            snapshots.make_due();
            raft.trigger().snapshot().await.map_err(io::Error::other)?;
            self.wait_for_step("no snapshot has been written yet", move |it| is_reached(it.snapshot)).await?;
        }

        raft.trigger().purge_log(position).await.map_err(io::Error::other)?;
        self.wait_for_step("the log has not been purged yet", move |it| is_reached(it.purged)).await?;
        snapshots.remove_before(position).await?;
        log.rewrite(position).await?;
        tracing::info!(index = position, "erased global token secrets from the log and the snapshots");
        Ok(())
    }

    async fn wait_for_step(
        &self,
        failure: &'static str,
        is_done: impl Fn(&RaftMetrics<TypeConfig>) -> bool + Send,
    ) -> Result<(), io::Error> {
        let waited = self.0.raft.wait(Some(STEP_TIMEOUT)).metrics(is_done, failure).await;
        waited.map(drop).map_err(|_| io::Error::other(failure))
    }
}
