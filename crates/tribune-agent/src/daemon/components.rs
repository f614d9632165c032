//! Opens the components of a node, each from those before it. Only `daemon` sees them all.
//!
//! ```text
//!   data directory ─▶ sockets ─▶ LAN pool ─▶ replica, cache │ uplink ─▶ local agent
//! ```

use std::sync::Arc;

use tokio::runtime::Handle;
use tracing::warn;
use tribune_core::Node;
use tribune_dns::LiveDnsConfig;
use tribune_gossip::{GossipPool, GossipTasks};
use tribune_local::{LocalAgent, LocalAgentTasks};
use tribune_net::HostKey;

use crate::acl::agent_tokens::AgentTokenStore;
use crate::acl::token_authority::TokenAuthorities;
use crate::callers::CallerLog;
use crate::callers::file::SavedCallers;
use crate::config::settings::Settings;
use crate::data_dir::DataDir;
use crate::data_dir::development::{claim_for_development, end_development};
use crate::gossip::start_lan_pool;
use crate::identity::security::NodeSecurity;
use crate::listeners::http_frontend::HttpFrontend;
use crate::listeners::sockets::{BoundSockets, ServedAddresses, bind_all};
use crate::live_settings::LiveSettings;
use crate::membership::{self, AdvertisedAddresses};
use crate::role::RunningRole;
use crate::start_context::StartContext;

/// The handles from which the services and the API are built.
pub(crate) struct Components {
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) record: Node,
    pub(crate) advertised: AdvertisedAddresses,
    pub(crate) served: ServedAddresses,
    pub(crate) security: NodeSecurity,
    /// The agent's own tokens.
    pub(crate) tokens: Arc<AgentTokenStore>,
    /// The resolved permissions of those tokens.
    pub(crate) authorities: Arc<TokenAuthorities>,
    /// The members of its datacenter.
    pub(crate) lan_pool: GossipPool,
    pub(crate) role: RunningRole,
    pub(crate) local_agent: LocalAgent,
    /// The hosts that have looked up each service.
    pub(crate) callers: Arc<CallerLog>,
    pub(crate) dns_config: LiveDnsConfig,
    pub(crate) frontend: HttpFrontend,
    /// The runtime that serves clients.
    pub(crate) request_runtime: Handle,
}

/// What the daemon must end at a shutdown, apart from the services.
pub(super) struct ComponentTasks {
    pub(super) local_agent: LocalAgentTasks,
    pub(super) gossip: GossipTasks,
    pub(super) data_dir: Option<DataDir>,
}

impl Components {
    /// On error, everything that was opened is closed.
    pub(super) async fn open(
        settings: Settings,
        request_runtime: Handle,
    ) -> anyhow::Result<(Self, ComponentTasks, BoundSockets)> {
        let is_unenrolled = settings.invitation.is_some() && settings.tls.files.is_none();
        anyhow::ensure!(!is_unenrolled, "an invitation needs a data_dir, and cannot be used with -dev");
        let (data_dir, node_id) = open_data_dir(&settings)?;
        let saved_callers = SavedCallers::load(settings.data_dir.as_deref(), &node_id);
        let security = NodeSecurity::load(&settings)?;
        let host_token = security.host_key.as_ref().map(HostKey::token);
        let tokens = Arc::new(AgentTokenStore::with_settings(&settings, host_token)?);
        if let Err(error) = Box::pin(security.catch_up_with_ca(&settings)).await {
            warn!(why = format!("{error:#}"), "failed to update the roots of the datacenter's CA");
        }
        let (bound, gossip) = bind_all(&settings, security.wan_tls().is_some(), &request_runtime)?;
        let record = membership::own_node_record(&settings, &node_id);
        let context = StartContext {
            settings: &settings,
            id: &node_id,
            advertised: &bound.advertised,
            data_dir: data_dir.as_ref(),
            probe_credentials: &security.probe_credentials,
            is_rehearsal: security.is_rehearsal(),
            follows_recorded_run: saved_callers.follows_recorded_run,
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
        role.apply_max_stale(&settings.dns);
        let address = bound.advertised.lan.ip();
        let datacenter = settings.datacenter.clone();
        let callers =
            Arc::new(CallerLog::new(record.name.clone(), datacenter, address, role.replica().cloned(), saved_callers));
        let components = Self {
            record,
            advertised: bound.advertised,
            served: bound.served_addresses(),
            security,
            frontend: HttpFrontend::new(tokens.clone(), authorities.authorizer.clone(), callers.clone(), &settings),
            callers,
            tokens,
            authorities,
            lan_pool: lan,
            role,
            local_agent,
            dns_config: initial_dns_config(&settings),
            request_runtime,
            settings: Arc::new(LiveSettings::new(settings)),
        };
        Ok((components, ComponentTasks { local_agent: running_agent, gossip: lan_tasks, data_dir }, bound))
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
