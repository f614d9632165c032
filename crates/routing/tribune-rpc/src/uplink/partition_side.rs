//! Finds the servers on a client agent's side of a partial partition, as when two rooms are cut from each other and
//! both reach a third server. It omits which requests go there.
//!
//! The third server has a leader, and so looks like the better choice. Its catalog, however, has the leader's view, in
//! which the hosts on this side have failed and only the unreachable ones are left.
//!
//! ```text
//!           a follower responds, its leader does not, and a third server has a provisional catalog instead of a leader
//!   none ─────────────────────────────────────────────────────────────────────────────────────────────▶ on its side
//!    ▲                                                                                                      │
//!    ╰──── that catalog has ended, its server fails, or the leader responds and the server stays cut off ───╯
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};
use tribune_core::DatacenterName;
use tribune_net::{
    CONTACT_TIMEOUT, EndpointDiscovery, NodeEndpoint, NodeTransport, has_follower_hint, has_provisional_hint,
    is_leaderless,
};

use crate::forward::request::ping_request;

/// Minimum interval between two rounds of pings.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of rounds in a row without a reason to stay, after which the agent leaves its side. When a partition heals,
/// the server needs that long to find the leader, whose catalog still has the hosts here as failed.
const SURVEYS_TO_LEAVE: usize = 4;

/// The servers that serve an agent's discovery in a partial partition.
pub(super) struct PartitionSide {
    surveyor: Arc<ServerSurveyor>,
    /// Empty unless there is such a partition.
    servers: watch::Sender<Vec<NodeEndpoint>>,
    /// When a request last looked for a partition. It holds the lock meanwhile, so that others share the result.
    surveyed_at: tokio::sync::Mutex<Option<Instant>>,
    /// When the agent last took a side, and the task that makes it leave.
    entered: Mutex<Option<(Instant, AbortOnDropHandle<()>)>>,
}

/// Pings all servers. It bypasses the balancer, whose choices must not change unless there is a partition.
struct ServerSurveyor {
    own: DatacenterName,
    transport: Arc<dyn NodeTransport>,
    discovery: Arc<dyn EndpointDiscovery>,
}

/// What a server says about itself in response to a ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServerStanding {
    Leader,
    Follower,
    /// It has a leader again, and keeps its provisional catalog until the log has caught up.
    Returning,
    /// It has a provisional catalog and no leader.
    CutOff,
    /// It is silent, or has neither.
    Unusable,
}

impl PartitionSide {
    pub(super) fn new(
        own: DatacenterName,
        transport: Arc<dyn NodeTransport>,
        discovery: Arc<dyn EndpointDiscovery>,
    ) -> Self {
        Self {
            surveyor: Arc::new(ServerSurveyor { own, transport, discovery }),
            servers: watch::Sender::default(),
            surveyed_at: tokio::sync::Mutex::default(),
            entered: Mutex::default(),
        }
    }

    /// Returns whether the agent is known to be in a partial partition.
    pub(super) fn is_taken(&self) -> bool {
        !self.servers.borrow().is_empty()
    }

    /// Returns the servers on this side and their changes.
    pub(super) fn watch(&self) -> watch::Receiver<Vec<NodeEndpoint>> {
        self.servers.subscribe()
    }

    /// Returns whether the agent has taken a side since this time.
    pub(super) fn was_entered_since(&self, time: Instant) -> bool {
        self.entered.lock().as_ref().is_some_and(|(entered, _)| *entered >= time)
    }

    /// Returns whether there is a partial partition. Sends nothing unless a server announces a provisional catalog,
    /// and waits for no other server once the leader has responded.
    pub(super) async fn detect(&self) -> bool {
        if !self.surveyor.discovery.has_provisional_catalog() {
            return false;
        }
        let mut surveyed_at = self.surveyed_at.lock().await;
        if !self.is_taken() && surveyed_at.is_none_or(|at| at.elapsed() >= SURVEY_INTERVAL) {
            let servers = cut_off_servers(&Box::pin(self.surveyor.survey_until_leader()).await);
            *surveyed_at = Some(Instant::now());
            if !servers.is_empty() {
                self.enter(servers);
            }
        }
        self.is_taken()
    }

