//! Fixed limits for strangers: the addresses that have shown no valid token, on a port that serves nothing without one.
//!
//! ```text
//!   connection ─▶ known address, or open port? ── yes ─▶ the ordinary budgets
//!                   │ no                                    ▲ a request has a valid token
//!                 waits, unread, for a turn ─▶ each request takes a turn too
//! ```
//!
//! The ordinary budgets rest on estimates of what a request holds. These limits count connections, requests and
//! received bytes instead, so they also hold for a cost that nobody has foreseen. They come on top of the budgets.
//!
//! Many programs can share an address, on one host or behind a proxy. So when an address has too many requests, the
//! oldest one is ended, a watch if possible, and logins and probes still get through. A [write](ClientWrite) that runs
//! is never ended. Further writes wait for it, and reads do not count it.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::IntoResponse;
use futures::future::{BoxFuture, OptionFuture, maybe_done};
use futures::task::AtomicWaker;
use http::header::RETRY_AFTER;
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use hyper::body::{Body as _, Incoming};
use moka::sync::Cache;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::client_network;
use tribune_core::fair_share::{ShareHolder, ShareId, ShareTable};

use crate::client_write::ClientWrite;
use crate::connection_activity::ConnectionActivity;
use crate::connection_limiter::TURN;
use crate::connection_service::uri_bytes;
use crate::refusal_log::report_excess;

/// Maximum number of connections that are read from, for all strangers together.
const CONNECTIONS_MAX: usize = 512;
/// Maximum number of open requests of all strangers together, including those whose token is being checked.
const REQUESTS_MAX: usize = 1024;
/// Maximum number of requests that are served for one address at a time: enough for a browser, probes and logins.
const ADDRESS_REQUESTS_MAX: usize = 32;
/// Maximum size of a request's URL. Caches keep names after the request has ended.
const URL_BYTES_MAX: usize = 8 << 10;
/// Maximum memory of its URL and headers, with room for the cookies and JWTs that authenticating proxies add.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a request body: several times the largest login.
pub(crate) const STRANGER_BODY_BYTES_MAX: usize = 64 << 10;
/// The same for a body that may have the token inside: a value of the default maximum size, with escapes.
pub(crate) const LARGE_BODY_BYTES_MAX: usize = 1 << 20;
/// Maximum number of such bodies, for all strangers together.
const LARGE_BODIES_MAX: usize = 4;
/// The bytes that are read from an HTTP/2 connection, which buffers whatever it reads. After half of them, the client
/// is asked to reconnect.
const RECEIVED_BYTES_MAX: usize = 128 << 10;
/// Maximum number of known addresses. Only a valid token adds one.
const KNOWN_ADDRESSES_MAX: u64 = 65_536;
/// Time after which an address has to show a token again. Its open connections stay as they are.
const KNOWN_TIME_MAX: Duration = Duration::from_secs(3600);
/// Time for which an idle connection is safe from the others of its own address, whose client may be about to use it.
const OWN_TURN: Duration = Duration::from_secs(5);
/// Maximum number of an address's own connections to search for an idle one.
const SEARCHED_CONNECTIONS_MAX: usize = 2 * ADDRESS_REQUESTS_MAX;
/// The first pause of a connection that waits for its turn. It doubles up to [`TURN`].
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Maximum time for which a write waits for those of its address that came first. It outlasts an election.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause between its attempts.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

const TOO_MANY_REQUESTS: &str = "too many concurrent requests without a valid ACL token: send a token, or allow the \
                                 anonymous token to read";

const HEAD_TOO_LARGE: &str =
    "Permission denied: a URL of more than 8 kB, or headers of more than 64 kB, need a valid token";

/// Tells a port who its strangers are.
pub trait TokenCheck: Send + Sync {
    /// Returns whether callers without a token are known to be allowed to read. Must not block.
    fn is_open(&self) -> bool;

    /// Resolves the token of a request from `client`.
    fn check(self: Arc<Self>, client: IpAddr, uri: &Uri, headers: &HeaderMap) -> BoxFuture<'static, TokenStatus>;

    /// Returns whether a request only waits for a change, so that its client loses nothing by repeating it.
    fn is_watch(&self, method: &Method, uri: &Uri) -> bool;
}

