//! Moves blocking queries away from a server that has lost its leader or stopped responding.
//!
//! Such a server misses changes. One task per server pings it while it holds queries. They move to a server that has a
//! leader, or from a silent server to any that responds, which may have a provisional catalog. Between datacenters,
//! they always leave a silent server, because no keep-alive ping would end them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::liveness::{IDLE_CHECK_INTERVAL, SilenceRule};
use super::{RoutedRequest, TrackedTransport};
use crate::call::discovery::NodeEndpoint;

/// Time between two pings within a datacenter.
const MONITOR_INTERVAL: Duration = Duration::from_secs(2);

/// The servers that hold blocking queries. Dropping it aborts their monitor tasks.
#[derive(Default)]
pub(super) struct WaitMonitors {
    servers: Arc<MonitoredServers>,
    tasks: Mutex<JoinSet<()>>,
}

type MonitoredServers = Mutex<HashMap<NodeEndpoint, MonitoredServer>>;

struct MonitoredServer {
    /// Each query holds a receiver. Dropping the sender moves them.
    waits: watch::Sender<()>,
    /// The servers that its latest query could have gone to instead.
    alternatives: Vec<NodeEndpoint>,
    /// The silence rule of its latest query.
    silence: Option<SilenceRule>,
}

impl WaitMonitors {
    /// Completes when a blocking query at `endpoint` should move to another of the candidates.
    pub(super) async fn wait_for_move(
        &self,
        transport: &Arc<TrackedTransport>,
        endpoint: &NodeEndpoint,
        routed: &RoutedRequest<'_>,
    ) {
        let others = routed.candidates.iter().map(|candidate| &candidate.endpoint).filter(|other| *other != endpoint);
        let mut moved = {
            let mut servers = self.servers.lock();
            let server = servers.entry(endpoint.clone()).or_insert_with(|| {
                let mut tasks = self.tasks.lock();
                while tasks.try_join_next().is_some() {}
                tasks.spawn(monitor_server(transport.clone(), self.servers.clone(), endpoint.clone()));
                MonitoredServer { waits: watch::Sender::new(()), alternatives: Vec::new(), silence: None }
            });
            server.alternatives = others.cloned().collect();
            server.silence.clone_from(&routed.silence);
            server.waits.subscribe()
        };
        // Nothing is ever sent.
        let _closed = moved.changed().await;
    }
}

/// Pings a server until it holds no more queries or they have moved.
async fn monitor_server(transport: Arc<TrackedTransport>, servers: Arc<MonitoredServers>, endpoint: NodeEndpoint) {
    let interval = if transport.is_wan { IDLE_CHECK_INTERVAL } else { MONITOR_INTERVAL };
    loop {
        tokio::time::sleep(interval).await;
        let latest = servers.lock().get(&endpoint).map(|server| (server.alternatives.clone(), server.silence.clone()));
        let should_move = match latest.unwrap_or_default() {
            (alternatives, None) => should_move(&transport, &endpoint, &alternatives).await,
            (_, Some(rule)) => rule.should_leave(&endpoint).await,
        };

        if should_move {
            // A silent server is ranked last too, so that the queries do not return to it.
            transport.health.lock().note_leader(&endpoint, false, Instant::now());
            tracing::info!(%endpoint, "moving blocking queries to another server");
        }

        let mut servers = servers.lock();
        if should_move || servers.get(&endpoint).is_none_or(|server| server.waits.is_closed()) {
            servers.remove(&endpoint);
            return;
        }
    }
}

async fn should_move(transport: &TrackedTransport, endpoint: &NodeEndpoint, alternatives: &[NodeEndpoint]) -> bool {
    if alternatives.is_empty() {
        return false;
    }
    let own = ping(transport, endpoint).await;
    if own == PingResult::Silent {
        transport.affinity.lock().note_failure(endpoint);
    }
    if own == PingResult::HasLeader {
        return false;
    }
    let pings: FuturesUnordered<_> = alternatives.iter().map(|other| ping(transport, other)).collect();
    let has_better = pings.any(|other| std::future::ready(other > own)).await;
    if !has_better {
        transport.affinity.lock().note_outage();
    }
    has_better
}

/// The result of a ping, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PingResult {
    Silent,
    Leaderless,
    HasLeader,
}

async fn ping(transport: &TrackedTransport, endpoint: &NodeEndpoint) -> PingResult {
    match transport.ping(endpoint, transport.ping_deadline(endpoint)).await {
        Err(_) => PingResult::Silent,
        Ok(()) if transport.health.lock().is_leaderless(endpoint) => PingResult::Leaderless,
        Ok(()) => PingResult::HasLeader,
    }
}
