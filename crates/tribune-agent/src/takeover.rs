//! Assembles the migration from a running Consul, and connects it to the rest of the agent.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use arc_swap::ArcSwapOption;
use futures::future::BoxFuture;
use tribune_api::takeover::{BYPASSED_TAG, TakeoverRoute};
use tribune_core::Authority;
use tribune_core::acl::{DefaultPolicy, TokenSecret};
use tribune_core::takeover::ActiveRegistry;
use tribune_dns::LiveDnsConfig;
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_http::{CONFIGURED_BYTES_MAX, REQUEST_BYTES_MAX, ReceivedEvents};
use tribune_local::{LocalAgent, SyncToken};
use tribune_net::NodeEndpoint;
use tribune_takeover::{
    ConsulApi, ConsulDatacenters, ConsulEndpoint, CoordinatorConfig, OwnConsul, ParticipantConfig, TakeoverCoordinator,
    TakeoverHost, TakeoverMember, TakeoverParticipant, TakeoverWan,
};

use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::{AgentTokenPurpose, ConsulAgentSettings, ConsulApiSettings, Settings};
use crate::data_dir::saved_route::read_saved_route;
use crate::data_dir::{TAKEOVER_FILE, write_atomically};
use crate::identity::security::NodeSecurity;
use crate::live_settings::{LiveSettings, ReloadHandle};
use crate::membership::{TAKEOVER_TAG, is_server};
use crate::role::RunningRole;
use crate::takeover_status::TakeoverStatus;

/// The parts of a migration that this node has. Only the coordinator exists without a `takeover` block.
#[derive(Clone, Default)]
pub(crate) struct TakeoverParts {
    pub(crate) participant: Option<Arc<TakeoverParticipant>>,
    /// Only on servers.
    pub(crate) coordinator: Option<Arc<TakeoverCoordinator>>,
    /// Only on servers.
    pub(crate) datacenters: Option<Arc<ConsulDatacenters>>,
}

/// The parts of the agent that a migration reads or switches.
pub(crate) struct TakeoverInputs<'a> {
    pub(crate) settings: &'a Arc<LiveSettings>,
    pub(crate) role: &'a RunningRole,
    pub(crate) lan_pool: &'a GossipPool,
    pub(crate) local_agent: &'a LocalAgent,
    pub(crate) tokens: &'a Arc<AgentTokenStore>,
    pub(crate) dns_config: &'a LiveDnsConfig,
    pub(crate) security: &'a NodeSecurity,
    pub(crate) received_events: &'a ReceivedEvents,
    pub(crate) reloads: &'a ReloadHandle,
}

