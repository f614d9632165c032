//! What the services share with each other and with the API, and the API that is built from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tribune_api::diagnosis::BackupStatus;
use tribune_core::LogThrottle;
use tribune_core::check::ExternalSummary;
use tribune_dns::DnsSources;
use tribune_http::{AgentOperations, ReceivedEvents};
use tribune_ui::{AgentDns, LoginSessions};
use tribune_xds::XdsServer;

use super::components::Components;
use crate::api::agent_api::{OwnAgentApi, ShutdownSignals};
use crate::api::agent_self::AgentDescriber;
use crate::api::invitations::InvitationEndpoints;
use crate::api::routers::{ApiRouters, DatacenterRoutes};
use crate::api::server_api::ServerApi;
use crate::config::settings::Settings;
use crate::diagnosis::alerts::channel::AlertChannel;
use crate::federation::kv_replication::KvCopiesProgress;
use crate::federation::kv_replication::status::KvCopyStatus;
use crate::gossip::sync_requests::SyncRequests;
use crate::gossip::user_events::NodeEvents;
use crate::identity::ca::rotation::CaRotation;
use crate::identity::gossip_keys::sync::KeyringSync;
use crate::identity::hosts::enrollment_service::EnrollmentService;
use crate::identity::hosts::host_name::HostName;
use crate::identity::hosts::refused_hosts::RefusedHosts;
use crate::listeners::sockets::BoundSockets;
use crate::live_settings::ReloadHandle;
use crate::logging::LogHandle;
use crate::protocols::dns_preview::dns_for_ui;
use crate::protocols::nacos::{NacosAgent, NacosFrontend};
use crate::protocols::xds::XdsAgent;
use crate::role::RunningRole;
use crate::server::ServerAgent;
use crate::takeover::{TakeoverInputs, TakeoverParts};

/// The values with more than one user. A service gets the sender of a status, and the API a receiver.
pub(super) struct SharedParts {
    pub(super) log: LogHandle,
    pub(super) reloads: ReloadHandle,
    pub(super) shutdown: ShutdownSignals,
    pub(super) host_name: HostName,
    /// `None` unless this host is enrolled and gossip is encrypted.
    pub(super) keyring: Option<Arc<KeyringSync>>,
    pub(super) events: Arc<NodeEvents>,
    pub(super) sync_requests: SyncRequests,
    pub(super) takeover: TakeoverParts,
    /// `None` unless the ports are enabled, like `xds`.
    pub(super) nacos: Option<NacosFrontend>,
    pub(super) xds: Option<Arc<XdsServer>>,
    pub(super) alerts: AlertChannel,
    pub(super) refused_hosts: Arc<RefusedHosts>,
    pub(super) backup: watch::Sender<Option<BackupStatus>>,
    pub(super) external_checks: watch::Sender<ExternalSummary>,
    pub(super) foreign_servers: watch::Sender<BTreeMap<String, String>>,
    pub(super) kv_copies: watch::Sender<KvCopiesProgress>,
}

