//! Activity tracking for one connection: when a request header began to arrive, whether a request is in flight, and how
//! long it has been idle. hyper's header timer cannot distinguish a client that trickles its header from an idle
//! connection, so both timeouts are implemented here. It also counts the running writes, which prevent an eviction.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::connection_limiter::TURN;
use crate::limits::UNCERTIFIED_REQUESTS_MAX;
use crate::request_counter::{CountedRequest, RequestCounter};

/// Sentinel for an unset time.
const NEVER: u64 = u64::MAX;

/// Sentinel for the number of running writes of a connection that has been evicted.
const EVICTED: usize = usize::MAX;

/// Time after its last request before a connection counts as idle. Until then the client may be about to reuse it.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// State shared by a connection's byte stream, service and timeouts. Times are milliseconds since `created_at`.
#[derive(Debug)]
pub(crate) struct ConnectionActivity {
    created_at: Instant,
    requests: Arc<RequestCounter>,
    header_since: AtomicU64,
    started_requests: AtomicU64,
    allowance_used: Notify,
    open_streams: AtomicUsize,
    open_refusals: AtomicUsize,
    is_http2: AtomicBool,
    is_protected: AtomicBool,
    is_flushed: AtomicBool,
    was_busy_at_flush: AtomicBool,
    running_writes: AtomicUsize,
    /// When the response to a write became ready, unless it has been sent.
    write_response_since: AtomicU64,
    close_request: Notify,
}

/// A guard for an HTTP/2 stream, from its request until the last frame of its response has been written.
pub(crate) struct OpenStream {
    activity: Arc<ConnectionActivity>,
    is_refused: bool,
}

