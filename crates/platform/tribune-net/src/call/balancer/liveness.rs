//! Liveness checks for servers of other datacenters, whose connections have no frequent keep-alive pings.
//!
//! ```text
//!  a request hears nothing ─▶ ping ─┬─ a response ────────────────────▶ Responsive
//!                                   ├─ an error ──────────────────────▶ Failed: ejected
//!                                   ├─ other bytes, but no response ──▶ Failed
//!                                   └─ no byte for the silence limit ─▶ Silent: ejected and disconnected
//! ```
//!
//! Each check runs in its own task, which all requests to that server share and which outlives them. If a response is
//! late, the other candidates are checked too, so that an unreachable datacenter is detected in one silence limit.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tribune_core::CallError;

use super::{
    AttemptOutcome, BalancedRequest, HEDGE_AFTER, HEDGE_FACTOR, SendAttempt, TrackedTransport, probe_until_healthy,
};
use crate::call::discovery::{DiscoveredEndpoint, NodeEndpoint};
use crate::call::remote_body::{BodyError, RemoteBody};
use crate::call::silence::{WAN_SILENCE_MAX, wait_for_silence};
use crate::progress::REQUEST_TIME_MAX;

/// Maximum number of servers checked for one request: all servers of a large datacenter, but not those of every relay.
const CHECKED_SERVERS_MAX: usize = 7;
/// Maximum time before a response counts as late, and the time between checks while a request is pending.
const QUIET_MAX: Duration = Duration::from_secs(1);
/// Time between checks of a server that holds a blocking query or an open response. Longer, because idle servers have
/// those too.
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

const SILENT: &str = "the server stopped responding";

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerLiveness {
    Responsive,
    /// The server must get no new request, but those that it has may still complete.
    Failed,
    /// The server's requests are lost.
    Silent,
}

/// The checks in progress. Dropping it aborts them.
pub(super) struct LivenessChecks {
    transport: Arc<TrackedTransport>,
    /// A check has ended when its channel is closed.
    checks: Mutex<HashMap<NodeEndpoint, LivenessCheck>>,
    tasks: Mutex<JoinSet<()>>,
}

struct LivenessCheck {
    started: Instant,
    result: watch::Receiver<ServerLiveness>,
}

impl LivenessChecks {
    pub(super) fn new(transport: Arc<TrackedTransport>) -> Self {
        Self { transport, checks: Mutex::default(), tasks: Mutex::default() }
    }

    /// Returns the rule for a request. `order` holds the usable candidates, best first. The others may recover while a
    /// blocking query is open.
    pub(super) fn rule(
        self: &Arc<Self>,
        order: &[NodeEndpoint],
        candidates: &[DiscoveredEndpoint],
        contact_timeout: Duration,
    ) -> SilenceRule {
        let ejected = candidates.iter().map(|candidate| &candidate.endpoint).filter(|it| !order.contains(it));
        let servers = order.iter().chain(ejected).take(CHECKED_SERVERS_MAX).cloned().collect();
        SilenceRule { checks: Arc::clone(self), servers, limit: contact_timeout.max(WAN_SILENCE_MAX) }
    }

    /// Returns whether the server's response to a ping is late.
    pub(super) fn is_suspect(&self, endpoint: &NodeEndpoint) -> bool {
        self.running_since(endpoint).is_some_and(|started| started.elapsed() >= self.late_after(endpoint))
    }

    /// Returns the time after which a response of this server is late.
    fn late_after(&self, endpoint: &NodeEndpoint) -> Duration {
        let usual = self.transport.health.lock().measured_round_trip(endpoint).unwrap_or_default();
        (usual * HEDGE_FACTOR).clamp(HEDGE_AFTER, QUIET_MAX)
    }

    /// Returns the start of the server's check, if one is in progress.
    fn running_since(&self, endpoint: &NodeEndpoint) -> Option<Instant> {
        self.checks.lock().get(endpoint).filter(|check| check.is_running()).map(|check| check.started)
    }

