//! The leader's record of servers that have lost acknowledged entries.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Servers with lost logs, recorded by the network clients from append responses.
#[derive(Debug, Default)]
pub(crate) struct LostLogs {
    /// Learners, which do not recover by themselves. They receive no entries until the autopilot has removed them and
    /// added them again.
    pub(crate) to_replace: Mutex<BTreeSet<u64>>,
    /// Voters waiting for this leader to send them its log.
    to_refill: Mutex<BTreeSet<u64>>,
    refill_requested: Notify,
}

impl LostLogs {
    pub(crate) fn request_refill(&self, server: u64) {
        self.to_refill.lock().insert(server);
        self.refill_requested.notify_one();
    }

    /// Waits for a request, and returns all servers that have made one since the last call.
    pub(crate) async fn take_refill_requests(&self) -> BTreeSet<u64> {
        self.refill_requested.notified().await;
        std::mem::take(&mut *self.to_refill.lock())
    }
}
