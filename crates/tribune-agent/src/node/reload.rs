//! Configuration reload: applies the reloadable settings and reports the other changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, anyhow};
use tracing::{info, warn};
use tribune_api::agent::{RELOAD_FAILED_TAG, ZONE_TAG};

use super::RunningNode;
use super::agent_self::left_out_definitions;
use super::role::RunningRole;
use crate::config::settings::Settings;
use crate::membership;

const STOPPING: &str = "the agent is stopping";

impl RunningNode {
    /// Rereads all sources and applies the reloadable settings. On error, the node keeps its previous configuration.
    ///
    /// Returns the keys and definitions that were not applied, each with the remedy or the reason.
    pub(crate) async fn reload(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let _one_at_a_time = self.reload_permit.acquire().await.context(STOPPING)?;
        let result = self.apply_sources().await;

        // The agent keeps running, so nothing else would show that it cannot start again.
        self.has_reload_failed.store(result.is_err(), Ordering::Relaxed);
        if let RunningRole::Server(server, _) = &self.parts.role {
            server.local.announce_tag(RELOAD_FAILED_TAG, result.is_err().then(|| "1".to_owned())).await;
            let zone = self.settings.load().identity.zone().map(str::to_owned);
            server.local.announce_tag(ZONE_TAG, zone).await;
        }
        result
    }

    async fn apply_sources(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let Some(sources) = &self.parts.sources else { return Ok(BTreeMap::new()) };
        let sources = sources.clone();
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
        self.parts
            .security
            .reload(&tls)
            .map_err(|error| anyhow!("failed to reload the certificates, keeping the previous ones: {error}"))?;
        self.announce_certificate_end(&old).await;

        let new = Arc::new(new);
        self.parts
            .local_agent
            .reload(new.definitions.clone())
            .await
            .map_err(|error| anyhow!("failed to reload the configured services and checks: {error}"))?;
        self.settings.store(new.clone());
        let mut unapplied = new.unapplied.clone();
        let tokens = Arc::clone(&self.parts.tokens);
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
            self.parts.dns_config.replace(new.dns.clone());
        }

        self.parts.role.apply_max_stale(&new.dns);
        self.dns_changed.notify_one();
        self.parts.log.set_level(new.logging.level);
        self.parts.watches.replace(new.watches.clone());
        if old.http != new.http
            || old.api != new.api
            || old.entry != new.entry
            || old.dns.zone.alt_domain != new.dns.zone.alt_domain
            || old.rates != new.rates
            || old.ui_session_ttl != new.ui_session_ttl
        {
            self.update_frontend();
        }

        if old.identity.meta != new.identity.meta || old.identity.locality != new.identity.locality {
            let record = membership::own_node_record(&new, &self.record.id);
            if let Err(error) = self.parts.local_agent.update_node(record).await {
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
        if let Some((name, expires_at)) = self.parts.security.certificate_end_tag(settings)
            && let Err(error) = self.parts.lan_pool.set_tag(&name, Some(expires_at)).await
        {
            warn!(%error, "failed to advertise the new certificate's expiry");
        }
    }
}
