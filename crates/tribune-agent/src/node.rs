//! A running node and the process-level operations behind its HTTP API: state, configuration, joining and leaving.

mod access_control;
mod agent_authorizer;
mod agent_self;
mod alerts;
mod auto_reload;
mod debug_config;
mod dns_preview;
mod enrollment;
mod events;
mod external_checks;
mod foreign_servers;
mod host_info;
mod identity_tasks;
mod kept_address;
mod kv_copy_status;
mod kv_replication;
mod local_agent;
mod login;
mod metrics_port;
pub(crate) mod nacos;
mod operator;
mod problems;
mod provisional;
mod readiness;
mod recursors;
mod reload;
mod role;
mod shortage;
mod sync_lag;
mod sync_requests;
mod takeover;
mod xds;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::future::join_all;
use futures::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tracing::Level;
use tribune_api::agent::ForceLeaveOutcome;
use tribune_api::agent::{AgentMetrics, AgentSelf, AgentVersion, MemberBody};
use tribune_api::diagnosis::BackupStatus;
use tribune_core::acl::TokenSecret;
use tribune_core::check::ExternalSummary;
use tribune_core::lookup::Resolver;
use tribune_core::{Authority, Authorizer, NodeName};
use tribune_dns::LiveDnsConfig;
use tribune_federation::{ConsulExit, DcLayer};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_http::{
    AgentApiConfig, AgentOperations, DatacenterApiConfig, ForwardedRequestMetrics, HttpService, OperationError,
    ReceivedEvents, ServerOperations as _,
};
use tribune_local::LocalAgent;
use tribune_rpc_server::ServerResolver;

use crate::acl::agent_tokens::AgentTokenStore;
use crate::acl::token_authority::TokenAuthorities;
use crate::config::ConfigSources;
use crate::config::settings::{AgentTokenPurpose, Settings};
use crate::federation::Federation;
use crate::host_port::resolve_address;
use crate::identity::hosts::refused_hosts::RefusedHosts;
use crate::identity::security::NodeSecurity;
use crate::leader::record_replication_gauges;
use crate::listeners::http_backend::{Backend, ConsulForwarding};
use crate::listeners::http_frontend::HttpFrontend;
use crate::listeners::sockets::ServedAddresses;
use crate::listeners::web_ui::WebInterface;
use crate::logging::{LogFormat, LogHandle};
use crate::membership::{self, AdvertisedAddresses};
use crate::watch::ConfiguredWatches;
use crate::{telemetry, version};

pub(crate) use kept_address::follow_address;
pub(crate) use metrics_port::serve_metrics;
pub(crate) use nacos::NacosFrontend;
pub(crate) use role::RunningRole;
pub(crate) use takeover::TakeoverParts;
pub(crate) use xds::serve_xds;

use agent_authorizer::AgentAuthorizer;
use operator::host_error;

/// The running parts of a node that its API and its tasks use.
pub(crate) struct RunningParts {
    pub(crate) role: RunningRole,
    /// The members of its datacenter.
    pub(crate) lan_pool: GossipPool,
    pub(crate) advertised: AdvertisedAddresses,
    pub(crate) served: ServedAddresses,
    pub(crate) local_agent: LocalAgent,
    pub(crate) log: LogHandle,
    pub(crate) dns_config: LiveDnsConfig,
    pub(crate) frontend: HttpFrontend,
    /// The Nacos server, if its ports are enabled.
    pub(crate) nacos: Option<NacosFrontend>,
    pub(crate) takeover: TakeoverParts,
    pub(crate) watches: ConfiguredWatches,
    pub(crate) security: NodeSecurity,
    /// Resolves the tokens of requests.
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// The resolved permissions of the agent's own tokens.
    pub(crate) authorities: Arc<TokenAuthorities>,
    /// The agent's own tokens.
    pub(crate) tokens: Arc<AgentTokenStore>,
    /// The configuration sources. `None` if the node cannot be reloaded.
    pub(crate) sources: Option<ConfigSources>,
    /// The runtime that serves clients.
    pub(crate) request_runtime: Handle,
}