    /// Starts a check unless one is in progress, and returns the channel of its result.
    fn start(&self, endpoint: &NodeEndpoint, limit: Duration) -> watch::Receiver<ServerLiveness> {
        let mut checks = self.checks.lock();
        if let Some(check) = checks.get(endpoint).filter(|check| check.is_running()) {
            return check.result.clone();
        }
        checks.retain(|_, check| check.is_running());
        let (sender, result) = watch::channel(ServerLiveness::Failed);
        checks.insert(endpoint.clone(), LivenessCheck { started: Instant::now(), result: result.clone() });
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(run_check(Arc::clone(&self.transport), endpoint.clone(), limit, sender));
        result
    }
}

impl LivenessCheck {
    fn is_running(&self) -> bool {
        self.result.has_changed().is_ok()
    }
}

/// Failure detection for one request. Clones are cheap.
#[derive(Clone)]
pub(super) struct SilenceRule {
    checks: Arc<LivenessChecks>,
    /// The servers that the request may go to.
    servers: Arc<[NodeEndpoint]>,
    /// Time without a byte after which a server is silent.
    limit: Duration,
}

impl SilenceRule {
    /// Returns whether the server has not been ejected since the request began.
    pub(super) fn is_usable(&self, endpoint: &NodeEndpoint) -> bool {
        !self.checks.transport.health.lock().is_probed(endpoint)
    }

    /// Checks one server.
    pub(super) async fn check(&self, endpoint: &NodeEndpoint) -> ServerLiveness {
        wait_for_result(self.checks.start(endpoint, self.limit)).await
    }

    /// Checks a server, and starts checking the others if its response is late.
    async fn check_with_others(&self, endpoint: &NodeEndpoint) -> ServerLiveness {
        let result = self.checks.start(endpoint, self.limit);
        if let Ok(liveness) = timeout(self.checks.late_after(endpoint), wait_for_result(result.clone())).await {
            return liveness;
        }
        self.start_all_checks();
        wait_for_result(result).await
    }

    /// Returns the first server that responds to a ping. The best one gets a head start.
    pub(super) async fn first_responsive(&self) -> Option<&NodeEndpoint> {
        let best = self.servers.first()?;
        if timeout(self.checks.late_after(best), self.check(best)).await == Ok(ServerLiveness::Responsive) {
            return Some(best);
        }
        let usable = self.servers.iter().filter(|server| self.is_usable(server));
        let mut checks: FuturesUnordered<_> = usable.map(|server| self.if_responsive(server)).collect();
        loop {
            if let Some(server) = checks.next().await? {
                return Some(server);
            }
        }
    }

    /// Returns whether blocking queries must leave a server: it is silent, or only another server has a leader.
    pub(super) async fn should_leave(&self, endpoint: &NodeEndpoint) -> bool {
        let is_leaderless = |server: &NodeEndpoint| self.checks.transport.health.lock().is_leaderless(server);
        match self.check_with_others(endpoint).await {
            ServerLiveness::Silent => return true,
            ServerLiveness::Responsive if !is_leaderless(endpoint) => return false,
            ServerLiveness::Responsive | ServerLiveness::Failed => {}
        }
        let others = self.servers.iter().filter(|server| *server != endpoint && self.is_usable(server));
        let mut checks: FuturesUnordered<_> = others.map(|server| self.if_responsive(server)).collect();
        while let Some(responsive) = checks.next().await {
            if responsive.is_some_and(|server| !is_leaderless(server)) {
                return true;
            }
        }
        false
    }

    /// Runs an attempt until it completes or its server falls silent, which also ends the response body.
    pub(super) async fn guard(
        &self,
        to: NodeEndpoint,
        request: &BalancedRequest,
        attempt: SendAttempt<'_>,
    ) -> AttemptOutcome {
        let sent = Instant::now();
        let result = tokio::select! {
            biased;
            (_, _, result) = attempt => result,
            () = self.wait_until_lost(&to, sent, request.kind.blocks()) => Err(CallError::Unknown(SILENT.to_owned())),
        };
        let result = result.map(|response| response.map(|body| self.guard_body(&to, body)));
        (to, sent, result)
    }