impl SharedParts {
    pub(super) fn new(
        node: &Components,
        bound: &BoundSockets,
        log: LogHandle,
        reloads: ReloadHandle,
        stop_serving: &CancellationToken,
    ) -> anyhow::Result<Self> {
        let Components { record, role, lan_pool, local_agent, security, .. } = node;
        let settings = node.settings.load_full();
        let shutdown = ShutdownSignals::default();
        let events = Arc::new(NodeEvents {
            node: record.name.clone(),
            lan_pool: lan_pool.clone(),
            local_agent: local_agent.clone(),
            received_events: ReceivedEvents::default(),
            seen_event_ids: Mutex::default(),
        });
        let inputs = TakeoverInputs {
            settings: &node.settings,
            role,
            lan_pool,
            local_agent,
            tokens: &node.tokens,
            dns_config: &node.dns_config,
            security,
            received_events: &events.received_events,
            reloads: &reloads,
        };
        let takeover = TakeoverParts::new(&record.id, &inputs)?;
        let has_xds = !bound.xds.is_empty() || !bound.xds_tls.is_empty();

        Ok(Self {
            log,
            reloads,
            host_name: HostName {
                node: record.name.clone(),
                invitation: settings.invitation.clone(),
                security: security.clone(),
                catalog: role.catalog(),
                replica: role.replica().cloned(),
            },
            keyring: keyring_sync(node, &settings, &shutdown),
            shutdown,
            events,
            sync_requests: SyncRequests {
                node: record.name.clone(),
                lan_pool: lan_pool.clone(),
                local_agent: local_agent.clone(),
            },
            nacos: (!bound.nacos.is_empty()).then(|| nacos_server(node, stop_serving)),
            xds: has_xds.then(|| xds_server(node, &takeover, stop_serving)),
            takeover,
            alerts: AlertChannel {
                settings: settings.alerts.webhook.clone(),
                is_rehearsal: security.is_rehearsal(),
                credentials: security.probe_credentials.clone(),
                datacenter: settings.datacenter.to_string(),
                node: record.name.to_string(),
                replica: role.replica().cloned(),
                lan_pool: lan_pool.clone(),
                last_error: Arc::default(),
            },
            refused_hosts: Arc::default(),
            backup: watch::Sender::default(),
            external_checks: watch::Sender::default(),
            foreign_servers: watch::Sender::default(),
            kv_copies: watch::Sender::default(),
        })
    }

    pub(super) fn agent_api(&self, node: &Components) -> OwnAgentApi {
        let describer = AgentDescriber {
            settings: node.settings.clone(),
            record: node.record.clone(),
            advertised: node.advertised,
            served: node.served.clone(),
            role: node.role.clone(),
            lan_pool: node.lan_pool.clone(),
            local_agent: node.local_agent.clone(),
            security: node.security.clone(),
            callers: node.callers.clone(),
            tokens: node.tokens.clone(),
            host_name: self.host_name.clone(),
            refused_hosts: self.refused_hosts.clone(),
            nacos: self.nacos.clone(),
            xds: self.xds.clone(),
            consul_datacenters: self.takeover.datacenters.clone(),
            reloads: self.reloads.clone(),
            alerts: self.alerts.clone(),
            kv_copies: node.role.server().map(|server| self.kv_copy_status(server)),
            backup: self.backup.subscribe(),
            external_checks: self.external_checks.subscribe(),
            foreign_servers: self.foreign_servers.subscribe(),
        };
        OwnAgentApi {
            settings: node.settings.clone(),
            record: node.record.clone(),
            advertised: node.advertised,
            describer,
            role: node.role.clone(),
            lan_pool: node.lan_pool.clone(),
            refusals: node.security.refusals.clone(),
            tokens: node.tokens.clone(),
            host_name: self.host_name.clone(),
            keyring: self.keyring.clone(),
            log: self.log.clone(),
            reloads: self.reloads.clone(),
            alerts: self.alerts.clone(),
            shutdown: self.shutdown.clone(),
        }
    }

    pub(super) fn server_api(&self, node: &Components, server: &ServerAgent) -> ServerApi {
        let Components { security, role, .. } = node;
        let settings = node.settings.load_full();
        let enrollment = Arc::new(EnrollmentService {
            settings: settings.clone(),
            replica: server.replica.clone(),
            lan_pool: node.lan_pool.clone(),
            links: role.federation().map(|federation| federation.links.clone()),
            credentials: security.wan_tls(),
            builtin_ca: security.builtin_ca.clone(),
            refused_hosts: self.refused_hosts.clone(),
            refusal_throttle: Mutex::new(LogThrottle::per_minute(1)),
        });
        let to_rotation = |builtin| CaRotation { server: server.local.clone(), builtin, security: security.clone() };
        ServerApi {
            server: server.clone(),
            federation: role.federation().cloned(),
            consul_datacenters: self.takeover.datacenters.clone(),
            ca_rotation: security.builtin_ca.clone().map(to_rotation),
            invitations: InvitationEndpoints { enrollment, wan_address: node.advertised.wan },
            sync_requests: self.sync_requests.clone(),
            kv_copies: self.kv_copy_status(server),
            callers: node.callers.clone(),
            data_dir: settings.data_dir.clone(),
            configured_primary: settings.primary_datacenter.clone(),
            has_retry_join_wan: !settings.cluster.wan.retry_join.is_empty(),
            is_rehearsal: security.is_rehearsal(),
        }
    }

