//! Moves blocking queries away from a server that has lost its leader or stopped responding.
//!
//! Such a server learns of no more changes, so its blocking queries stay silent. One task per server pings it while it
//! holds queries. They move only when another server has a leader, so they stay where they are if none has.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::TrackedTransport;
use crate::call::discovery::{DiscoveredEndpoint, NodeEndpoint};

/// Time between two pings.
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
}

impl WaitMonitors {
    /// Completes when a blocking query at `endpoint` should move to another of the candidates.
    pub(super) async fn wait_for_move(
        &self,
        transport: &Arc<TrackedTransport>,
        endpoint: &NodeEndpoint,
        candidates: &[DiscoveredEndpoint],
    ) {
        let others = candidates.iter().map(|candidate| &candidate.endpoint).filter(|other| *other != endpoint);
        let mut moved = {
            let mut servers = self.servers.lock();
            let server = servers.entry(endpoint.clone()).or_insert_with(|| {
                let mut tasks = self.tasks.lock();
                while tasks.try_join_next().is_some() {}
                tasks.spawn(monitor_server(transport.clone(), self.servers.clone(), endpoint.clone()));
                MonitoredServer { waits: watch::Sender::new(()), alternatives: Vec::new() }
            });
            server.alternatives = others.cloned().collect();
            server.waits.subscribe()
        };
        // Nothing is ever sent.
        let _closed = moved.changed().await;
    }
}

/// Pings a server until it holds no more queries or they have moved.
async fn monitor_server(transport: Arc<TrackedTransport>, servers: Arc<MonitoredServers>, endpoint: NodeEndpoint) {
    loop {
        tokio::time::sleep(MONITOR_INTERVAL).await;
        let alternatives = servers.lock().get(&endpoint).map(|server| server.alternatives.clone());
        let should_move = should_move(&transport, &endpoint, &alternatives.unwrap_or_default()).await;
        if should_move {
            // A silent server is ranked last too, so that the queries do not return to it.
            transport.health.lock().note_leader(&endpoint, false, Instant::now());
            tracing::info!(%endpoint, "moving blocking queries to a server that has a leader");
        }
        let mut servers = servers.lock();
        if should_move || servers.get(&endpoint).is_none_or(|server| server.waits.is_closed()) {
            servers.remove(&endpoint);
            return;
        }
    }
}

async fn should_move(transport: &TrackedTransport, endpoint: &NodeEndpoint, alternatives: &[NodeEndpoint]) -> bool {
    if alternatives.is_empty() || has_leader(transport, endpoint).await {
        return false;
    }
    let pings: FuturesUnordered<_> = alternatives.iter().map(|other| has_leader(transport, other)).collect();
    pings.any(std::future::ready).await
}

async fn has_leader(transport: &TrackedTransport, endpoint: &NodeEndpoint) -> bool {
    let pinged = transport.ping(endpoint, transport.ping_deadline(endpoint)).await;
    pinged.is_ok() && !transport.health.lock().is_leaderless(endpoint)
}