/// Tag added to listed members, with the reason this node has no connection to them.
pub const REFUSED_TAG: &str = "refused";

/// Tag added to a server that is not federated, when it is listed as a WAN member.
pub const ALONE_TAG: &str = "alone";

/// The error of a server that cannot join other datacenters.
const NO_FEDERATION: &str = "federation requires a certificate on this server. Set up the first datacenter \
                 with `tribune init`, run `tribune invite -datacenter=NAME` there, and set up the other with `tribune \
                 join -wan -invite-file=FILE`. With an external PKI, issue a certificate per server (`tribune tls \
                 cert create -server -dc=NAME`), set ca_file, cert_file and key_file, and restart";

/// A running node, shared by its API and its tasks.
pub(crate) struct RunningNode {
    weak_self: Weak<RunningNode>,
    pub(crate) settings: ArcSwap<Settings>,
    pub(crate) record: tribune_core::Node,
    pub(crate) parts: RunningParts,
    /// Lets one reload run at a time.
    pub(crate) reload_permit: Semaphore,
    /// Whether the last reload has failed.
    has_reload_failed: AtomicBool,
    /// Notified after a reload, which may have changed the recursors.
    dns_changed: Notify,
    /// Canceled when a leave is requested.
    pub(crate) leave_requested: CancellationToken,
    /// Ends the streams of metrics, which would otherwise delay shutdown.
    pub(crate) stop_metrics_streams: CancellationToken,
    /// Set once this node has stopped and saved its data. The error is why it did not leave the datacenter first.
    pub(crate) has_left: watch::Sender<Option<Result<(), String>>>,
    /// The failed servers at whose address another datacenter responds: their IP addresses by name.
    foreign_servers: Mutex<BTreeMap<String, String>>,
    /// The hosts that this server has refused.
    refused_hosts: Arc<RefusedHosts>,
    /// The backups of an enrolled server, as of a few seconds ago.
    backup: Mutex<Option<BackupStatus>>,
    /// The last failure to post to `alerts.webhook`.
    webhook_error: Mutex<alerts::LastWebhookError>,
    /// The external checks, while this server leads.
    external_summary: Mutex<ExternalSummary>,
    /// The replicated prefixes of keys, while this server leads.
    kv_copies: Mutex<kv_replication::KvCopiesProgress>,
    /// User events that have arrived and concern this node.
    received_events: ReceivedEvents,
    /// Ids of the pool's events that were already checked, whether they concern this node or not.
    seen_event_ids: Mutex<BTreeSet<String>>,
    /// Login sessions of the web UI. Stored here because the UI is rebuilt on every reload.
    ui_sessions: tribune_ui::LoginSessions,
    /// The xDS server while it runs. It refers to this node, so its listeners own it.
    xds: Mutex<Weak<tribune_xds::XdsServer>>,
}

impl RunningNode {
    pub(crate) fn new(settings: Settings, record: tribune_core::Node, parts: RunningParts) -> Arc<Self> {
        parts.role.apply_max_stale(&settings.dns);
        let node = Arc::new_cyclic(|me| Self {
            weak_self: me.clone(),
            settings: ArcSwap::from_pointee(settings),
            record,
            parts,
            reload_permit: Semaphore::new(1),
            has_reload_failed: AtomicBool::new(false),
            dns_changed: Notify::new(),
            leave_requested: CancellationToken::new(),
            stop_metrics_streams: CancellationToken::new(),
            has_left: watch::Sender::new(None),
            foreign_servers: Mutex::default(),
            refused_hosts: Arc::default(),
            backup: Mutex::default(),
            webhook_error: Mutex::default(),
            external_summary: Mutex::default(),
            kv_copies: Mutex::default(),
            received_events: ReceivedEvents::default(),
            seen_event_ids: Mutex::default(),
            ui_sessions: tribune_ui::LoginSessions::default(),
            xds: Mutex::default(),
        });
        node.parts.takeover.node.get_or_init(|| Arc::downgrade(&node));
        node
    }

