//! Starts the local agent, and imports the registrations of a stopped Consul agent into it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use tracing::{info, warn};
use tribune_gossip::GossipPool;
use tribune_local::{LocalAgent, StoreLocation};
use tribune_os::DEFAULT_MODE;

use crate::acl::token_authority::TokenAuthorities;
use crate::config::settings::Settings;
use crate::data_dir::{IMPORT_DIR, LOCAL_AGENT_DIR, TAKEOVER_FILE, write_atomically};
use crate::role::RunningRole;
use crate::runtimes::run_on;
use crate::start_context::StartContext;

/// The file that exists once Consul's registrations have been imported.
const IMPORTED_FILE: &str = "consul-imported";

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
            Some(data_dir) => StoreLocation::Directory(data_dir.create_subdir(LOCAL_AGENT_DIR)?),
            None => StoreLocation::Memory,
        };
        let settings = self.settings;
        let import_source = find_consul_import(self.settings);
        let config = tribune_local::Config {
            checks: settings.checks,
            logs_alerts: settings.alerts.log,
            probe_credentials: self.probe_credentials.clone(),
            boot_id: Some(boot_id()),
            starts_suspended: import_source.is_some() || settings.takeover.agent.is_some(),
            ..tribune_local::Config::new(record, store)
        };

        let definitions = settings.definitions.clone();
        let started = LocalAgent::start_with_authorizer(config, catalog, authorities, node_count, definitions);
        let (agent, mut tasks) = run_on(self.request_runtime, Box::pin(started)).await?;
        if let Some(source) = import_source {
            import_consul_registrations(&source, settings, &agent).await?;
            tasks.resume_sync_after_first_results();
        }
        Ok((agent, tasks))
    }
}

/// Returns the directory with the registrations of a stopped Consul agent, if this agent has yet to import them. A
/// takeover imports them later.
fn find_consul_import(settings: &Settings) -> Option<PathBuf> {
    if settings.takeover.agent.is_some() {
        return None;
    }
    let own = settings.data_dir.as_ref()?;
    if own.join(IMPORT_DIR).exists() {
        return Some(own.join(IMPORT_DIR));
    }
    let is_done = [IMPORTED_FILE, TAKEOVER_FILE].iter().any(|name| own.join(name).exists());
    if is_done { None } else { settings.consul_data_dir.clone() }
}

/// Imports the services and checks that were registered through Consul's API.
async fn import_consul_registrations(consul: &Path, settings: &Settings, agent: &LocalAgent) -> anyhow::Result<()> {
    let Some(own) = &settings.data_dir else { return Ok(()) };
    let imported = tribune_takeover::read_registrations(consul).map_err(|reason| anyhow!("data_dir: {reason}"))?;
    let services = imported.services.len();
    let checks = imported.checks.len();
    let in_mesh = imported.services.iter().filter(|(instance, _)| instance.mesh.is_some());
    let in_mesh: Vec<_> = in_mesh.map(|(instance, _)| instance.id.to_string()).collect();
    agent.import_registrations(imported).await?;
    if consul == own.join(IMPORT_DIR) {
        // If it came back after a power failure, it would replace newer registrations.
        let removed = std::fs::remove_dir_all(consul).and_then(|()| tribune_os::sync_directory(own));
        removed.with_context(|| format!("cannot remove {}", consul.display()))?;
    } else {
        write_atomically(&own.join(IMPORTED_FILE), "", DEFAULT_MODE)?;
    }
    info!(services, checks, from = %consul.display(), "imported the registrations of Consul's agent");
    if !in_mesh.is_empty() {
        warn!(
            services = in_mesh.join(", "),
            "imported proxies and gateways, which Tribune lists but does not configure"
        );
    }
    Ok(())
}

/// Identifies the current boot of the host. If that is unknown, every start counts as a reboot, because a saved result
/// could otherwise keep a service healthy that has not started again.
fn boot_id() -> String {
    tribune_os::boot_id().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the boot ID, so check results will not survive a restart of the agent");
        uuid::Uuid::new_v4().to_string()
    })
}