    /// Returns to all servers, because those on this side have failed.
    pub(super) fn leave(&self) {
        leave_side(&self.servers);
    }

    fn enter(&self, servers: Vec<NodeEndpoint>) {
        warn!(
            server = servers.first().map(ToString::to_string),
            "the leader is unreachable from here: discovery uses the provisional catalog of a server on this side"
        );
        self.servers.send_replace(servers);
        let task = tokio::spawn(follow_side(self.surveyor.clone(), self.servers.clone()));
        *self.entered.lock() = Some((Instant::now(), AbortOnDropHandle::new(task)));
    }
}

impl ServerSurveyor {
    /// Returns the standing of the servers that have responded before the leader, and of that.
    async fn survey_until_leader(&self) -> Vec<(NodeEndpoint, ServerStanding)> {
        let servers = self.discovery.gateways(&self.own);
        let mut pings: FuturesUnordered<_> = servers.into_iter().map(|server| self.ping(server.endpoint)).collect();
        let mut survey = Vec::new();
        while let Some((server, standing)) = pings.next().await {
            survey.push((server, standing));
            if standing == ServerStanding::Leader {
                break;
            }
        }
        survey
    }

    async fn ping(&self, server: NodeEndpoint) -> (NodeEndpoint, ServerStanding) {
        let deadline = Instant::now() + CONTACT_TIMEOUT;
        let sent = timeout_at(deadline, self.transport.send(&server, ping_request(&self.own), deadline)).await;
        let response = match sent {
            Ok(Ok(response)) if response.status().is_success() => response,
            _ => return (server, ServerStanding::Unusable),
        };
        let standing = match (is_leaderless(&response), has_provisional_hint(&response)) {
            (true, true) => ServerStanding::CutOff,
            (true, false) => ServerStanding::Unusable,
            (false, _) if !has_follower_hint(&response) => ServerStanding::Leader,
            (false, true) => ServerStanding::Returning,
            (false, false) => ServerStanding::Follower,
        };
        (server, standing)
    }
}

/// Returns the servers that are cut off together with this agent, if another one follows a leader beyond the cut.
fn cut_off_servers(survey: &[(NodeEndpoint, ServerStanding)]) -> Vec<NodeEndpoint> {
    let has_any = |wanted| survey.iter().any(|(_, standing)| *standing == wanted);
    let has_follower = has_any(ServerStanding::Follower) || has_any(ServerStanding::Returning);
    if has_any(ServerStanding::Leader) || !has_follower {
        return Vec::new();
    }
    let cut_off = survey.iter().filter(|(_, standing)| *standing == ServerStanding::CutOff);
    cut_off.map(|(server, _)| server.clone()).collect()
}

/// Runs for as long as the agent has a reason to stay on its side.
async fn follow_side(surveyor: Arc<ServerSurveyor>, side: watch::Sender<Vec<NodeEndpoint>>) {
    let mut surveys_without_reason = 0;
    while surveys_without_reason < SURVEYS_TO_LEAVE {
        sleep(SURVEY_INTERVAL).await;
        let own = side.borrow().clone();
        let pings: FuturesUnordered<_> = own.iter().map(|server| surveyor.ping(server.clone())).collect();
        let standings: Vec<ServerStanding> = pings.map(|(_, standing)| standing).collect().await;
        if standings.contains(&ServerStanding::Returning) {
            surveys_without_reason = 0;
        } else if !standings.contains(&ServerStanding::CutOff) {
            break;
        } else if cut_off_servers(&surveyor.survey_until_leader().await).is_empty() {
            surveys_without_reason += 1;
        } else {
            surveys_without_reason = 0;
        }
    }
    leave_side(&side);
}

fn leave_side(side: &watch::Sender<Vec<NodeEndpoint>>) {
    if side.send_if_modified(|servers| !std::mem::take(servers).is_empty()) {
        info!("discovery uses all servers again");
    }
}
