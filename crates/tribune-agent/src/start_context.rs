//! The shared context for starting a node's components.

use std::sync::Arc;

use tokio::runtime::Handle;
use tribune_gossip::GossipPool;
use tribune_local::{LocalAgent, ProbeCredentials, StoreLocation};

use crate::acl::token_authority::TokenAuthorities;
use crate::config::settings::Settings;
use crate::data_dir::{DataDir, import_consul_registrations, needs_consul_import};
use crate::membership::AdvertisedAddresses;
use crate::node::role::RunningRole;
use crate::runtimes::run_on;

/// The local agent's subdirectory of the data directory.
const LOCAL_AGENT_FOLDER: &str = "local";

/// The inputs for starting a node's components.
pub(crate) struct StartContext<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) id: &'a str,
    pub(crate) advertised: &'a AdvertisedAddresses,
    pub(crate) data_dir: Option<&'a DataDir>,
    /// The trusted CAs and the client certificate for health checks.
    pub(crate) probe_credentials: &'a ProbeCredentials,
    /// The runtime that serves client requests.
    pub(crate) request_runtime: &'a Handle,
}

impl StartContext<'_> {
    /// Starts the local agent, which manages this node's services and checks.
    pub(crate) async fn start_local_agent(
        &self,
        role: &RunningRole,
        lan: &GossipPool,
        authorities: Arc<TokenAuthorities>,
        record: tribune_core::Node,
    ) -> anyhow::Result<(LocalAgent, tribune_local::LocalAgentTasks)> {
        let catalog = role.catalog();
        let lan = lan.clone();
        let node_count = move || lan.members().len();
        let store = match self.data_dir {
            Some(data_dir) => StoreLocation::Directory(data_dir.create_folder(LOCAL_AGENT_FOLDER)?),
            None => StoreLocation::Memory,
        };
        let settings = self.settings;
        let imports = needs_consul_import(self.settings);
        let config = tribune_local::Config {
            checks: settings.checks,
            alerts: settings.alerts.clone(),
            probe_credentials: self.probe_credentials.clone(),
            starts_suspended: imports || settings.takeover.agent.is_some(),
            ..tribune_local::Config::new(record, store)
        };
        let definitions = settings.definitions.clone();
        let started = LocalAgent::start_with_authorizer(config, catalog, authorities, node_count, definitions);
        let (agent, mut tasks) = run_on(self.request_runtime, started).await?;
        if imports {
            import_consul_registrations(settings, &agent).await?;
            tasks.resume_sync_after_first_results();
        }
        Ok((agent, tasks))
    }
}