/// The result of a [`TokenCheck`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenStatus {
    /// The request has a valid token, which lifts the limits for its address on all ports.
    Valid,
    /// The port allows reads without a token, which lifts the limits for this connection.
    NotNeeded,
    /// The request has no token, an unknown one, or one that cannot be resolved now.
    Missing,
}

/// A response extension for a stream of which a connection can have only one. It does not count as an open request.
#[derive(Debug, Clone, Copy)]
pub struct SoleStream;

/// The limits for the strangers on all ports of an agent. Clones share them.
#[derive(Clone)]
pub struct StrangerLimiter {
    known: Cache<IpAddr, ()>,
    connections: Arc<TurnTable>,
    requests: Arc<TurnTable>,
    /// The requests that have been passed to their handler.
    served: Arc<TurnTable<ServedRequest>>,
    large_bodies: Arc<TurnTable>,
}

/// A connection that began as a stranger's.
pub(crate) struct StrangerConnection {
    limiter: StrangerLimiter,
    tokens: Arc<dyn TokenCheck>,
    address: IpAddr,
    standing: Arc<ConnectionStanding>,
    turn: StrangerTurn,
    received_bytes: AtomicUsize,
    bytes_used: Notify,
}

/// The turns of a request, released on drop.
pub(crate) struct StrangerRequest {
    turn: StrangerTurn,
    is_watch: bool,
    write: Option<ClientWrite>,
    served: OnceLock<StrangerTurn<ServedRequest>>,
}

/// The place of a connection or request in its table, released on drop.
pub(crate) struct StrangerTurn<T = ()> {
    table: Arc<TurnTable<T>>,
    id: ShareId,
}

/// Connections or requests, with the time at which each got its turn.
struct TurnTable<T = ()> {
    /// For all addresses together, except in the table of served requests.
    capacity: usize,
    turns: Mutex<ShareTable<TurnEntry<T>>>,
}

struct TurnEntry<T> {
    standing: Arc<ConnectionStanding>,
    since: Instant,
    details: T,
}

struct ServedRequest {
    is_watch: bool,
    write: Option<ClientWrite>,
    /// Whether the check has found no valid token. Until then, the request may be about to lift the limits.
    is_checked: bool,
    /// Makes the request respond at once. It is closed when the response has begun.
    end: oneshot::Sender<()>,
}

struct ConnectionStanding {
    activity: Arc<ConnectionActivity>,
    is_limited: AtomicBool,
    /// The reader that has used up its bytes.
    paused_reader: AtomicWaker,
}

impl Default for StrangerLimiter {
    fn default() -> Self {
        Self {
            known: Cache::builder().max_capacity(KNOWN_ADDRESSES_MAX).time_to_idle(KNOWN_TIME_MAX).build(),
            connections: TurnTable::new(CONNECTIONS_MAX),
            requests: TurnTable::new(REQUESTS_MAX),
            served: TurnTable::new(ADDRESS_REQUESTS_MAX),
            large_bodies: TurnTable::new(LARGE_BODIES_MAX),
        }
    }
}

impl StrangerLimiter {
    /// Lifts the limits for an address that has shown a valid token, also on its open connections.
    pub fn recognize(&self, address: IpAddr) {
        if self.known.get(&client_network(address)).is_none() {
            debug!(%address, "lifting the limits for strangers because the address has shown a valid token");
            self.known.insert(client_network(address), ());
            self.connections.release_address(address);
            self.requests.release_address(address);
            self.served.release_address(address);
        }
    }

    /// Returns whether an address has shown a valid token within the last hour.
    pub fn is_known(&self, address: IpAddr) -> bool {
        self.known.contains_key(&client_network(address))
    }

    /// Returns whether a new connection from `address` must [wait for its turn](Self::wait_for_turn).
    pub(crate) fn applies_to(&self, address: IpAddr, tokens: &dyn TokenCheck) -> bool {
        !self.is_known(address) && !tokens.is_open()
    }