    /// This node as the API lists it.
    fn api_member(&self) -> MemberBody {
        let members = self.parts.lan_pool.members();
        let own = members.iter().find(|member| member.id == self.record.id.as_str());
        own.map(membership::api_member).unwrap_or_default()
    }

    /// Returns the WAN member list of an unfederated node: only itself, if it is a server.
    fn members_without_federation(&self) -> Vec<MemberBody> {
        let RunningRole::Server(..) = &self.parts.role else { return Vec::new() };
        let mut own = self.api_member();
        let settings = self.settings.load();
        own.name = format!("{}.{}", own.name, settings.datacenter);
        own.port = settings.network.wan.map_or(0, |wan| wan.port());
        own.tags.insert(ALONE_TAG.to_owned(), "1".to_owned());
        vec![own]
    }

    /// Returns the reason if Raft has stopped on this server.
    pub(crate) fn consensus_failure(&self) -> Option<String> {
        match &self.parts.role {
            RunningRole::Server(server, _) => server.replica.cluster().stopped,
            RunningRole::Client(_) => None,
        }
    }

    /// Returns the default port for join addresses. This is the node's own, because a deployment uses the same on all
    /// nodes.
    pub(crate) fn gossip_port(&self, wan: bool) -> u16 {
        let advertised = &self.parts.advertised;
        advertised.wan_bind_port.filter(|_| wan).unwrap_or(advertised.lan.port())
    }

    /// Returns the resolver of this node's DNS and xDS servers.
    pub(crate) fn resolver(&self) -> Arc<dyn Resolver> {
        match &self.parts.role {
            RunningRole::Server(..) => Arc::new(self.server_resolver()),
            RunningRole::Client(uplink) => Arc::new(uplink.catalog()),
        }
    }

    /// Returns the resolver of a server.
    pub(crate) fn server_resolver(&self) -> ServerResolver {
        let own = self.settings.load().datacenter.clone();
        let mut resolver = ServerResolver::new(own, self.parts.role.catalog(), self.parts.authorizer.clone());
        if let Some(federation) = self.federation() {
            resolver = resolver.with_mirror(federation.mirror.clone());
        }
        if let RunningRole::Server(server, _) = &self.parts.role
            && let Some(on_consul) = self.parts.takeover.datacenters.clone()
        {
            // Tokens are judged by the log, not by the provisional state that discovery reads.
            resolver = resolver.with_foreign(Arc::new(ConsulExit::new(Arc::new(server.replica.clone()), on_consul)));
        }
        resolver
    }

    /// Returns the federation, or the reason this node has none.
    fn require_federation(&self) -> Result<&Federation, OperationError> {
        match &self.parts.role {
            RunningRole::Server(_, Some(federation)) => Ok(federation),
            RunningRole::Server(_, None) => Err(host_error(NO_FEDERATION)),
            RunningRole::Client(_) => Err(host_error("agent: Must be a server to join WAN cluster")),
        }
    }

