//! Assembly of a running node, and its startup and shutdown order.
//!
//! ```text
//!   data directory ─▶ sockets ─▶ LAN pool ─▶ replica, cache │ uplink ─▶ local agent ─▶ ports, DNS, HTTP   (start)
//!   leadership ─▶ HTTP, DNS ─▶ writes in flight ─▶ local agent ─▶ RPC, links, replica ─▶ LAN pool         (stop)
//! ```
//!
//! A server holds a replica of the catalog and may be a gateway to other datacenters. A client agent has an uplink to
//! its servers instead. The two are otherwise the same. `daemon/services.rs` lists what runs on each.

mod components;
mod ports;
mod services;
mod shared;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tribune_http::AgentOperations;
use tribune_local::SyncPause;

use crate::api::routers::DatacenterRoutes;
use crate::config::ConfigSources;
use crate::config::settings::{LeaveSettings, Settings};
use crate::listeners::sockets::BoundSockets;
use crate::listeners::unix_socket::UnixSocketFile;
use crate::live_settings::{ReloadHandle, ReloadRequests};
use crate::logging::LogHandle;
use crate::role::RunningRole;
use crate::supervisor::{StopPhase, Supervisor};

use components::{ComponentTasks, Components};
use ports::{ClientPorts, start_node_ports};
use services::ServiceList;
use shared::SharedParts;

/// How long shutdown waits before logging that it is waiting.
const SILENT_WAIT: Duration = Duration::from_secs(1);

/// How long clients have to receive their responses after the last write. Blocking queries and streams that are still
/// open then are disconnected.
const RESPONSE_GRACE: Duration = Duration::from_millis(400);

/// The longest time that leaving the datacenter adds to a shutdown: the sum of the timeouts of its steps.
pub const LEAVE_TIME_MAX: Duration = crate::server::SUCCESSOR_WAIT
    .saturating_add(crate::protocols::nacos::LEAVE_DELAY)
    .saturating_add(crate::identity::hosts::host_name::RELEASE_TIMEOUT)
    .saturating_add(crate::federation::description::ANNOUNCE_TIMEOUT)
    .saturating_add(crate::listeners::request_drain::DRAIN_TIMEOUT)
    .saturating_add(crate::server::LEAVE_TIMEOUT);

/// The reason a node stops on its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DaemonExit {
    /// A leave was requested through the API.
    Leave,
    /// A component failed.
    Failure(String),
}

/// A running node. Dropping it aborts all tasks; [`Daemon::stop`] shuts it down gracefully.
pub struct Daemon {
    /// First, so that the services are aborted before the data directory is unlocked.
    supervisor: Supervisor,
    pub(crate) node: Components,
    shared: SharedParts,
    tasks: ComponentTasks,
    disconnect_clients: CancellationToken,
    /// Bound HTTP addresses.
    pub http_addresses: Vec<SocketAddr>,
    /// Bound HTTPS addresses.
    pub https_addresses: Vec<SocketAddr>,
    /// Bound DNS addresses.
    pub dns_addresses: Vec<SocketAddr>,
    /// Bound DNS over TLS addresses.
    pub dns_tls_addresses: Vec<SocketAddr>,
    /// Bound DNS over HTTPS addresses.
    pub dns_https_addresses: Vec<SocketAddr>,
    /// Removed when the daemon has stopped.
    _socket_files: Vec<UnixSocketFile>,
}