    /// Waits until a connection may be read from. Returns `None` if the limits have stopped applying to it meanwhile,
    /// as for a client that opens thousands of connections before its first request has been checked.
    pub(crate) async fn wait_for_turn(
        &self,
        address: IpAddr,
        tokens: &Arc<dyn TokenCheck>,
        activity: &Arc<ConnectionActivity>,
    ) -> Option<Arc<StrangerConnection>> {
        let standing = Arc::new(ConnectionStanding {
            activity: Arc::clone(activity),
            is_limited: AtomicBool::new(true),
            paused_reader: AtomicWaker::new(),
        });
        let mut pause = PAUSE_MIN;
        while self.applies_to(address, &**tokens) {
            if let Some(turn) = self.connections.take_turn(address, &standing) {
                return Some(Arc::new(StrangerConnection {
                    limiter: self.clone(),
                    tokens: Arc::clone(tokens),
                    address,
                    standing,
                    turn,
                    received_bytes: AtomicUsize::new(0),
                    bytes_used: Notify::new(),
                }));
            }
            sleep(pause).await;
            pause = TURN.min(2 * pause);
        }
        None
    }
}

impl StrangerConnection {
    /// Returns whether the limits still apply.
    pub(crate) fn is_limited(&self) -> bool {
        self.standing.is_limited.load(Relaxed)
    }

    pub(crate) fn speaks_http2(&self) -> bool {
        self.received_bytes.load(Relaxed) > 0
    }