    /// Builds the HTTP service from the settings and installs it in the front end.
    pub(crate) fn update_frontend(&self) {
        let Some(me) = self.weak_self.upgrade() else { return };
        let settings = self.settings.load();
        let seed = rand::random();
        let primary_datacenter = settings.primary_datacenter.clone();
        let acl_resolved_by = settings.identity.name.to_string();
        let consul_datacenters = settings.takeover.datacenters.keys().cloned().collect();
        let config = DatacenterApiConfig {
            seed,
            primary_datacenter,
            acl_resolved_by,
            consul_datacenters,
            ..settings.api.clone()
        };
        let node = AgentApiConfig { name: settings.identity.name.clone(), waits: config.waits, seed };
        let authorizer = &self.parts.authorizer;
        let tokens = self.parts.tokens.clone();
        let name = &settings.identity.name;
        let renewal = self.parts.security.certificate_renewal(&settings, &self.parts.lan_pool, tokens.clone());
        let is_server = settings.cluster.is_server();
        let agent_authorizer: Arc<dyn Authorizer> =
            Arc::new(AgentAuthorizer::new(authorizer.clone(), tokens, name, is_server).with_renewal(renewal));
        let local_agent = self.parts.local_agent.clone();
        let router = tribune_http::agent_router(local_agent, me.clone(), agent_authorizer.clone(), node)
            .merge(tribune_http::event_router(me.clone()));
        let http_service = |routes| {
            let service = HttpService::new(routes, Arc::new(settings.origin()), settings.http.response_headers.clone());
            Arc::new(service.with_access_control(authorizer.clone(), agent_authorizer.clone()))
        };
        let backend = match &self.parts.role {
            RunningRole::Server(server, federation) => {
                let of_datacenter = tribune_http::datacenter_router(
                    server.replica.clone(),
                    me,
                    authorizer.clone(),
                    server.service_clients.clone(),
                    config,
                );
                let forwarder = federation.as_ref().map(|it| it.forwarder.clone());
                let layer = DcLayer::new(settings.datacenter.clone(), forwarder, authorizer.clone())
                    .with_use_cache(settings.origin().settings.use_cache);
                let on_consul = self.parts.takeover.datacenters.clone().map(|on_consul| ConsulForwarding {
                    own: settings.datacenter.clone(),
                    catalog: Arc::new(server.replica.clone()),
                    on_consul,
                });
                Backend::Server(layer, http_service(router.merge(of_datacenter)), on_consul)
            }
            RunningRole::Client(uplink) => {
                Backend::Client(uplink.clone(), http_service(router), ForwardedRequestMetrics::default())
            }
        };

        let api = self.parts.frontend.clone().into_page_api();
        let sessions = self.ui_sessions.clone();
        let ui =
            settings.ui_path.clone().map(|path| WebInterface::new(api, self.dns_for_ui(), sessions, &settings, path));
        let idle_guard = match &self.parts.role {
            RunningRole::Server(server, _) => Some(tribune_takeover::IdleCopyGuard(server.replica.clone())),
            RunningRole::Client(_) => None,
        };
        self.parts.frontend.set_backend(&settings, backend, ui, self.parts.takeover.participant.clone(), idle_guard);
    }

    /// Updates the gauges, which are read from the state rather than counted.
    pub(crate) fn record_gauges(&self) {
        let members = self.parts.lan_pool.members();
        let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
        let (servers, clients): (Vec<_>, Vec<_>) = alive.partition(|member| membership::is_server(member));
        metrics::gauge!("members.servers").set(servers.len() as f64);
        metrics::gauge!("members.clients").set(clients.len() as f64);
        if let Some(expires_at) = self.parts.security.certificate_expiry() {
            let left = expires_at.duration_since(tribune_clock::now()).unwrap_or_default();
            metrics::gauge!("agent.tls.cert.expiry").set(left.as_secs_f64());
        }
        if let Some(nacos) = &self.parts.nacos {
            nacos.record_gauges();
        }

        self.record_xds_gauges();
        self.parts.takeover.record_gauges();
        let RunningRole::Server(server, federation) = &self.parts.role else { return };
        if let Some(federation) = federation {
            federation.record_gauges();
        }
        if let Some(status) = self.acl_replication().filter(|status| status.is_running) {
            record_replication_gauges(&status);
        }

        provisional::record_gauges(server.replica.provisional_status());
        let state = server.replica.state();
        let everything = tribune_core::Authority::unrestricted();
        let view = state.view(&everything);
        metrics::gauge!("state.nodes").set(view.nodes().count() as f64);
        metrics::gauge!("state.services").set(view.services().count() as f64);

        let instances: usize = view.services().map(|service| service.instance_count()).sum();
        metrics::gauge!("state.service_instances").set(instances as f64);
        metrics::gauge!("state.kv_entries").set(state.key_count() as f64);
        let cluster = server.replica.cluster();
        metrics::gauge!("raft.last_index").set(cluster.last_log.0 as f64);
        metrics::gauge!("raft.applied_index").set(cluster.applied.0 as f64);

        // Touch the gauge, because gauges without recent writes are no longer reported.
        metrics::gauge!("rpc.queries_blocking").increment(0.0);
        if cluster.is_leader {
            let timed = view.sessions().filter(|session| session.value.ttl.is_some()).count();
            metrics::gauge!("session_ttl.active").set(timed as f64);
        }

        // Only the leader knows the health of the servers, but a datacenter without one is unhealthy.
        let (healthy, tolerance) = match server.health_report.load_full() {
            Some(report) => (f64::from(u8::from(report.healthy)), report.failure_tolerance as f64),
            None if !server.replica.leader_status().known_leader => (0.0, f64::NAN),
            None => (f64::NAN, f64::NAN),
        };
        metrics::gauge!("autopilot.healthy").set(healthy);
        metrics::gauge!("autopilot.failure_tolerance").set(tolerance);
    }
}