impl Daemon {
    /// Starts a node, which is serving when this returns. On error, everything that was opened is closed. `sources`
    /// enables later reloads.
    ///
    /// Client requests run on `request_runtime`. Cluster coordination runs on the calling runtime, so that request load
    /// cannot starve it.
    pub fn start(
        settings: Settings,
        log: LogHandle,
        sources: Option<ConfigSources>,
        request_runtime: Handle,
    ) -> BoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(async move {
            let supervisor = Supervisor::new(request_runtime.clone());
            let (node, tasks, mut bound) = Components::open(settings, request_runtime).await?;
            let (reloads, reload_requests) = ReloadHandle::new();
            let shared = SharedParts::new(&node, &bound, log, reloads, supervisor.stop_signal(StopPhase::Serving))?;
            let served = node.served.clone();
            let mut daemon = Self {
                supervisor,
                node,
                shared,
                tasks,
                disconnect_clients: CancellationToken::new(),
                http_addresses: served.http,
                https_addresses: served.https,
                dns_addresses: served.dns,
                dns_tls_addresses: bound.dns_tls.iter().filter_map(|it| it.local_addr().ok()).collect(),
                dns_https_addresses: bound.dns_https.iter().filter_map(|it| it.local_addr().ok()).collect(),
                _socket_files: std::mem::take(&mut bound.socket_files),
            };
            daemon.start_services(bound, sources, reload_requests)?;
            Ok(daemon)
        })
    }

    fn start_services(
        &mut self,
        mut bound: BoundSockets,
        sources: Option<ConfigSources>,
        reload_requests: ReloadRequests,
    ) -> anyhow::Result<()> {
        let Self { supervisor, node, shared, disconnect_clients, .. } = self;
        let settings = node.settings.load_full();
        let agent_api: Arc<dyn AgentOperations> = Arc::new(shared.agent_api(node));
        let mut server_api = None;
        let datacenter = match node.role.clone() {
            RunningRole::Server(server, federation) => {
                let api = server_api.insert(Arc::new(shared.server_api(node, &server))).clone();
                DatacenterRoutes::Served { server: Box::new(server), federation, api }
            }
            RunningRole::Client(uplink) => DatacenterRoutes::Forwarded(uplink),
        };
        // The routers must be there before a port is served.
        let routers = shared.routers(node, agent_api.clone(), datacenter);
        routers.install(&settings);

        ClientPorts::new(node, shared, disconnect_clients.clone()).start(supervisor, &mut bound)?;
        if let Some(api) = &server_api {
            start_node_ports(supervisor, node, shared, api, bound.rpc, bound.wan)?;
        }
        let services = ServiceList { node, shared, settings: &settings, agent_api, server_api };
        services.start(supervisor);
        services.start_reloading(supervisor, sources, routers, reload_requests);
        Ok(())
    }

    /// Returns the names of the services that were started, in that order.
    pub fn service_names(&self) -> &[&'static str] {
        self.supervisor.started()
    }

    /// The node's UUID.
    pub fn node_id(&self) -> &str {
        &self.node.record.id
    }

    /// Returns whether signals make the node leave, as of the last reload.
    pub fn leave_settings(&self) -> LeaveSettings {
        self.node.settings.load().leaving
    }

    /// Reloads the configuration. Returns the changes that were not applied, each with the remedy or the reason.
    pub fn reload(&self) -> BoxFuture<'_, anyhow::Result<BTreeMap<String, String>>> {
        Box::pin(self.shared.reloads.reload())
    }

    /// Waits until a leave is requested or a component fails.
    pub async fn wait_for_exit(&mut self) -> DaemonExit {
        let reason = tokio::select! {
            () = self.shared.shutdown.leave_requested.cancelled() => return DaemonExit::Leave,
            reason = self.supervisor.next_failure() => reason,
            Some(reason) = self.tasks.local_agent.wait_for_failure() => reason,
        };
        // If Raft has stopped, the services that have ended with it are only the symptom.
        let consensus_failure = self.node.role.replica().and_then(|replica| replica.cluster().stopped);
        DaemonExit::Failure(consensus_failure.unwrap_or(reason))
    }

    /// Shuts the node down gracefully, first leaving the datacenter if `leaves` is set. Writes in flight complete, and
    /// blocking queries are ended. Returns whether the node has left.
    pub fn stop(mut self, leaves: bool) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            self.node.frontend.readiness.begin_shutdown();
            self.supervisor.stop_joining().await;
            let left = if leaves {
                self.leave_datacenter().await.inspect_err(|reason| warn!(%reason, "failed to leave the datacenter"))
            } else {
                Err("it was already stopping".to_owned())
            };
            let has_left = left.is_ok();
            if let RunningRole::Server(server, _) = &self.node.role {
                server.replica.transfer_before_shutdown().await;
            }

            // Checks stop before the listeners, which they may probe.
            self.tasks.local_agent.stop_checks().await;
            self.supervisor.stop_signal(StopPhase::Serving).cancel();
            self.shared.log.end_monitors();
            self.shared.shutdown.streams_ended.cancel();
            self.shared.events.received_events.close();
            self.node.frontend.drain.run().await;
            if has_left {
                self.tasks.local_agent.stop_after_leave().await;
            } else {
                self.tasks.local_agent.stop().await;
            }

            // The leader's tasks and the ports between nodes stop only now, together with the replica.
            self.supervisor.stop_signal(StopPhase::Leading).cancel();
            self.node.role.shutdown().await;
            self.shared.shutdown.has_left.send_replace(Some(left.map(drop)));
            wait_for_services(self.supervisor, &self.disconnect_clients).await;
            self.tasks.gossip.stop().await;
            self.node.callers.clone().close().await;
            drop(self.tasks.data_dir);
            info!("agent shutdown complete");
            has_left
        })
    }

    /// Leaves the federation, while this node can still serve it, and then the datacenter. A server stops serving
    /// before it is out of the Raft configuration, because most requests would then only block.
    ///
    /// The caller must keep the returned pause until the agent has stopped. The leader removes the node when it sees the
    /// departure, and a later sync would register it again, for good.
    async fn leave_datacenter(&self) -> Result<SyncPause, String> {
        if let RunningRole::Server(server, _) = &self.node.role {
            server.prepare_leave().await?;
        }
        if let Some(nacos) = &self.shared.nacos {
            nacos.hand_over().await;
        }
        self.shared.host_name.release_own_name(&self.node.authorities).await;
        let lan = &self.node.lan_pool;
        match &self.node.role {
            RunningRole::Server(server, federation) => {
                if let Some(federation) = federation {
                    federation.leave().await;
                }
                self.supervisor.stop_signal(StopPhase::Serving).cancel();
                self.node.frontend.drain.run().await;
                let sync_pause = self.node.local_agent.pause_sync();
                // Leave gossip concurrently, because the leader re-adds servers that are members and not leaving.
                tokio::join!(server.leave_consensus(), lan.leave()).0?;
                let own_id = self.node.record.id.as_str();
                let has_successor =
                    server.replica.cluster().servers.iter().any(|peer| peer.voter && peer.server.id != own_id);
                if has_successor
                    && let Some(data_dir) = &self.tasks.data_dir
                    && let Err(error) = data_dir.record_departure()
                {
                    warn!(%error, "failed to record the leave; `tribune reset` will need -force");
                }
                Ok(sync_pause)
            }
            RunningRole::Client(_) => {
                let sync_pause = self.node.local_agent.pause_sync();
                lan.leave().await;
                Ok(sync_pause)
            }
        }
    }
}

/// Waits for the listeners to drain in-flight requests, and logs if that takes long.
async fn wait_for_services(mut supervisor: Supervisor, disconnect_clients: &CancellationToken) {
    let mut all_ended = std::pin::pin!(supervisor.join_all());
    if timeout(RESPONSE_GRACE, &mut all_ended).await.is_ok() {
        return;
    }
    disconnect_clients.cancel();
    if timeout(SILENT_WAIT, &mut all_ended).await.is_err() {
        info!("waiting a few seconds for in-flight requests to finish");
        all_ended.await;
    }
}
