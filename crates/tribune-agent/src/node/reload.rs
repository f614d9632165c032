//! Reading the configuration again while the node runs: what changes at once, and what needs a restart.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use tracing::{info, warn};

use super::RunningNode;
use crate::membership;
use crate::settings::Settings;

const STOPPING: &str = "the agent is stopping";

impl RunningNode {
    /// Reads all sources again and applies what can be applied. After an error the node goes on with what it had.
    pub(crate) async fn reload(&self) -> anyhow::Result<()> {
        let _one_at_a_time = self.reload_permit.acquire().await.context(STOPPING)?;
        let Some(sources) = &self.parts.sources else { return Ok(()) };
        let sources = sources.clone();
        // Folders of files may be on a slow disk, and hold much.
        let reading = tokio::task::spawn_blocking(move || Settings::read(&sources));
        let (read, warnings) = reading
            .await
            .context(STOPPING)?
            .map_err(|error| anyhow!("the configuration was not taken over, the old one stays in force:\n{error}"))?;
        for warning in &warnings {
            warn!(place = %warning.place, "{}", warning.text);
        }
        let old = self.settings.load_full();
        let (mut new, tls) = (Settings::clone(&old), read.tls.clone());
        for key in new.take_over(read) {
            warn!(key, "this key was changed; restart the agent to apply it");
        }
        // First what can fail: otherwise a second attempt would find the rest taken over and half of it not applied.
        self.parts
            .security
            .reload(&tls)
            .map_err(|error| anyhow!("the certificates were not taken over, the old ones stay in force: {error}"))?;
        self.announce_certificate_end().await;
        let new = Arc::new(new);
        self.parts
            .local_agent
            .reload(new.definitions.clone())
            .await
            .map_err(|error| anyhow!("the services and checks of the configuration were not taken over: {error}"))?;
        self.settings.store(new.clone());
        self.parts.tokens.reconfigure(new.acl.tokens.clone());
        if new.named_recursors.is_empty() {
            self.parts.dns_config.replace(new.dns.clone());
        }
        self.dns_changed.notify_one();
        self.parts.log.set_level(new.logging.level);
        self.parts.watches.replace(new.watches.clone());
        if old.http != new.http
            || old.api != new.api
            || old.entry != new.entry
            || old.ui_session_ttl != new.ui_session_ttl
        {
            self.update_frontend();
        }
        if old.identity.meta != new.identity.meta {
            let record = membership::own_node_record(&new, &self.record.id);
            if let Err(error) = self.parts.local_agent.update_node(record).await {
                warn!(error = error.reason(), "the node's metadata could not be written to the catalog yet");
            }
        }
        info!(
            services = new.definitions.services.len(),
            checks = new.definitions.checks.len(),
            "configuration reloaded: log level, services, checks, watches, tokens, node_meta, DNS and HTTP answers, metrics filter"
        );
        Ok(())
    }

    /// Tells the other members when the certificate that is used from now on ends.
    async fn announce_certificate_end(&self) {
        if let Some((name, ends)) = self.parts.security.certificate_end_tag()
            && let Err(error) = self.parts.lan_pool.set_tag(&name, Some(ends)).await
        {
            warn!(%error, "could not announce to the members when the new certificate ends");
        }
    }
}
