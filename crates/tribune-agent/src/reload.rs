//! Configuration reload: applies the reloadable settings and reports the other changes.

pub(crate) mod file_watch;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use tracing::{info, warn};
use tribune_api::agent::{RELOAD_FAILED_TAG, ZONE_TAG};
use tribune_dns::LiveDnsConfig;
use tribune_gossip::GossipPool;
use tribune_local::LocalAgent;

use crate::acl::agent_tokens::AgentTokenStore;
use crate::api::agent_self::left_out_definitions;
use crate::api::routers::ApiRouters;
use crate::config::ConfigSources;
use crate::config::settings::Settings;
use crate::identity::security::NodeSecurity;
use crate::live_settings::{LiveSettings, ReloadRequests, ReloadResult, STOPPING};
use crate::logging::LogHandle;
use crate::membership;
use crate::role::RunningRole;
use crate::watch::ConfiguredWatches;

/// The service that reloads, and the parts that a reload changes.
pub(crate) struct ConfigReloader {
    /// `None` if there is nothing to read again.
    pub(crate) sources: Option<ConfigSources>,
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) node_id: String,
    pub(crate) role: RunningRole,
    pub(crate) lan_pool: GossipPool,
    pub(crate) local_agent: LocalAgent,
    pub(crate) security: NodeSecurity,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) dns_config: LiveDnsConfig,
    pub(crate) log: LogHandle,
    pub(crate) watches: ConfiguredWatches,
    pub(crate) routers: ApiRouters,
}

impl ConfigReloader {
    /// Serves one request after another. A caller that gives up does not leave a reload half applied.
    pub(crate) async fn run(self, mut requests: ReloadRequests) {
        while let Some(reply) = requests.pending.recv().await {
            let result = self.apply_sources().await;

            // The agent keeps running, so nothing else would show that it cannot start again.
            requests.has_failed.send_replace(result.is_err());
            if let Some(server) = self.role.server() {
                server.local.announce_tag(RELOAD_FAILED_TAG, result.is_err().then(|| "1".to_owned())).await;
                let zone = self.settings.load().identity.zone().map(str::to_owned);
                server.local.announce_tag(ZONE_TAG, zone).await;
            }
            // The caller may be gone.
            let _ = reply.send(result);
        }
    }

    async fn apply_sources(&self) -> ReloadResult {
        let Some(sources) = self.sources.clone() else { return Ok(BTreeMap::new()) };
        // Configuration directories may be large or on a slow disk.
        let reading = tokio::task::spawn_blocking(move || Settings::read(&sources));
        let (read, warnings) = reading
            .await
            .context(STOPPING)?
            .map_err(|error| anyhow!("failed to reload the configuration, keeping the previous one:\n{error}"))?;
        for warning in &warnings {
            warn!(place = %warning.location, "{}", warning.text);
        }

        let old = self.settings.load_full();
        let mut new = Settings::clone(&old);
        let tls = read.tls.clone();
        new.apply_reloadable(read);

        // Run the fallible steps first. Otherwise a retry would see the new settings as current although only half were
        // applied.
        self.security
            .reload(&tls)
            .map_err(|error| anyhow!("failed to reload the certificates, keeping the previous ones: {error}"))?;
        self.announce_certificate_end(&old).await;

        let new = Arc::new(new);
        self.local_agent
            .reload(new.definitions.clone())
            .await
            .map_err(|error| anyhow!("failed to reload the configured services and checks: {error}"))?;
        self.settings.store(new.clone());
        let mut unapplied = new.unapplied.clone();
        let tokens = Arc::clone(&self.tokens);
        let configured = new.acl.tokens.clone();
        let stored = tokio::task::spawn_blocking(move || tokens.reconfigure(configured)).await.context(STOPPING)?;
        if let Err(error) = stored {
            let advice = format!("the new tokens are in use, but the replaced ones are still on disk: {error:#}");
            unapplied.insert("acl.tokens".to_owned(), advice);
        }
        for (key, advice) in &unapplied {
            warn!(%key, %advice, "this key was changed, but a reload cannot apply it");
        }
        unapplied.extend(left_out_definitions(&new));

        if new.named_recursors.is_empty() {
            self.dns_config.replace(new.dns.clone());
        }

        self.role.apply_max_stale(&new.dns);
        self.log.set_level(new.logging.level);
        self.watches.replace(new.watches.clone());
        if old.http != new.http
            || old.api != new.api
            || old.entry != new.entry
            || old.dns.zone.alt_domain != new.dns.zone.alt_domain
            || old.rates != new.rates
            || old.ui_session_ttl != new.ui_session_ttl
        {
            self.routers.install(&new);
        }

        if old.identity.meta != new.identity.meta || old.identity.locality != new.identity.locality {
            let record = membership::own_node_record(&new, &self.node_id);
            if let Err(error) = self.local_agent.update_node(record).await {
                warn!(error = error.reason(), "failed to sync node metadata to the catalog; will retry");
            }
        }

        info!(
            services = new.definitions.services.len(),
            checks = new.definitions.checks.len(),
            "configuration reloaded: log level, services, checks, watches, tokens, node_meta, DNS and HTTP \
             settings, metrics filter"
        );
        Ok(unapplied)
    }

    /// Advertises the expiry of the current certificate to the other members.
    async fn announce_certificate_end(&self, settings: &Settings) {
        if let Some((name, expires_at)) = self.security.certificate_end_tag(settings)
            && let Err(error) = self.lan_pool.set_tag(&name, Some(expires_at)).await
        {
            warn!(%error, "failed to advertise the new certificate's expiry");
        }
    }
}