    /// Counts bytes that have arrived over HTTP/2.
    pub(crate) fn note_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes, Relaxed);
    }

    /// Stops counting bytes of a large body, which have left the connection's buffers.
    pub(crate) fn note_consumed(&self, bytes: usize) {
        if self.speaks_http2() {
            self.received_bytes.fetch_sub(bytes, Relaxed);
            self.standing.paused_reader.wake();
        }
    }

    /// Returns a turn for a body of up to [`LARGE_BODY_BYTES_MAX`], if there is one.
    pub(crate) fn take_large_body_turn(&self) -> Option<StrangerTurn> {
        self.limiter.large_bodies.take_turn(self.address, &self.standing)
    }

    fn is_paused(&self) -> bool {
        self.is_limited() && self.received_bytes.load(Relaxed) >= RECEIVED_BYTES_MAX
    }

    /// Resolves when more may be read over HTTP/2. A client with a token thus only waits for that to be checked.
    pub(crate) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.standing.paused_reader.register(cx.waker());
        if self.is_paused() {
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Resolves when the client should move to a new connection.
    pub(crate) async fn wait_until_bytes_used(&self) {
        self.bytes_used.notified().await;
    }

    /// Resolves when nothing more is read, and no request is left whose token could change that. A proxy would otherwise
    /// go on waiting for the responses to its other clients.
    pub(crate) async fn wait_until_stuck(&self) {
        while !self.is_paused() || !self.standing.activity.is_idle() {
            sleep(TURN).await;
        }
    }

    /// Passes a request whose URL and headers take `head_bytes` to `handle`, or responds with 429. Also returns the
    /// request's turn, which must be held until the response has been sent.
    pub(crate) fn serve(
        self: Arc<Self>,
        request: Request<Incoming>,
        head_bytes: usize,
        handle: impl FnOnce(Request<Incoming>) -> BoxFuture<'static, Response<Body>>,
    ) -> (BoxFuture<'static, Response<Body>>, Option<Arc<StrangerRequest>>) {
        // Counted before the request gets a task, because tasks can pile up faster than they run.
        let Some(turn) = self.limiter.requests.take_turn(self.address, &self.standing) else {
            return (Box::pin(std::future::ready(self.refuse())), None);
        };
        let is_watch = self.tokens.is_watch(request.method(), request.uri());
        let write = request.extensions().get::<ClientWrite>().cloned();
        let turns = Arc::new(StrangerRequest { turn, is_watch, write, served: OnceLock::new() });
        let has_small_body = request.body().size_hint().upper().is_some_and(|it| it <= STRANGER_BODY_BYTES_MAX as u64);
        let has_small_head = head_bytes <= HEAD_BYTES_MAX && uri_bytes(request.uri()) <= URL_BYTES_MAX;
        let status = Arc::clone(&self.tokens).check(self.address, request.uri(), request.headers());
        let reply = handle(request);
        let own = Arc::clone(&turns);
        let response = async move {
            let mut checked = pin!(maybe_done(async { self.note_status(status.await, &own) }));
            let mut ended = None;
            // The check may wait for a server, which a probe or a read from a cache must not. A watch can, and so ends
            // no other if it turns out to have a token.
            if has_small_body && has_small_head {
                ended = self.start_serving(&own, !is_watch);
            }
            if ended.is_none() {
                checked.as_mut().await;
            }
            if ended.is_none() && self.is_limited() {
                if !has_small_head {
                    return (StatusCode::FORBIDDEN, HEAD_TOO_LARGE).into_response();
                }
                ended = self.wait_until_served(&own).await;
                if ended.is_none() && self.is_limited() {
                    own.turn.release();
                    return self.refuse();
                }
            }

            let response = tokio::select! {
                biased;
                never = async { checked.await; own.mark_checked(); std::future::pending().await } => never,
                response = reply => response,
                Some(Ok(())) = OptionFuture::from(ended) => too_many_requests(),
            };
            self.ask_to_reconnect_in_time();
            response
        };
        (Box::pin(response), Some(turns))
    }

    fn note_status(&self, status: TokenStatus, request: &StrangerRequest) {
        if status == TokenStatus::Valid {
            self.limiter.recognize(self.address);
        }
        // The address may have become known just before this connection got its turn.
        if status != TokenStatus::Missing || self.limiter.is_known(self.address) {
            self.standing.lift_limits();
            self.turn.release();
            request.turn.release();
            if let Some(served) = request.served.get() {
                served.release();
            }
        }
    }

    /// Starts serving a request, if necessary in place of another. Only a write waits for room.
    async fn wait_until_served(&self, request: &StrangerRequest) -> Option<oneshot::Receiver<()>> {
        let until = Instant::now() + WRITE_WAIT_MAX;
        loop {
            let ended = self.start_serving(request, true);
            if ended.is_some() || request.write.is_none() || Instant::now() >= until {
                return ended;
            }
            Box::pin(sleep(WRITE_PAUSE)).await;
            if !self.is_limited() {
                return None;
            }
        }
    }

    /// Counts a request as served, if its address has room or `may_end_other` makes some. Returns the signal that ends it.
    fn start_serving(&self, request: &StrangerRequest, may_end_other: bool) -> Option<oneshot::Receiver<()>> {
        let table = &self.limiter.served;
        let holder = ShareHolder::anonymous(self.address);
        let mut turns = table.turns.lock();
        let is_write = request.write.is_some();
        let running_writes = turns.entries_of(holder).filter(|(_, other)| other.is_running_write()).count();
        if is_write && running_writes >= table.capacity {
            return None;
        }
        // A probe must not wait for the logins of its address.
        let counted = turns.held_by(holder) - if is_write { 0 } else { running_writes };
        if counted >= table.capacity {
            if !may_end_other {
                return None;
            }
            // Later requests have greater IDs.
            let (_, id) =
                turns.entries_of(holder).filter_map(|(id, other)| Some((other.cost_of_ending(is_write)?, id))).min()?;
            if !turns.get_mut(id)?.prepare_end() {
                return None;
            }
            // This fails if the response has begun, and then its connection is being closed.
            let _is_notified = turns.remove(id)?.details.end.send(()).is_ok();
            report_refusal(self.address, "ended a request without a valid token to serve a newer one");
        }
        let (end, ended) = oneshot::channel();
        let details =
            ServedRequest { is_watch: request.is_watch, write: request.write.clone(), is_checked: false, end };
        let entry = TurnEntry { standing: Arc::clone(&self.standing), since: Instant::now(), details };
        let id = turns.insert(holder, 1, entry);
        request.served.get_or_init(|| StrangerTurn { table: Arc::clone(table), id });
        Some(ended)
    }

    /// Lets a client that never sends a token, such as a probe, move to a new connection before this one is paused.
    fn ask_to_reconnect_in_time(&self) {
        if self.is_limited() && self.received_bytes.load(Relaxed) >= RECEIVED_BYTES_MAX / 2 {
            self.bytes_used.notify_one();
        }
    }

    fn refuse(&self) -> Response<Body> {
        report_refusal(self.address, "rejected a request, because too many without a valid token are open");
        self.ask_to_reconnect_in_time();
        too_many_requests()
    }
}