    async fn if_responsive<'a>(&self, endpoint: &'a NodeEndpoint) -> Option<&'a NodeEndpoint> {
        (self.check(endpoint).await == ServerLiveness::Responsive).then_some(endpoint)
    }

    fn start_all_checks(&self) {
        for server in self.servers.iter().filter(|server| self.is_usable(server)) {
            self.checks.start(server, self.limit);
        }
    }

    /// Completes when the server of a request that was sent at `sent` is silent. A blocking query is covered only until
    /// the first sign of life, and then by the server's wait monitor.
    async fn wait_until_lost(&self, endpoint: &NodeEndpoint, sent: Instant, blocks: bool) {
        if self.checks.running_since(endpoint).is_none() {
            sleep(self.checks.late_after(endpoint)).await;
        }
        if self.checks.transport.transport.last_received(endpoint).is_none_or(|last_contact| last_contact <= sent) {
            // Only a blocking query is expected to be quiet.
            if !blocks && sent.elapsed() >= HEDGE_AFTER {
                self.start_all_checks();
            }
            if self.check_with_others(endpoint).await == ServerLiveness::Silent {
                return;
            }
        }

        if blocks { std::future::pending().await } else { self.wait_until_silent(endpoint, QUIET_MAX).await }
    }

    /// Checks the server whenever it has been quiet for `interval`, and completes when it is silent.
    async fn wait_until_silent(&self, endpoint: &NodeEndpoint, interval: Duration) {
        loop {
            wait_for_silence(&*self.checks.transport.transport, endpoint, Instant::now(), interval).await;
            if self.check_with_others(endpoint).await == ServerLiveness::Silent {
                return;
            }
        }
    }

    fn guard_body(&self, endpoint: &NodeEndpoint, frames: RemoteBody) -> RemoteBody {
        let rule = self.clone();
        let endpoint = endpoint.clone();
        let silence = async move { rule.wait_until_silent(&endpoint, IDLE_CHECK_INTERVAL).await };
        SilenceGuardedBody { frames, silence: Box::pin(silence.fuse()) }.boxed_unsync()
    }
}

/// A response body that fails when its server falls silent.
struct SilenceGuardedBody {
    frames: RemoteBody,
    silence: BoxFuture<'static, ()>,
}

impl Body for SilenceGuardedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, BodyError>>> {
        match Pin::new(&mut self.frames).poll_frame(cx) {
            Poll::Pending => self.silence.as_mut().poll(cx).map(|()| Some(Err(BodyError::new(SILENT)))),
            ready => ready,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.frames.size_hint()
    }
}

async fn wait_for_result(mut result: watch::Receiver<ServerLiveness>) -> ServerLiveness {
    // A check that was aborted leaves the initial value.
    let _aborted = result.changed().await;
    *result.borrow()
}

/// Checks a server and reports the result. If that ejects the server, probes it until it recovers.
async fn run_check(
    transport: Arc<TrackedTransport>,
    endpoint: NodeEndpoint,
    limit: Duration,
    result: watch::Sender<ServerLiveness>,
) {
    let (liveness, error) = ping_until_silent(&transport, &endpoint, limit).await;
    let must_probe = error.is_some_and(|error| transport.note_failure(&endpoint, &error, None));
    result.send_replace(liveness);
    drop(result);
    if must_probe {
        probe_until_healthy(transport, endpoint).await;
    }
}

/// Pings a server, and disconnects from it if no byte arrives for `limit`. Also returns the reason to eject it, if any.
pub(super) async fn ping_until_silent(
    transport: &TrackedTransport,
    endpoint: &NodeEndpoint,
    limit: Duration,
) -> (ServerLiveness, Option<CallError>) {
    let started = Instant::now();
    let until = started + REQUEST_TIME_MAX;
    let ping = async {
        match transport.ping(endpoint, until).await {
            // A quiet connection may have broken long ago, which says nothing about the server.
            Err(CallError::Unknown(_)) if Instant::now() < until => transport.ping(endpoint, until).await,
            pinged => pinged,
        }
    };

    tokio::select! {
        biased;
        pinged = ping => match pinged {
            Ok(()) => (ServerLiveness::Responsive, None),
            Err(error) => (ServerLiveness::Failed, (Instant::now() < until).then_some(error)),
        },
        () = wait_for_silence(&*transport.transport, endpoint, started, limit) => {
            transport.transport.disconnect(endpoint);
            (ServerLiveness::Silent, Some(CallError::Unknown(SILENT.to_owned())))
        }
    }
}