/// The timeout that closed a connection.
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
            started_requests: AtomicU64::new(0),
            allowance_used: Notify::new(),
            open_streams: AtomicUsize::new(0),
            open_refusals: AtomicUsize::new(0),
            is_http2: AtomicBool::new(false),
            is_protected: AtomicBool::new(false),
            is_flushed: AtomicBool::new(false),
            was_busy_at_flush: AtomicBool::new(false),
            running_writes: AtomicUsize::new(0),
            write_response_since: AtomicU64::new(NEVER),
            close_request: Notify::new(),
        })
    }

    /// Returns whether the connection is safe to close: it has had no request recently, or none at all.
    pub(crate) fn is_idle(&self) -> bool {
        let is_quiet = !self.has_served() || self.requests.idle_since().elapsed() >= IDLE_AFTER;
        !self.requests.is_busy() && is_quiet
    }

    fn has_served(&self) -> bool {
        self.started_requests.load(Relaxed) > 0
    }

    /// Returns the time since the connection was accepted.
    pub(crate) fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    fn age_ms(&self) -> u64 {
        u64::try_from(self.age().as_millis()).unwrap_or(NEVER - 1)
    }

    /// Resolves when the connection has had as many requests as a caller without a certificate gets.
    pub(crate) async fn wait_until_allowance_used(&self) {
        self.allowance_used.notified().await;
    }

    /// Counts an HTTP/2 stream until the guard is dropped.
    pub(crate) fn open_stream(self: &Arc<Self>) -> OpenStream {
        self.open_streams.fetch_add(1, Relaxed);
        OpenStream { activity: Arc::clone(self), is_refused: false }
    }

    pub(crate) fn open_streams(&self) -> usize {
        self.open_streams.load(Relaxed)
    }

    /// Protects the connection from eviction.
    pub(crate) fn protect_from_eviction(&self) {
        self.is_protected.store(true, Relaxed);
    }

    /// Whether the connection is never evicted.
    pub(crate) fn is_protected(&self) -> bool {
        self.is_protected.load(Relaxed)
    }

    /// Counts a write as running. Returns `false` if the connection has been evicted.
    pub(crate) fn begin_write(&self) -> bool {
        // `EVICTED` cannot be incremented.
        self.running_writes.try_update(SeqCst, SeqCst, |count| count.checked_add(1)).is_ok()
    }

    /// Stops counting a write that waits for its body.
    pub(crate) fn pause_write(&self) {
        self.running_writes.fetch_sub(1, SeqCst);
    }

    /// Stops counting a write whose response is ready.
    pub(crate) fn finish_write(&self) {
        self.write_response_since.store(self.age_ms(), SeqCst);
        self.running_writes.fetch_sub(1, SeqCst);
    }

    /// Returns whether an eviction would end a write or lose its response. A client that does not read has one turn.
    pub(crate) fn is_writing(&self) -> bool {
        if !matches!(self.running_writes.load(SeqCst), 0 | EVICTED) {
            return true;
        }
        let since = self.write_response_since.load(SeqCst);
        since != NEVER && self.age() < Duration::from_millis(since) + TURN
    }

    /// Evicts the connection, because another client needs its permit. Returns `false` if it is writing.
    pub(crate) fn try_evict(&self) -> bool {
        if self.is_writing() {
            return false;
        }
        // A write may have begun just now.
        if self.running_writes.compare_exchange(0, EVICTED, SeqCst, SeqCst).is_err_and(|count| count != EVICTED) {
            return false;
        }
        self.close_request.notify_one();
        true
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
            // An idle connection can start an incomplete header at any time, so check periodically.
            tokio::time::sleep_until(due.min(Instant::now() + header_timeout)).await;
        }
    }

    /// Returns the next deadline and the timeout that applies if nothing happens by then.
    fn next_timeout(&self, header_timeout: Duration, idle_timeout: Duration) -> (Instant, ConnectionTimeout) {
        if self.requests.is_busy() {
            return (Instant::now() + header_timeout, ConnectionTimeout::Idle);
        }
        match self.header_since.load(Relaxed) {
            NEVER if self.has_served() || self.is_http2.load(Relaxed) => {
                (self.requests.idle_since() + idle_timeout, ConnectionTimeout::Idle)
            }
            NEVER => (self.created_at + header_timeout, ConnectionTimeout::SlowHeader),
            since => (self.created_at + Duration::from_millis(since) + header_timeout, ConnectionTimeout::SlowHeader),
        }
    }

    /// Records that the client uses HTTP/2, where incoming bytes need not start a header.
    pub(crate) fn note_http2(&self) {
        self.is_http2.store(true, Relaxed);
        self.header_since.store(NEVER, Relaxed);
    }

    /// Records that bytes have arrived.
    pub(crate) fn note_read(&self) {
        let waiting = !self.requests.is_busy() && self.header_since.load(Relaxed) == NEVER;
        if waiting && !self.is_http2.load(Relaxed) {
            self.header_since.store(self.age_ms(), Relaxed);
        }
    }

    /// Records a complete request header. The request is in flight until the guard is dropped.
    pub(crate) fn start_request(&self) -> CountedRequest {
        let request = self.requests.start_request();
        if self.started_requests.fetch_add(1, Relaxed) + 1 == UNCERTIFIED_REQUESTS_MAX {
            self.allowance_used.notify_one();
        }
        self.header_since.store(NEVER, Relaxed);
        self.is_flushed.store(false, Relaxed);
        request
    }

    /// Records that hyper has data to send.
    pub(crate) fn note_write(&self) {
        self.is_flushed.store(false, Relaxed);
    }

    /// Records that hyper has flushed its buffer.
    pub(crate) fn note_flush(&self) {
        self.is_flushed.store(true, Relaxed);
        self.write_response_since.store(NEVER, Relaxed);
        self.was_busy_at_flush.store(self.requests.is_busy(), Relaxed);
    }

    /// Returns whether hyper has flushed since its last write and since the last request began.
    pub(crate) fn is_flushed(&self) -> bool {
        self.is_flushed.load(Relaxed)
    }

    /// Returns whether hyper has flushed since the last response ended. It may buffer a response for a while without
    /// writing.
    pub(crate) fn has_sent_all_responses(&self) -> bool {
        self.is_flushed() && !self.was_busy_at_flush.load(Relaxed)
    }
}

impl OpenStream {
    /// Counts the stream as refused. Returns the number of the connection's earlier refusals that are still unsent.
    pub(crate) fn mark_refused(&mut self) -> usize {
        self.is_refused = true;
        self.activity.open_refusals.fetch_add(1, Relaxed)
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.activity.open_streams.fetch_sub(1, Relaxed);
        if self.is_refused {
            self.activity.open_refusals.fetch_sub(1, Relaxed);
        }
    }
}
