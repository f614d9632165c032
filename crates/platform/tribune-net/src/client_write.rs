//! The progress of a client's write, which tells the limits whether they may still end it. It omits which one they end.
//!
//! ```text
//!                 its handler runs                  the response is ready
//!   waiting ─────────────────────────────▶ running ───────────────────────▶ finished
//!     │  ▲                                    │
//!     │  ╰────── it waits for its body ───────╯
//!     ╰── a limit ends it ──▶ cancelled
//! ```
//!
//! A handler changes nothing before it has its body, so a cancelled write has had no effect and is safe to repeat. A
//! running one is never ended: it might create a token or a session whose ID nobody would receive.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::connection_activity::ConnectionActivity;

/// A write on a port for clients, attached to its request as an extension. Clones share its stage.
#[derive(Debug, Clone)]
pub struct ClientWrite(Arc<SharedWrite>);

/// Finishes a write when its response is ready, or its client has gone.
pub(crate) struct WriteCompletion(pub(crate) ClientWrite);

#[derive(Debug)]
struct SharedWrite {
    activity: Arc<ConnectionActivity>,
    stage: Mutex<WriteStage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteStage {
    Waiting,
    Running,
    Finished,
    Cancelled,
}

impl ClientWrite {
    pub(crate) fn new(activity: Arc<ConnectionActivity>) -> Self {
        Self(Arc::new(SharedWrite { activity, stage: Mutex::new(WriteStage::Waiting) }))
    }

    /// Keeps the write from ever taking effect. Returns `false` if it is too late for that.
    pub fn cancel(&self) -> bool {
        let mut stage = self.0.stage.lock();
        if *stage == WriteStage::Waiting {
            *stage = WriteStage::Cancelled;
        }
        *stage == WriteStage::Cancelled
    }

    pub(crate) fn is_running(&self) -> bool {
        *self.0.stage.lock() == WriteStage::Running
    }

    /// Lets the handler go on. Returns `false` if the write was cancelled or its connection evicted. Whoever did that
    /// also ends the request, so the caller needs no wakeup.
    pub(crate) fn resume(&self) -> bool {
        let mut stage = self.0.stage.lock();
        if *stage == WriteStage::Waiting && self.0.activity.begin_write() {
            *stage = WriteStage::Running;
        }
        matches!(*stage, WriteStage::Running | WriteStage::Finished)
    }

    /// Records that the handler waits for more of the body.
    pub(crate) fn pause(&self) {
        let mut stage = self.0.stage.lock();
        if *stage == WriteStage::Running {
            *stage = WriteStage::Waiting;
            self.0.activity.pause_write();
        }
    }
}

impl Drop for WriteCompletion {
    fn drop(&mut self) {
        let write = &self.0.0;
        let mut stage = write.stage.lock();
        if *stage == WriteStage::Running {
            write.activity.finish_write();
        }
        if *stage != WriteStage::Cancelled {
            *stage = WriteStage::Finished;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection_limiter::TURN;

    #[test]
    fn a_write_can_be_cancelled_only_while_it_waits() {
        let write = ClientWrite::new(ConnectionActivity::new());
        assert!(write.resume() && !write.cancel());
        write.pause();
        assert!(write.cancel() && !write.resume());
    }

    #[test]
    fn no_write_begins_on_an_evicted_connection() {
        let activity = ConnectionActivity::new();
        let write = ClientWrite::new(Arc::clone(&activity));
        assert!(activity.try_evict() && !write.resume());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_kept_until_its_client_could_take_the_response() {
        for is_read in [true, false] {
            let activity = ConnectionActivity::new();
            let write = ClientWrite::new(Arc::clone(&activity));
            assert!(write.resume() && !activity.try_evict());
            drop(WriteCompletion(write));
            assert!(!activity.try_evict());
            if is_read {
                activity.note_flush();
            } else {
                tokio::time::advance(TURN).await;
            }
            assert!(activity.try_evict());
        }
    }
}