impl StrangerRequest {
    fn mark_checked(&self) {
        let Some(served) = self.served.get() else { return };
        let mut turns = served.table.turns.lock();
        if let Some(entry) = turns.get_mut(served.id) {
            entry.details.is_checked = true;
        }
    }
}

/// What a client loses if its request is ended, from least to most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum EndingCost {
    Watch,
    /// A stream, or a response that the client does not read.
    Response,
    /// For example a login whose body is still arriving, which a program that repeats its watches at once would otherwise never let finish.
    Work,
}

impl TurnEntry<ServedRequest> {
    fn is_running_write(&self) -> bool {
        self.details.write.as_ref().is_some_and(ClientWrite::is_running)
    }

    /// Returns `None` if the request must not be ended now.
    fn cost_of_ending(&self, is_for_write: bool) -> Option<EndingCost> {
        let is_recent = self.since.elapsed() < TURN;
        if self.details.end.is_closed() {
            // A recent response is probably just being written.
            return (!is_recent && !self.standing.activity.is_writing()).then_some(EndingCost::Response);
        }
        if !self.details.is_checked || self.is_running_write() {
            return None;
        }
        if self.details.is_watch {
            return Some(EndingCost::Watch);
        }
        // A write can wait, and so leaves the others the time to complete.
        (!is_recent || !is_for_write).then_some(EndingCost::Work)
    }

    /// Makes sure that the request has no further effect. Returns `false` if a write has begun meanwhile.
    fn prepare_end(&self) -> bool {
        if self.details.end.is_closed() {
            // A response that has begun cannot be replaced.
            return self.standing.activity.try_evict();
        }
        self.details.write.as_ref().is_none_or(ClientWrite::cancel)
    }
}

impl TurnTable {
    /// Adds an entry, unless the table is full and none can be evicted. The connection of an evicted one is closed.
    fn take_turn(self: &Arc<Self>, address: IpAddr, standing: &Arc<ConnectionStanding>) -> Option<StrangerTurn> {
        let holder = ShareHolder::anonymous(address);
        let mut turns = self.turns.lock();
        if turns.total() >= self.capacity {
            let (largest, held) = turns.holders().next()?;
            let is_larger = held > turns.held_by(holder) + 1;
            let is_evictable = |other: &TurnEntry<()>| {
                if largest == holder {
                    // A burst of one client must not end its own requests while their token is being checked.
                    other.since.elapsed() >= OWN_TURN && other.standing.activity.is_idle()
                } else {
                    is_larger || other.since.elapsed() >= TURN
                }
            };
            let (id, _) = turns
                .entries_of(largest)
                .take(SEARCHED_CONNECTIONS_MAX)
                .find(|(_, it)| is_evictable(it) && it.standing.activity.try_evict())?;
            turns.remove(id);
            report_refusal(largest.network(), "closed a connection without a valid token to admit another");
        }
        let id =
            turns.insert(holder, 1, TurnEntry { standing: Arc::clone(standing), since: Instant::now(), details: () });
        Some(StrangerTurn { table: Arc::clone(self), id })
    }
}

impl<T> TurnTable<T> {
    fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, turns: Mutex::default() })
    }

    /// Removes the entries of an address, and lifts the limits of their connections.
    fn release_address(&self, address: IpAddr) {
        let mut turns = self.turns.lock();
        let ids: Vec<ShareId> = turns.entries_of(ShareHolder::anonymous(address)).map(|(id, _)| id).collect();
        for entry in ids.into_iter().filter_map(|id| turns.remove(id)) {
            entry.standing.lift_limits();
        }
    }
}

impl ConnectionStanding {
    fn lift_limits(&self) {
        self.is_limited.store(false, Relaxed);
        self.paused_reader.wake();
    }
}

impl<T> StrangerTurn<T> {
    fn release(&self) {
        self.table.turns.lock().remove(self.id);
    }
}

impl<T> Drop for StrangerTurn<T> {
    fn drop(&mut self) {
        self.release();
    }
}

fn report_refusal(address: IpAddr, action: &'static str) {
    metrics::counter!("tribune.http.strangers_refused").increment(1);
    report_excess(address, None, action);
}

fn too_many_requests() -> Response<Body> {
    (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, "1")], TOO_MANY_REQUESTS).into_response()
}