    pub(super) fn routers(
        &self,
        node: &Components,
        agent_api: Arc<dyn AgentOperations>,
        datacenter: DatacenterRoutes,
    ) -> ApiRouters {
        let security = node.security.clone();
        let pool = node.lan_pool.clone();
        let tokens = node.tokens.clone();
        ApiRouters {
            frontend: node.frontend.clone(),
            datacenter,
            agent_api,
            events: self.events.clone(),
            local_agent: node.local_agent.clone(),
            authorizer: node.authorities.authorizer.clone(),
            tokens: node.tokens.clone(),
            renewal: Box::new(move |settings| security.certificate_renewal(settings, &pool, tokens.clone())),
            takeover: self.takeover.clone(),
            ui_dns: self.ui_dns(node),
            ui_sessions: LoginSessions::default(),
        }
    }

    /// Returns `None` if this agent has no plain DNS port.
    fn ui_dns(&self, node: &Components) -> Option<AgentDns> {
        let sources = DnsSources {
            catalog: node.role.dns_catalog(),
            has_whole_catalog: matches!(node.role, RunningRole::Server(..)),
            // Looking at a service is no use of it, neither here nor in another datacenter.
            remote: node.role.inspecting_resolver(self.takeover.datacenters.clone()),
            on_service_query: None,
        };
        Some(dns_for_ui(*node.served.dns.first()?, sources, node.dns_config.clone(), node.request_runtime.clone()))
    }

    fn kv_copy_status(&self, server: &ServerAgent) -> KvCopyStatus {
        KvCopyStatus { replica: server.replica.clone(), progress: self.kv_copies.subscribe() }
    }
}

fn keyring_sync(node: &Components, settings: &Settings, shutdown: &ShutdownSignals) -> Option<Arc<KeyringSync>> {
    // Only an enrolled host can prove to the servers that it may have the key.
    if !node.lan_pool.is_encrypted() || !settings.tls.trust.is_enrolled() {
        return None;
    }
    Some(Arc::new(KeyringSync {
        client: node.security.credential_client(settings, &node.lan_pool),
        joining: settings.cluster.lan.clone(),
        default_port: settings.network.lan.port(),
        rotation: node.role.server().and_then(|server| server.key_rotation.clone()),
        leave_requested: shutdown.leave_requested.clone(),
    }))
}

fn nacos_server(node: &Components, stop: &CancellationToken) -> NacosFrontend {
    let host = NacosAgent {
        name: node.record.name.to_string(),
        frontend: node.frontend.clone(),
        tokens: node.tokens.clone(),
        pool: node.lan_pool.clone(),
        role: node.role.clone(),
        client: node.security.lan_client(),
        callers: node.callers.clone(),
    };
    NacosFrontend::new(host, node.local_agent.clone(), stop)
}

fn xds_server(node: &Components, takeover: &TakeoverParts, stop: &CancellationToken) -> Arc<XdsServer> {
    let host = Arc::new(XdsAgent {
        settings: node.settings.clone(),
        authorizer: node.authorities.authorizer.clone(),
        frontend: node.frontend.clone(),
        tokens: node.tokens.clone(),
        callers: node.callers.clone(),
    });
    let resolver = node.role.resolver(takeover.datacenters.clone());
    Arc::new(XdsServer::new(host, resolver, node.frontend.share.clone(), stop.clone()))
}
