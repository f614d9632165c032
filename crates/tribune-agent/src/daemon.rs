//! Assembly of a running node, and its startup and shutdown order.
//!
//! ```text
//!   data directory ─▶ sockets ─▶ LAN pool ─▶ replica, cache │ uplink ─▶ local agent ─▶ ports, DNS, HTTP   (start)
//!   leadership ─▶ HTTP, DNS ─▶ writes in flight ─▶ local agent ─▶ RPC, links, replica ─▶ LAN pool         (stop)
//! ```
//!
//! A server holds a replica of the catalog and may be a gateway to other datacenters. A client agent has an uplink to
//! its servers instead. The two are otherwise the same.

mod background;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tribune_api::clients::DNS_PROGRAM;
use tribune_api::query_parameters::is_likely_blocking;
use tribune_dns::{DnsServer, DnsSockets, DnsSources, LiveDnsConfig};
use tribune_gossip::GossipTasks;
use tribune_http::UserEvents as _;
use tribune_local::SyncPause;
use tribune_net::{Acceptor, ConnectionLimiter, HostKey, Listener};
use tribune_rpc_server::RpcService;

use crate::acl::agent_tokens::AgentTokenStore;
use crate::acl::token_authority::TokenAuthorities;
use crate::config::settings::{AgentTokenPurpose, LeaveSettings, Settings};
use crate::data_dir::DataDir;
use crate::data_dir::development::{claim_for_development, end_development};
use crate::gossip::start_lan_pool;
use crate::identity::security::NodeSecurity;
use crate::leader::{AclDuties, AclDutiesConfig, ReplicaAdmissionWriter};
use crate::listeners::connection_limits::{CLIENT_SIXTEENTHS, share_open_files};
use crate::listeners::encrypted_dns::{serve_dns_over_https, serve_dns_over_tls};
use crate::listeners::http_frontend::HttpFrontend;
use crate::listeners::listener_context::NodeListenerContext;
use crate::listeners::sockets::{BoundSockets, bind_all};
use crate::listeners::unix_socket::UnixSocketFile;
use crate::logging::LogHandle;
use crate::node::{NacosFrontend, RunningNode, RunningParts, RunningRole, TakeoverParts, serve_metrics, serve_xds};
use crate::server::RpcPortServices;
use crate::start_context::StartContext;
use crate::task_set::TaskSet;
use crate::watch::ConfiguredWatches;
use crate::{config, membership};

/// How long shutdown waits before logging that it is waiting.
const SILENT_WAIT: Duration = Duration::from_secs(1);

/// How long clients have to receive their responses after the last write. Blocking queries and streams that are still
/// open then are disconnected.
const RESPONSE_GRACE: Duration = Duration::from_millis(400);

