//! The pauses between the blocking calls of one task. Changes are batched only while they keep coming.

use tokio::time::{Instant, sleep};
use tribune_core::{Backoff, UpdatePacer};

use crate::forward::cache_refresher::{BACKOFF_MAX, BACKOFF_MIN, UPDATE_BURST_MAX, UPDATE_INTERVAL_MIN};

/// What a call has brought.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefreshOutcome {
    Changed,
    Unchanged,
    /// The call is to be repeated, without blocking, so that recovery is detected immediately.
    Failed,
}

pub(super) struct CallPacing {
    changes: UpdatePacer<Instant>,
    failures: Backoff,
}

impl CallPacing {
    pub(super) fn new() -> Self {
        Self {
            changes: UpdatePacer::new(UPDATE_INTERVAL_MIN, UPDATE_BURST_MAX),
            failures: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
        }
    }

    /// Waits until the next call may follow one that was `sent` then.
    pub(super) async fn pause(&mut self, sent: Instant, outcome: RefreshOutcome) {
        let pause = match outcome {
            RefreshOutcome::Changed => self.changes.pause_after_update(Instant::now()),
            // A server that is stopping, for example, holds no call.
            RefreshOutcome::Unchanged => UPDATE_INTERVAL_MIN.checked_sub(sent.elapsed()),
            RefreshOutcome::Failed => Some(self.failures.next_delay()),
        };
        if outcome != RefreshOutcome::Failed {
            self.failures.reset();
        }
        if let Some(pause) = pause {
            sleep(pause).await;
        }
    }
}