impl TakeoverParts {
    pub(crate) fn new(node_id: &str, parts: &TakeoverInputs<'_>) -> anyhow::Result<Self> {
        let settings = parts.settings.load_full();
        let own_agent = settings.takeover.agent.as_ref();
        let connect = |agent: &ConsulAgentSettings| {
            create_clients(&agent.api).context("takeover")?.pop().context("takeover.http is not set")
        };
        let consul = own_agent.map(connect).transpose()?;
        let datacenters = consul_datacenters(&settings, parts.role, consul.as_ref())?;
        let mut takeover = Self { datacenters, ..Self::default() };

        let pool = parts.lan_pool.clone();
        let find = move |name: &str| find_member(&pool, name);
        let Some((agent, consul)) = own_agent.zip(consul) else {
            if let RunningRole::Server(server, _) = parts.role {
                takeover.coordinator = Some(Arc::new(TakeoverCoordinator::new(server.replica.clone(), None, find)));
            }
            return Ok(takeover);
        };
        if let Err(error) = parts.tokens.note_consul_token(&agent.data_dir) {
            tracing::warn!(error = format!("{error:#}"), "failed to read the tokens of Consul's agent");
        }
        let network = &settings.network;
        let host = Arc::new(AgentTakeoverHost {
            consul: agent.clone(),
            file: settings.data_dir.as_ref().map(|dir| dir.join(TAKEOVER_FILE)),
            role: parts.role.clone(),
            tokens: parts.tokens.clone(),
            dns_config: parts.dns_config.clone(),
            security: parts.security.clone(),
            settings: parts.settings.clone(),
            lan_pool: parts.lan_pool.clone(),
            received_events: parts.received_events.clone(),
            reloads: parts.reloads.clone(),
            reloaded: ArcSwapOption::empty(),
            compared: ArcSwapOption::empty(),
        });
        let participant = Arc::new(TakeoverParticipant::new(ParticipantConfig {
            node: settings.identity.name.to_string(),
            node_id: node_id.to_owned(),
            datacenter: settings.datacenter.clone(),
            primary: settings.primary_datacenter.clone(),
            has_enrollment: settings.tls.trust.is_enrolled(),
            consul: consul.clone(),
            consul_data_dir: agent.data_dir.clone(),
            own_ports: [&network.http, &network.https, &network.dns]
                .into_iter()
                .flatten()
                .map(|it| it.port())
                .collect(),
            body_bytes_max: settings.entry.txn_bytes_max.clamp(REQUEST_BYTES_MAX, CONFIGURED_BYTES_MAX),
            has_watches: !settings.watches.is_empty(),
            saved_route: settings.data_dir.as_deref().map(read_saved_route).transpose()?.flatten(),
            local_agent: parts.local_agent.clone(),
            rpc_client: parts.security.lan_client(),
            host: host.clone(),
        }));
        takeover.participant = Some(participant.clone());
        if let (RunningRole::Server(server, federation), Some(datacenters)) = (parts.role, &takeover.datacenters) {
            let pool = parts.lan_pool.clone();
            let ca_store = if parts.security.builtin_ca.is_none() { server.agent_ca.clone() } else { None };
            let tokens = parts.tokens.clone();
            let role = parts.role.clone();
            let tagged = parts.lan_pool.clone();
            let live = parts.settings.clone();
            let config = CoordinatorConfig {
                has_own_https_issuer: Box::new(move || ca_store.as_ref().is_some_and(|store| !store.has_imported_ca())),
                datacenter: settings.datacenter.clone(),
                primary: settings.primary_datacenter.clone(),
                datacenters: datacenters.clone(),
                wan: federation.as_ref().map(|it| Arc::new(it.takeover_wan(&server.replica)) as Arc<dyn TakeoverWan>),
                participant,
                replication_token: Box::new(move || tokens.load().get(AgentTokenPurpose::Replication).cloned()),
                agent_secret: Box::new(move || host.agent_secret()),
                authorizer: parts.role.authorizer(),
                consul,
                linked_datacenters: Box::new(move || linked_datacenters(&role)),
                runs_external_checks: Box::new(move || live.external_checks.borrow().rules.is_enabled),
                members: Box::new(move || list_members(&pool)),
                announce: Box::new(move |tag, value| Box::pin(announce(tagged.clone(), tag, value))),
            };
            takeover.coordinator = Some(Arc::new(TakeoverCoordinator::new(server.replica.clone(), Some(config), find)));
        }
        Ok(takeover)
    }

    pub(crate) fn status(&self) -> TakeoverStatus {
        TakeoverStatus(self.participant.clone())
    }
}

/// Returns a server's routes to the datacenters that may run Consul, if it has any.
fn consul_datacenters(
    settings: &Settings,
    role: &RunningRole,
    own_agent: Option<&ConsulApi>,
) -> anyhow::Result<Option<Arc<ConsulDatacenters>>> {
    let RunningRole::Server(server, federation) = role else { return Ok(None) };
    if own_agent.is_none() && settings.takeover.datacenters.is_empty() {
        return Ok(None);
    }
    let mut listed = Vec::new();
    for (name, api) in &settings.takeover.datacenters {
        let agents = create_clients(api).with_context(|| format!("takeover.datacenter {:?}", name.as_str()))?;
        listed.push((name.clone(), agents));
    }
    let mut datacenters = ConsulDatacenters::new(listed);
    if let Some(consul) = own_agent {
        let replica = server.replica.clone();
        let is_finished = move || replica.takeover().is_finished;
        let primary = settings.primary_datacenter.clone();
        let own = OwnConsul::new(settings.datacenter.clone(), primary, consul.clone(), is_finished);
        datacenters = datacenters.with_own_consul(own);
    }
    let Some(federation) = federation else { return Ok(Some(Arc::new(datacenters))) };
    let replica = server.replica.clone();
    let observed = federation.clone();
    let datacenters = Arc::new(datacenters.with_links(move |other| observed.link_readiness(&replica, other)));
    federation.set_consul_datacenters(&datacenters);
    Ok(Some(datacenters))
}