/// The longest time that leaving the datacenter adds to a shutdown: the sum of the timeouts of its steps.
pub const LEAVE_TIME_MAX: Duration = crate::server::SUCCESSOR_WAIT
    .saturating_add(crate::node::nacos::LEAVE_DELAY)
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
    pub(crate) node: Arc<RunningNode>,
    running_agent: tribune_local::LocalAgentTasks,
    lan_tasks: GossipTasks,
    tasks: TaskSet,
    stop_serving: CancellationToken,
    stop_leading: CancellationToken,
    disconnect_clients: CancellationToken,
    join_tasks: JoinSet<Result<(), String>>,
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
    data_dir: Option<DataDir>,
    request_runtime: Handle,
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
        sources: Option<config::ConfigSources>,
        request_runtime: Handle,
    ) -> BoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(async move {
            let is_unenrolled = settings.invitation.is_some() && settings.tls.files.is_none();
            anyhow::ensure!(!is_unenrolled, "an invitation needs a data_dir, and cannot be used with -dev");
            let (data_dir, node_id) = open_data_dir(&settings)?;
            let security = NodeSecurity::load(&settings)?;
            let host_token = security.host_key.as_ref().map(HostKey::token);
            let tokens = Arc::new(AgentTokenStore::with_settings(&settings, host_token)?);
            if let Err(error) = Box::pin(security.catch_up_with_ca(&settings)).await {
                warn!(why = format!("{error:#}"), "failed to update the roots of the datacenter's CA");
            }
            let (mut bound, gossip) = bind_all(&settings, security.wan_tls().is_some(), &request_runtime)?;
            let record = membership::own_node_record(&settings, &node_id);
            let context = StartContext {
                settings: &settings,
                id: &node_id,
                advertised: &bound.advertised,
                data_dir: data_dir.as_ref(),
                probe_credentials: &security.probe_credentials,
                is_rehearsal: security.is_rehearsal(),
                request_runtime: &request_runtime,
            };
            let (lan, lan_tasks) = start_lan_pool(&context, &security, gossip).await?;
            security.set_datacenter_rules(&settings, &lan);
            security.warn_of_open_ports(&settings, lan.is_encrypted());

            let role = RunningRole::start(&context, &lan, &security).await?;
            let authorities = Arc::new(TokenAuthorities::new(tokens.clone(), role.authorizer(), &settings));
            let started = context.start_local_agent(&role, &lan, authorities.clone(), record.clone()).await;
            let (local_agent, running_agent) = match started {
                Ok(started) => started,
                Err(error) => {
                    role.shutdown().await;
                    return Err(error);
                }
            };
            let mut parts = RunningParts {
                role,
                lan_pool: lan,
                served: bound.served_addresses(),
                advertised: bound.advertised,
                local_agent,
                log,
                dns_config: initial_dns_config(&settings),
                frontend: HttpFrontend::new(tokens.clone(), authorities.authorizer.clone(), &settings),
                nacos: None,
                takeover: TakeoverParts::default(),
                watches: ConfiguredWatches::new(settings.watches.clone()),
                security,
                authorizer: authorities.authorizer.clone(),
                authorities,
                tokens,
                sources,
                request_runtime: request_runtime.clone(),
            };

            let stop_serving = CancellationToken::new();
            parts.nacos =
                (!bound.nacos.is_empty()).then(|| NacosFrontend::new(record.name.as_str(), &parts, &stop_serving));
            parts.takeover = TakeoverParts::new(&settings, &node_id, &parts)?;
            let served = parts.served.clone();
            let mut daemon = Self {
                node: RunningNode::new(settings, record, parts),
                running_agent,
                lan_tasks,
                tasks: TaskSet::default(),
                stop_serving,
                stop_leading: CancellationToken::new(),
                disconnect_clients: CancellationToken::new(),
                join_tasks: JoinSet::new(),
                http_addresses: served.http,
                https_addresses: served.https,
                dns_addresses: served.dns,
                dns_tls_addresses: bound.dns_tls.iter().filter_map(|it| it.local_addr().ok()).collect(),
                dns_https_addresses: bound.dns_https.iter().filter_map(|it| it.local_addr().ok()).collect(),
                _socket_files: std::mem::take(&mut bound.socket_files),
                data_dir,
                request_runtime,
            };
            daemon.start_tasks(bound)?;
            Ok(daemon)
        })
    }

    /// Starts all long-running tasks.
    fn start_tasks(&mut self, bound: BoundSockets) -> anyhow::Result<()> {
        self.node.update_frontend();
        self.start_listeners(bound)?;
        self.start_background_tasks();
        Ok(())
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
        Box::pin(async move { self.node.reload().await })
    }

    /// Waits until a leave is requested or a component fails.
    pub async fn wait_for_exit(&mut self) -> DaemonExit {
        loop {
            tokio::select! {
                () = self.node.leave_requested.cancelled() => return DaemonExit::Leave,
                Some(ended) = self.tasks.join_next() => return DaemonExit::Failure(match ended {
                    Ok(part) => self.node.consensus_failure().unwrap_or_else(|| format!("{part} exited unexpectedly")),
                    Err(error) => format!("internal task failed: {error}"),
                }),
                Some(joined) = self.join_tasks.join_next() => if let Ok(Err(reason)) = joined {
                    return DaemonExit::Failure(reason);
                },
                Some(reason) = self.running_agent.wait_for_failure() => return DaemonExit::Failure(reason),
            }
        }
    }

    /// Shuts the node down gracefully, first leaving the datacenter if `leaves` is set. Writes in flight complete, and
    /// blocking queries are ended. Returns whether the node has left.
    pub fn stop(mut self, leaves: bool) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            self.node.parts.frontend.readiness.begin_shutdown();
            self.join_tasks.shutdown().await;
            let left = match leaves {
                true => {
                    self.leave_datacenter().await.inspect_err(|reason| warn!(%reason, "failed to leave the datacenter"))
                }
                false => Err("it was already stopping".to_owned()),
            };
            let has_left = left.is_ok();
            if let RunningRole::Server(server, _) = &self.node.parts.role {
                server.replica.transfer_before_shutdown().await;
            }

            // Checks stop before the listeners, which they may probe.
            self.running_agent.stop_checks().await;
            self.stop_serving.cancel();
            self.node.parts.log.end_monitors();
            self.node.stop_metrics_streams.cancel();
            self.node.received_events().close();
            self.node.parts.frontend.drain.run().await;
            match has_left {
                true => self.running_agent.stop_after_leave().await,
                false => self.running_agent.stop().await,
            }

            // The leader's tasks and the ports between nodes stop only now, together with the replica.
            self.stop_leading.cancel();
            self.node.parts.role.shutdown().await;
            self.node.has_left.send_replace(Some(left.map(drop)));
            wait_for_tasks(self.tasks, &self.disconnect_clients).await;
            self.lan_tasks.stop().await;
            drop(self.data_dir);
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
        if let RunningRole::Server(server, _) = &self.node.parts.role {
            server.prepare_leave().await?;
        }
        if let Some(nacos) = &self.node.parts.nacos {
            nacos.hand_over().await;
        }
        self.node.host_name().release_own_name(&self.node.parts.authorities).await;
        let lan = &self.node.parts.lan_pool;
        match &self.node.parts.role {
            RunningRole::Server(server, federation) => {
                if let Some(federation) = federation {
                    federation.leave().await;
                }
                self.stop_serving.cancel();
                self.node.parts.frontend.drain.run().await;
                let sync_pause = self.node.parts.local_agent.pause_sync();
                // Leave gossip concurrently, because the leader re-adds servers that are members and not leaving.
                tokio::join!(server.leave_consensus(), lan.leave()).0?;
                let own_id = self.node.record.id.as_str();
                let has_successor =
                    server.replica.cluster().servers.iter().any(|peer| peer.voter && peer.server.id != own_id);
                if has_successor
                    && let Some(data_dir) = &self.data_dir
                    && let Err(error) = data_dir.record_departure()
                {
                    warn!(%error, "failed to record the leave; `tribune reset` will need -force");
                }
                Ok(sync_pause)
            }
            RunningRole::Client(_) => {
                let sync_pause = self.node.parts.local_agent.pause_sync();
                lan.leave().await;
                Ok(sync_pause)
            }
        }
    }

    fn start_listeners(&mut self, bound: BoundSockets) -> anyhow::Result<()> {
        let settings = self.node.settings.load_full();
        let security = self.node.parts.security.clone();
        let limits = share_open_files(&settings.client_limits, CLIENT_SIXTEENTHS);
        let admission = ConnectionLimiter::new(&limits);
        let disconnect = self.disconnect_clients.clone();
        let frontend = self.node.parts.frontend.clone();
        let base_acceptor = |listener: Listener| {
            Acceptor::new(listener, limits.clone())
                .with_limiter(&admission)
                .with_long_polls(is_likely_blocking)
                .with_request_ids()
                .with_grace_end(disconnect.clone())
        };
        let takeover = &self.node.parts.takeover.participant;
        let api_tokens = frontend.token_check(AgentTokenPurpose::Default, takeover.clone());
        let acceptor = |listener| base_acceptor(listener).with_stranger_limits(&frontend.strangers, api_tokens.clone());
        let dns_tokens = frontend.token_check(AgentTokenPurpose::Dns, takeover.clone());
        let lookup_acceptor =
            |listener| base_acceptor(listener).with_stranger_limits(&frontend.strangers, dns_tokens.clone());
        let plain = bound.http.into_iter().map(|listener| {
            let is_unix = matches!(listener, Listener::Unix(_));
            let frontend = frontend.clone();
            (acceptor(listener), if is_unix { frontend.over_unix_socket() } else { frontend })
        });

        let secured = bound.https.into_iter().map(acceptor);
        let secured = secured.map(|acceptor| security.https_acceptor(acceptor)).collect::<Result<Vec<_>, _>>()?;
        let secured = secured.into_iter().map(|acceptor| (acceptor, frontend.clone().over_tls()));
        // The operator has its own connection limit, so that an overloaded agent can be diagnosed.
        let operator = bound.operator.map(|listener| {
            (base_acceptor(listener).with_limiter(&ConnectionLimiter::new(&limits)), frontend.clone().for_operator())
        });
        for (acceptor, frontend) in plain.chain(secured).chain(operator) {
            let stop = self.stop_serving.clone();
            let serving = async move {
                acceptor.serve(frontend.into_service(), stop.cancelled_owned()).await;
                "the HTTP server"
            };
            self.tasks.spawn_on(serving, &self.request_runtime);
        }

        if let Some(nacos) = self.node.parts.nacos.clone() {
            let tokens = api_tokens.for_nacos();
            let acceptor = |listener| base_acceptor(listener).with_stranger_limits(&frontend.strangers, tokens.clone());
            let (http, grpc) = bound.nacos.into_iter().map(|it| (acceptor(it.http), acceptor(it.grpc))).unzip();
            let stop = self.stop_serving.clone();
            let serving = async move {
                nacos.serve(http, grpc).await;
                stop.cancelled().await;
                "the Nacos server"
            };
            self.tasks.spawn_on(serving, &self.request_runtime);
        }

        let over_tls = bound.xds_tls.into_iter().map(|listener| security.https_acceptor(lookup_acceptor(listener)));
        let xds = bound.xds.into_iter().map(lookup_acceptor).map(Ok).chain(over_tls).collect::<Result<Vec<_>, _>>()?;
        if !xds.is_empty() {
            let serving = serve_xds(self.node.clone(), xds, self.stop_serving.clone());
            self.tasks.spawn_on(serving.map(|()| "the xDS server"), &self.request_runtime);
        }

        if let Some(listener) = bound.metrics {
            let serving = serve_metrics(self.node.clone(), listener, self.stop_serving.clone())?;
            self.tasks.spawn_on(serving.map(|()| "the metrics server"), &self.request_runtime);
        }

        let secured_dns = |listener| security.dns_acceptor(lookup_acceptor(listener));
        let over_tls = bound.dns_tls.into_iter().map(secured_dns).collect::<Result<Vec<_>, _>>()?;
        let over_https = bound.dns_https.into_iter().map(secured_dns).collect::<Result<Vec<_>, _>>()?;
        self.serve_nodes(&settings, &security, bound.rpc, bound.wan)?;
        self.serve_dns(bound.dns, over_tls, over_https)
    }

    /// Serves RPCs from other nodes, if this is a server.
    fn serve_nodes(
        &mut self,
        settings: &Settings,
        security: &NodeSecurity,
        rpc: Option<tokio::net::TcpListener>,
        wan: Option<tokio::net::TcpListener>,
    ) -> anyhow::Result<()> {
        let RunningRole::Server(server, federation) = self.node.parts.role.clone() else { return Ok(()) };
        let wan_transport = federation.as_ref().map(|federation| federation.forwarder.datacenter_transport());
        let authorizer = self.node.parts.authorizer.clone();
        let catalog = Arc::new(server.replica.clone());
        if authorizer.default_policy().is_some() {
            // After `tribune init`, the setup file creates this token, and stores only the hash of its secret.
            let initial_management =
                settings.acl.initial_management.clone().filter(|_| !settings.tls.trust.has_ca_key());
            let own = settings.datacenter.clone();
            let configured_primary = settings.primary_datacenter.clone();
            let kubernetes = settings.acl.kubernetes.clone();
            let config = AclDutiesConfig { own, configured_primary, initial_management, kubernetes };
            let duties = AclDuties::new(server.replica.clone(), config);
            let stop = self.stop_leading.clone();
            self.tasks.spawn(async move {
                duties.run(stop).await;
                "the leader's ACL task"
            });
        }

        let rpc_service = RpcService::new(authorizer, settings.datacenter.clone(), catalog, wan_transport)
            .with_discovery(Arc::new(server.replica.discovery()))
            .with_resolver(self.node.server_resolver())
            .with_client_observer(server.client_observer());
        if let Some(federation) = &federation {
            federation.spawn_tasks(server.local.clone(), &mut self.tasks, &self.stop_leading);
            if rpc_service.has_access_control() && !federation.is_rehearsal {
                let replica = server.replica.clone();
                let tokens = self.node.parts.tokens.clone();
                let token = Arc::new(move || tokens.load().get(AgentTokenPurpose::Replication).cloned());
                let primary = settings.primary_datacenter.clone();
                let on_consul = self.node.parts.takeover.datacenters.clone();
                federation.replicate_acl(
                    replica,
                    primary,
                    token,
                    on_consul,
                    &mut self.tasks,
                    self.stop_leading.clone(),
                );
            }
        }

        let frontend = self.node.parts.frontend.clone();
        let stop = self.stop_leading.clone();
        let nacos = self.node.parts.nacos.as_ref().map(|nacos| nacos.server.clone());
        let context = NodeListenerContext {
            settings,
            frontend,
            rpc_service,
            nacos,
            takeover: self
                .node
                .parts
                .takeover
                .coordinator
                .clone()
                .ok_or_else(|| anyhow::anyhow!("no takeover coordinator"))?,
        };
        let enrollment = Arc::new(self.node.enrollment_service(&server));
        if let Some(listener) = rpc {
            let services = RpcPortServices {
                issuer: self.node.certificate_issuer(),
                enrollment: enrollment.clone(),
                proxy: federation.as_ref().map(|federation| federation.proxy_policy(security)),
            };
            server.serve_rpc(listener, security, context.clone(), services, &mut self.tasks, stop.clone())?;
        }
        if let (Some(listener), Some(federation)) = (wan, federation) {
            let admissions = Arc::new(ReplicaAdmissionWriter(server.replica.clone()));
            federation.serve_datacenters(listener, enrollment, admissions, context, &mut self.tasks, stop)?;
        }

        let record = self.node.record.clone();
        server.spawn_tasks(settings, record, &mut self.tasks, self.stop_leading.clone());
        Ok(())
    }

    fn serve_dns(
        &mut self,
        sockets: Vec<DnsSockets>,
        over_tls: Vec<Acceptor>,
        over_https: Vec<Acceptor>,
    ) -> anyhow::Result<()> {
        let role = &self.node.parts.role;
        let has_whole_catalog = matches!(role, RunningRole::Server(..));
        let sources = DnsSources {
            catalog: role.dns_catalog(),
            has_whole_catalog,
            remote: self.node.resolver(),
            on_service_query: Some(role.lookup_observer(DNS_PROGRAM)),
        };
        let server = DnsServer::new(&sockets, sources, self.node.parts.dns_config.clone())?;
        for acceptor in over_tls {
            let serving = serve_dns_over_tls(acceptor, server.clone(), self.stop_serving.clone());
            self.tasks.spawn_on(serving.map(|()| "the DNS server over TLS"), &self.request_runtime);
        }
        for acceptor in over_https {
            let serving = serve_dns_over_https(acceptor, server.clone(), self.stop_serving.clone());
            self.tasks.spawn_on(serving.map(|()| "the DNS server over HTTPS"), &self.request_runtime);
        }
        if sockets.is_empty() {
            return Ok(());
        }

        let stop = self.stop_serving.clone();
        let serving = async move {
            if let Err(error) = server.serve(sockets, stop).await {
                warn!(%error, "DNS server failed");
            }
            "the DNS server"
        };
        self.tasks.spawn_on(serving, &self.request_runtime);
        Ok(())
    }
}

