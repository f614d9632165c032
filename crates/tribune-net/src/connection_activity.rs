//! Activity of one connection: when a request header began to arrive, whether a request is in flight, since when it
//! is idle. The HTTP library's own header timer cannot tell a client that sends its header byte by byte
//! from one that keeps an idle connection, so both are watched from here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::request_counter::{CountedRequest, RequestCounter};

/// Marks the absence of a time.
const NEVER: u64 = u64::MAX;

/// A connection that had requests counts as idle after this time: until then its client may be about to ask again.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// Shared by the byte stream, the service and the timeouts of one connection. Times are milliseconds since
/// `born`.
#[derive(Debug)]
pub(crate) struct ConnectionActivity {
    created_at: Instant,
    requests: Arc<RequestCounter>,
    header_since: AtomicU64,
    has_served: AtomicBool,
    is_http2: AtomicBool,
    is_protected: AtomicBool,
    is_flushed: AtomicBool,
    was_busy_at_flush: AtomicBool,
    close_request: Notify,
}

/// Why a connection is closed by the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionTimeout {
    /// The header of a request did not arrive in time.
    SlowHeader,
    /// There was no request for a long time.
    Idle,
}

impl ConnectionActivity {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            created_at: Instant::now(),
            requests: Arc::new(RequestCounter::new()),
            header_since: AtomicU64::new(NEVER),
            has_served: AtomicBool::new(false),
            is_http2: AtomicBool::new(false),
            is_protected: AtomicBool::new(false),
            is_flushed: AtomicBool::new(false),
            was_busy_at_flush: AtomicBool::new(false),
            close_request: Notify::new(),
        })
    }

    /// Whether the connection could be closed without harm: it never had a request, or not for a while.
    pub(crate) fn is_idle(&self) -> bool {
        let is_quiet = !self.has_served.load(Relaxed) || self.requests.idle_since().elapsed() >= IDLE_AFTER;
        !self.requests.is_busy() && is_quiet
    }

    /// Protects the connection from eviction.
    pub(crate) fn protect_from_eviction(&self) {
        self.is_protected.store(true, Relaxed);
    }

    /// Whether the connection is never evicted.
    pub(crate) fn is_protected(&self) -> bool {
        self.is_protected.load(Relaxed)
    }

    /// Evicts the connection: another client needs its permit.
    pub(crate) fn request_close(&self) {
        self.close_request.notify_one();
    }

    /// Resolves when the connection is to be closed.
    pub(crate) async fn wait_for_close(&self) {
        self.close_request.notified().await;
    }

    /// Resolves when a timeout of the connection has expired.
    pub(crate) async fn wait_for_timeout(&self, header_timeout: Duration, idle_timeout: Duration) -> ConnectionTimeout {
        loop {
            let (due, lapse) = self.next_timeout(header_timeout, idle_timeout);
            if due <= Instant::now() {
                return lapse;
            }
            // An idle connection may at any time begin a header that it does not finish.
            tokio::time::sleep_until(due.min(Instant::now() + header_timeout)).await;
        }
    }

    /// When to look again, and what it means if nothing has happened by then.
    fn next_timeout(&self, header_timeout: Duration, idle_timeout: Duration) -> (Instant, ConnectionTimeout) {
        if self.requests.is_busy() {
            return (Instant::now() + header_timeout, ConnectionTimeout::Idle);
        }
        match self.header_since.load(Relaxed) {
            NEVER if self.has_served.load(Relaxed) || self.is_http2.load(Relaxed) => {
                (self.requests.idle_since() + idle_timeout, ConnectionTimeout::Idle)
            }
            NEVER => (self.created_at + header_timeout, ConnectionTimeout::SlowHeader),
            since => (self.created_at + Duration::from_millis(since) + header_timeout, ConnectionTimeout::SlowHeader),
        }
    }

    /// Notes that the client speaks HTTP/2, where bytes need not be the beginning of a header.
    pub(crate) fn note_http2(&self) {
        self.is_http2.store(true, Relaxed);
        self.header_since.store(NEVER, Relaxed);
    }

    /// Notes that bytes have arrived.
    pub(crate) fn note_read(&self) {
        let waiting = !self.requests.is_busy() && self.header_since.load(Relaxed) == NEVER;
        if waiting && !self.is_http2.load(Relaxed) {
            let now = u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(NEVER - 1);
            self.header_since.store(now, Relaxed);
        }
    }

    /// Notes that a whole header has arrived; the request counts as in flight until the guard is dropped.
    pub(crate) fn start_request(&self) -> CountedRequest {
        let request = self.requests.start_request();
        self.has_served.store(true, Relaxed);
        self.header_since.store(NEVER, Relaxed);
        self.is_flushed.store(false, Relaxed);
        request
    }

    /// Notes that the HTTP library has something to send.
    pub(crate) fn note_write(&self) {
        self.is_flushed.store(false, Relaxed);
    }

    /// Notes that it has sent all that it had.
    pub(crate) fn note_flush(&self) {
        self.is_flushed.store(true, Relaxed);
        self.was_busy_at_flush.store(self.requests.is_busy(), Relaxed);
    }

    /// Whether the library has flushed since it last wrote and since the last request began.
    pub(crate) fn is_flushed(&self) -> bool {
        self.is_flushed.load(Relaxed)
    }

    /// Whether it has done so after the end of the last answer, which it may hold for a while without writing.
    pub(crate) fn has_sent_all_answers(&self) -> bool {
        self.is_flushed() && !self.was_busy_at_flush.load(Relaxed)
    }
}