impl AgentOperations for RunningNode {
    fn agent_self(&self) -> AgentSelf {
        agent_self::describe_agent(self)
    }

    fn list_members(&self, wan: bool) -> Vec<MemberBody> {
        let refusals = self.parts.security.refusals.current();
        let to_api = |member: &GossipMember| {
            let mut body = membership::api_member(member);
            let addresses = [Some(member.address), membership::rpc_address(member)];
            let refusal = addresses.iter().flatten().find_map(|address| refusals.get(address));
            body.tags.extend(refusal.map(|reason| (REFUSED_TAG.to_owned(), reason.clone())));
            body
        };
        match self.federation() {
            _ if !wan => self.parts.lan_pool.members().iter().map(to_api).collect(),
            Some(federation) => federation.members().iter().map(to_api).collect(),
            None => self.members_without_federation(),
        }
    }

    fn agent_ca(&self) -> Option<tribune_http::AgentCaWatch> {
        let RunningRole::Server(server, _) = &self.parts.role else { return None };
        server.agent_ca.as_ref().map(|store| store.active())
    }

    fn version(&self) -> AgentVersion {
        AgentVersion {
            sha: version::REVISION.to_owned(),
            human_version: version::CONSUL.to_owned(),
            tribune: version::TRIBUNE.to_owned(),
            ..AgentVersion::default()
        }
    }

    fn machine_info(&self) -> BTreeMap<String, Value> {
        host_info::describe_machine(&self.settings.load())
    }

    fn metrics(&self) -> AgentMetrics {
        telemetry::render_json(telemetry::metrics(), &self.settings.load().telemetry)
    }