/// Opens the data directory, if there is one, and returns it with the node's ID.
fn open_data_dir(settings: &Settings) -> anyhow::Result<(Option<DataDir>, String)> {
    let drawn_id = uuid::Uuid::new_v4().to_string();
    let Some(path) = settings.data_dir.as_deref() else {
        return Ok((None, settings.identity.id.clone().unwrap_or(drawn_id)));
    };
    if settings.is_dev {
        claim_for_development(path)?;
    }
    let consul = settings.consul_data_dir.as_deref();
    let data_dir =
        DataDir::open_replacing(consul, path, &settings.datacenter, settings.identity.id.as_deref(), &drawn_id)?;
    if !settings.is_dev {
        end_development(path)?;
    }
    let node_id = data_dir.node_id().to_owned();
    Ok((Some(data_dir), node_id))
}

/// With ACLs enabled, DNS has no access to the catalog until its token is resolved.
fn initial_dns_config(settings: &Settings) -> LiveDnsConfig {
    let config = LiveDnsConfig::new(settings.dns.clone());
    if settings.acl.enabled {
        config.authorize(None);
    }
    config
}

/// Waits for the listeners to drain in-flight requests, and logs if that takes long.
async fn wait_for_tasks(mut tasks: TaskSet, disconnect_clients: &CancellationToken) {
    let mut all_ended = std::pin::pin!(async { while tasks.join_next().await.is_some() {} });
    if timeout(RESPONSE_GRACE, &mut all_ended).await.is_ok() {
        return;
    }
    disconnect_clients.cancel();
    if timeout(SILENT_WAIT, &mut all_ended).await.is_err() {
        info!("waiting a few seconds for in-flight requests to finish");
        all_ended.await;
    }
}
