//! A one-shot event that wakes its waiters in FIFO order, which a watch channel does not guarantee.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// Ends once.
#[derive(Debug, Default)]
pub(crate) struct KillSwitch {
    is_over: AtomicBool,
    notify: Notify,
}

impl KillSwitch {
    pub(crate) fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.notify.notify_waiters();
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Waits for the end.
    pub(crate) async fn over(&self) {
        loop {
            let mut reported = std::pin::pin!(self.notify.notified());
            reported.as_mut().enable();
            if self.is_over() {
                return;
            }
            reported.await;
        }
    }
}