    fn metrics_intervals(&self) -> BoxStream<'static, ()> {
        let stopped = self.stop_metrics_streams.clone().cancelled_owned();
        Box::pin(telemetry::metrics().closed_intervals().take_until(stopped))
    }

    fn prometheus_metrics(&self) -> Option<String> {
        telemetry::render_prometheus(telemetry::metrics(), &self.settings.load().telemetry)
    }

    fn stream_logs(&self, level: Level, json: bool) -> BoxStream<'static, Bytes> {
        let form = if json { LogFormat::Json } else { LogFormat::Text };
        match self.parts.log.monitor(level, form) {
            Ok(lines) => Box::pin(lines),
            Err(error) => Box::pin(stream::iter([Bytes::from(format!("{error}\n"))])),
        }
    }

    fn reload_config(&self) -> BoxFuture<'_, Result<BTreeMap<String, String>, OperationError>> {
        Box::pin(async move { RunningNode::reload(self).await.map_err(host_error) })
    }

    fn test_alerts(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(self.post_test_message())
    }

    fn default_token(&self) -> Option<TokenSecret> {
        self.parts.tokens.load().get(AgentTokenPurpose::Default).cloned()
    }

    fn set_token<'a>(
        &'a self,
        name: &'a str,
        secret: Option<TokenSecret>,
    ) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move {
            let unknown = || OperationError::NotFound(format!("Token {name:?} is unknown"));
            let kind = AgentTokenPurpose::parse(name).ok_or_else(unknown)?;
            let tokens = self.parts.tokens.clone();
            let setting = tokio::task::spawn_blocking(move || tokens.set(kind, secret));
            setting.await.map_err(host_error)?.map_err(host_error)
        })
    }

    fn join_pool<'a>(&'a self, address: &'a str, wan: bool) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move {
            let federation = wan.then(|| self.require_federation()).transpose()?;
            let addresses = resolve_address(address, self.gossip_port(wan)).await.map_err(host_error)?;
            let failures = match federation {
                Some(federation) => {
                    let join = async |address: SocketAddr| {
                        federation.join_with_advice(address).await.err().map(|reason| (address, reason))
                    };
                    join_all(addresses.iter().copied().map(join)).await.into_iter().flatten().collect()
                }
                None => self.join_lan(&addresses).await,
            };
            if failures.len() < addresses.len() {
                return Ok(());
            }
            let reasons = failures.iter().map(|(address, reason)| format!("Failed to join {address}: {reason}"));
            Err(host_error(reasons.collect::<Vec<_>>().join("; ")))
        })
    }

    fn leave_pool(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(async move {
            if let RunningRole::Server(server, _) = &self.parts.role {
                let prepared = server.prepare_leave().await;
                prepared.map_err(|reason| host_error(format!("the agent keeps running, because {reason}")))?;
            }
            let mut left = self.has_left.subscribe();
            self.leave_requested.cancel();
            // The caller may power off the host as soon as it gets a response, so wait for shutdown, which is bounded.
            match left.wait_for(Option::is_some).await.as_deref() {
                Ok(Some(Ok(()))) => Ok(()),
                Ok(Some(Err(reason))) => {
                    Err(host_error(format!("the agent stopped before it left the datacenter: {reason}")))
                }
                _ => Err(host_error("the agent stopped before it left the datacenter")),
            }
        })
    }

    fn force_leave<'a>(
        &'a self,
        node: &'a str,
        prune: bool,
        wan: bool,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<ForceLeaveOutcome, OperationError>> {
        Box::pin(async move {
            if node.eq_ignore_ascii_case(self.record.name.as_str()) {
                return Ok(ForceLeaveOutcome::StillAlive);
            }
            let status = if wan {
                self.require_federation()?.member_status(node)
            } else {
                self.parts.lan_pool.members().get(node).map(|member| member.status)
            };
            if matches!(status, Some(MemberStatus::Alive | MemberStatus::Leaving)) {
                return Ok(ForceLeaveOutcome::StillAlive);
            }

            let mut forced = match wan {
                true => self.require_federation()?.force_leave(node, prune),
                false => self.parts.lan_pool.force_leave(node, prune).await,
            };
            // Gossip may never have heard of an enrolled host, as after a restore. Only a server can tell that it exists.
            let state = self.require_server().ok().map(|server| server.replica.state());
            let is_unlisted = status.is_none() && state.is_some_and(|state| state.acl().host_named(node).is_some());
            if (is_unlisted || matches!(status, Some(MemberStatus::Failed | MemberStatus::Left)))
                && !wan
                && let Ok(name) = NodeName::new(node)
            {
                self.host_name().release_name(&name, caller).await.map_err(host_error)?;
                forced |= is_unlisted;
            }
            match forced {
                true => Ok(ForceLeaveOutcome::Left),
                false => Err(host_error(format!("agent: No node found with name '{node}'"))),
            }
        })
    }
}
