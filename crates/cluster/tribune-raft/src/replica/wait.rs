//! Consistency of blocking queries: a non-stale wait fails whenever a new read would fail.
//!
//! Waiters do not poll. While any exist, one task repeats a default read on behalf of all of them and broadcasts its
//! error. That read waits for a leader up to the hold timeout, so an ordinary election does not fail any waits.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{ReadConsistency, State};

use super::{ErasedReplica, Replica};
use crate::error::Error;

/// Time between two reads on behalf of the waiters. A wait outlives the hold timeout by about this much.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Replica {
    /// Runs `wait`, which completes on a change or at `until`, and returns a state that satisfies `consistency`.
    ///
    /// Unless it is stale, the wait fails once this server has been without a leader, or behind it, for the hold
    /// timeout. Every blocking query must wait through this function.
    pub async fn read_after_wait(
        &self,
        consistency: ReadConsistency,
        until: Instant,
        wait: impl Future<Output: Sized>,
    ) -> Result<Arc<State>, Error> {
        let wait = pin!(wait);
        if consistency == ReadConsistency::Stale {
            wait.await;
            return Ok(self.state());
        }

        let read = async {
            wait.await;
            // A change has just come from the leader, so waking many watchers needs no further round trip. A timeout
            // proves nothing.
            let is_current = Instant::now() < until && self.leader_status().is_current();
            if consistency == ReadConsistency::Default && (is_current || self.0.watches.is_closed()) {
                return Ok(self.state());
            }
            Box::pin(self.read(consistency)).await
        };

        tokio::select! {
            biased;
            error = self.0.watches.next_failure() => Err(error),
            result = read => result,
        }
    }

    /// Ends all waits because this server is stopping.
    pub(super) fn end_waits(&self) {
        if !self.leader_status().known_leader {
            self.0.watches.fail_waits(Error::NoLeader(self.0.config.rpc_hold_timeout));
        }
        self.0.watches.close();
        self.history().end_waits();
    }
}

/// Fails all non-stale waits whenever a default read fails.
pub(super) async fn fail_waits_without_leader(inner: Weak<dyn ErasedReplica>) {
    loop {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        let Some(replica) = inner.upgrade().map(Replica) else { return };
        if replica.0.watches.has_fallible_waits()
            && let Err(error) = replica.read(ReadConsistency::Default).await
        {
            replica.0.watches.fail_waits(error);
        }
    }
}