fn create_clients(api: &ConsulApiSettings) -> anyhow::Result<Vec<ConsulApi>> {
    let create = |url: &http::Uri| {
        ConsulApi::new(&ConsulEndpoint { url: url.clone(), tls: api.read_tls(url)? }).map_err(|reason| anyhow!(reason))
    };
    api.urls.iter().map(create).collect()
}

fn linked_datacenters(role: &RunningRole) -> Vec<String> {
    let RunningRole::Server(_, Some(federation)) = role else { return Vec::new() };
    let mut names = Vec::new();
    for datacenter in federation.links.status().datacenters {
        if datacenter.state.is_reachable() && datacenter.entry.name != federation.own_datacenter {
            names.push(datacenter.entry.name.to_string());
        }
    }
    names
}

fn list_members(pool: &GossipPool) -> Vec<TakeoverMember> {
    pool.members().iter().filter(|member| member.status != MemberStatus::Left).map(takeover_member).collect()
}

async fn announce(pool: GossipPool, tag: &'static str, value: Option<String>) {
    if let Err(error) = pool.set_tag(tag, value).await {
        tracing::warn!(%error, tag, "failed to announce the state of the migration");
    }
}

/// Ignores the case of the name, as the catalog does.
fn find_member(pool: &GossipPool, name: &str) -> Option<TakeoverMember> {
    pool.members().get(name).map(takeover_member)
}

fn takeover_member(member: &GossipMember) -> TakeoverMember {
    TakeoverMember {
        name: member.name.clone(),
        address: member.address.ip(),
        is_server: is_server(member),
        is_alive: member.status != MemberStatus::Failed,
        is_proxy: member.tags.contains_key(TAKEOVER_TAG),
        is_bypassed: member.tags.contains_key(BYPASSED_TAG),
    }
}

struct AgentTakeoverHost {
    consul: ConsulAgentSettings,
    /// `None` without a data directory.
    file: Option<PathBuf>,
    role: RunningRole,
    tokens: Arc<AgentTokenStore>,
    dns_config: LiveDnsConfig,
    security: NodeSecurity,
    settings: Arc<LiveSettings>,
    lan_pool: GossipPool,
    received_events: ReceivedEvents,
    reloads: ReloadHandle,
    /// The settings after the last reload for a switch.
    reloaded: ArcSwapOption<Settings>,
    /// The settings at the last look for changed definitions.
    compared: ArcSwapOption<Settings>,
}

impl AgentTakeoverHost {
    /// Returns what stands for `secret` in Consul. As there, a persisted token overrides a configured one.
    fn in_consul(&self, secret: &TokenSecret) -> Option<TokenSecret> {
        self.tokens.in_consul(secret).or_else(|| self.settings.load().takeover.agent_token.clone())
    }
}

impl TakeoverHost for AgentTakeoverHost {
    fn servers(&self) -> Vec<NodeEndpoint> {
        match &self.role {
            RunningRole::Client(uplink) => uplink.servers().into_iter().map(|server| server.endpoint).collect(),
            RunningRole::Server(server, _) => {
                server.replica.cluster().leader.iter().map(|it| server.local.current_endpoint(it)).collect()
            }
        }
    }

    fn certificate_problem(&self) -> Option<String> {
        self.security.certificate_problem().or_else(|| self.security.omitted_names_problem())
    }

    fn route_dns(&self, registry: Option<ActiveRegistry>) {
        let Some(registry) = registry else { return self.dns_config.suspend() };
        let target = if registry == ActiveRegistry::Consul { self.consul.dns } else { None };
        self.dns_config.set_proxy_target(target);
    }

    fn forget_events(&self) {
        self.received_events.clear();
    }

