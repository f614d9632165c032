//! Tracks a connection's in-flight requests, sent or served, and its idle time, so that only idle connections are
//! closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

/// The number of in-flight requests on a connection, and the time at which it became idle.
#[derive(Debug)]
pub(crate) struct RequestCounter {
    created_at: Instant,
    in_flight: AtomicUsize,
    idle_since_ms: AtomicU64,
    request_ended: tokio::sync::Notify,
}

impl RequestCounter {
    pub(crate) fn new() -> Self {
        Self {
            created_at: Instant::now(),
            in_flight: AtomicUsize::new(0),
            idle_since_ms: AtomicU64::new(0),
            request_ended: tokio::sync::Notify::new(),
        }
    }

    pub(crate) fn start_request(self: &Arc<Self>) -> CountedRequest {
        self.in_flight.fetch_add(1, Relaxed);
        CountedRequest(Arc::clone(self))
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.load(Relaxed) > 0
    }

    pub(crate) fn idle_since(&self) -> Instant {
        self.created_at + Duration::from_millis(self.idle_since_ms.load(Relaxed))
    }

    /// Resolves when the connection has been idle for `timeout`.
    pub(crate) async fn wait_until_idle(&self, timeout: Duration) {
        loop {
            let ended = self.request_ended.notified();
            if self.is_busy() {
                ended.await;
                continue;
            }
            let due = self.idle_since() + timeout;
            if due <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(due).await;
        }
    }
}

/// A guard for one request whose response is not yet complete.
#[derive(Debug)]
pub(crate) struct CountedRequest(Arc<RequestCounter>);

impl Drop for CountedRequest {
    fn drop(&mut self) {
        let now = u64::try_from(self.0.created_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.0.idle_since_ms.store(now, Relaxed);
        // Only the last request makes the connection idle, so the others need not wake its task.
        if self.0.in_flight.fetch_sub(1, Relaxed) == 1 {
            self.0.request_ended.notify_one();
        }
    }
}
