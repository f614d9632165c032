//! What the parts of a node are started with.

use std::sync::Arc;

use tokio::runtime::Handle;
use tribune_gossip::GossipPool;
use tribune_local::{LocalAgent, ProbeCredentials, StoreLocation};

use super::role::RunningRole;
use super::token_authority::TokenAuthorities;
use crate::data_dir::DataDir;
use crate::membership::AdvertisedAddresses;
use crate::runtimes::run_on;
use crate::settings::Settings;

/// The folder of the agent's own list in the data directory.
const LOCAL_AGENT_FOLDER: &str = "local";

/// What the parts of a node are started with.
pub(crate) struct StartContext<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) id: &'a str,
    pub(crate) advertised: &'a AdvertisedAddresses,
    pub(crate) data_dir: Option<&'a DataDir>,
    /// Whom health checks trust, and what they show.
    pub(crate) probe_credentials: &'a ProbeCredentials,
    /// The runtime that answers clients' requests.
    pub(crate) request_runtime: &'a Handle,
}

impl StartContext<'_> {
    /// Starts what keeps this node's own services and checks.
    pub(crate) async fn start_local_agent(
        &self,
        (role, lan): (&RunningRole, &GossipPool),
        authorities: Arc<TokenAuthorities>,
        record: tribune_core::Node,
    ) -> anyhow::Result<(LocalAgent, tribune_local::LocalAgentTasks)> {
        let (catalog, lan) = (role.catalog(), lan.clone());
        let node_count = move || lan.members().len();
        let store = match self.data_dir {
            Some(data_dir) => StoreLocation::Directory(data_dir.create_folder(LOCAL_AGENT_FOLDER)?),
            None => StoreLocation::Memory,
        };
        let settings = self.settings;
        let config = tribune_local::Config {
            checks: settings.checks,
            alerts: settings.alerts.clone(),
            probe_credentials: self.probe_credentials.clone(),
            ..tribune_local::Config::new(record, store)
        };
        let definitions = settings.definitions.clone();
        let started = LocalAgent::start_with_authorizer(config, (catalog, authorities), node_count, definitions);
        Ok(run_on(self.request_runtime, started).await?)
    }
}