    fn save_route(&self, route: TakeoverRoute) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(file) = self.file.clone() else { return Ok(()) };
            run_blocking(move || write_atomically(&file, serde_json::to_vec(&route)?, 0o644)).await
        })
    }

    fn adopt_tokens(&self) -> BoxFuture<'_, Result<Option<String>, String>> {
        Box::pin(async move {
            let tokens = self.tokens.clone();
            let directory = self.consul.data_dir.clone();
            run_blocking(move || tokens.adopt(&directory)).await?;
            let is_denied = self.role.authorizer().default_policy() == Some(DefaultPolicy::Deny)
                && self.tokens.load().for_use(AgentTokenPurpose::Agent) == TokenSecret::ANONYMOUS;
            let warning =
                "it has no agent token. Set acl.tokens.agent, or acl.enable_token_persistence on both agents.";
            Ok(is_denied.then(|| warning.to_owned()))
        })
    }

    fn refresh_permissions(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let authorizer = self.role.authorizer();
            let secret = self.tokens.load().for_use(AgentTokenPurpose::Dns);
            if authorizer.default_policy().is_none() {
                return true;
            }

            let authority = match &self.role {
                RunningRole::Server(server, _) => {
                    // This server may not have applied the restore yet.
                    let Ok(_) = server.replica.confirmed_state().await else { return false };
                    authorizer.authorize(&secret).await
                }
                RunningRole::Client(uplink) => {
                    uplink.forget_tokens();
                    authorizer.authorize(&secret).await.map(|_| Authority::Bearer(secret))
                }
            };
            authority.map(|authority| self.dns_config.authorize(Some(&authority))).is_ok()
        })
    }

    fn reload(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            self.reloads.reload().await.map_err(|error| format!("{error:#}"))?;
            self.reloaded.store(Some(self.settings.load_full()));
            self.compared.store(self.reloaded.load_full());
            Ok(())
        })
    }

    fn may_have_new_definitions(&self) -> bool {
        self.reloaded.load_full().is_none_or(|old| definitions_differ(&old, &self.settings.load_full()))
    }

    fn take_definitions_change(&self) -> bool {
        let new = self.settings.load_full();
        self.compared.swap(Some(new.clone())).is_none_or(|old| definitions_differ(&old, &new))
    }

    fn features_without_equivalent(&self) -> Vec<&'static str> {
        let settings = self.settings.load_full();
        let posts_alerts = settings.alerts.webhook.is_some() && settings.cluster.is_server();
        let features = [
            (posts_alerts, "nothing is posted to alerts.webhook while Consul is in charge."),
            (settings.dns.zone.preference.is_some(), "Consul's DNS ignores dns_config.prefer_zone."),
            (!settings.network.xds.is_empty(), "xDS clients get no new endpoints while Consul is in charge."),
        ];
        features.into_iter().filter(|(is_used, _)| *is_used).map(|(_, text)| text).collect()
    }

    fn announce(&self, tag: &'static str, is_set: bool) -> BoxFuture<'_, ()> {
        Box::pin(announce(self.lan_pool.clone(), tag, is_set.then(|| "1".to_owned())))
    }

    fn reading_secrets(&self) -> Vec<TokenSecret> {
        let tokens = self.tokens.load();
        let own = [AgentTokenPurpose::Agent, AgentTokenPurpose::Dns].map(|purpose| tokens.for_use(purpose));
        // The recovery token reads the node's checks, if Consul's agent token is unknown.
        let secrets = own.iter().chain(tokens.get(AgentTokenPurpose::AgentRecovery));
        secrets.filter_map(|secret| self.in_consul(secret)).collect()
    }

    fn agent_secret(&self) -> TokenSecret {
        let tokens = self.tokens.load();
        let recovery = tokens.get(AgentTokenPurpose::AgentRecovery).cloned();
        let secret = recovery.or_else(|| self.in_consul(&tokens.for_use(AgentTokenPurpose::Agent)));
        secret.unwrap_or_else(|| tokens.for_use(AgentTokenPurpose::Default))
    }

    fn secret_of(&self, token: &SyncToken) -> Option<TokenSecret> {
        let tokens = self.tokens.load();
        let secret = match token {
            SyncToken::Client(secret) => secret.as_ref(),
            SyncToken::File => tokens.get(AgentTokenPurpose::ConfigFileServiceRegistration),
            SyncToken::Agent => tokens.get(AgentTokenPurpose::Agent),
        };
        self.in_consul(secret?)
    }
}

fn definitions_differ(old: &Arc<Settings>, new: &Arc<Settings>) -> bool {
    !Arc::ptr_eq(old, new) && (old.definitions != new.definitions || old.identity.meta != new.identity.meta)
}

async fn run_blocking(work: impl FnOnce() -> anyhow::Result<()> + Send + 'static) -> Result<(), String> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?;
    result.map_err(|error| format!("{error:#}"))
}
