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
use crate::local_server::LocalServer;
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
    pub(crate) async fn run(self, requests: ReloadRequests) {
        let server = self.role.server().map(|server| &server.local);
        serve_reloads(requests, server, &self.settings, || Box::pin(self.apply_sources())).await;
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
        if changes_routers(&old, &new) {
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

/// Serves one request after another. A caller that gives up does not leave a reload half applied.
async fn serve_reloads<F: Future<Output = ReloadResult>>(
    mut requests: ReloadRequests,
    server: Option<&LocalServer>,
    settings: &LiveSettings,
    reload: impl Fn() -> F,
) {
    while let Some(reply) = requests.pending.recv().await {
        let result = reload().await;

        // The agent keeps running, so nothing else would show that it cannot start again.
        requests.has_failed.send_replace(result.is_err());
        if let Some(server) = server {
            server.announce_tag(RELOAD_FAILED_TAG, result.is_err().then(|| "1".to_owned())).await;
            let zone = settings.load().identity.zone().map(str::to_owned);
            server.announce_tag(ZONE_TAG, zone).await;
        }
        // The caller may be gone.
        let _ = reply.send(result);
    }
}

/// Returns whether the settings differ in anything that the API's routers are built from.
fn changes_routers(old: &Settings, new: &Settings) -> bool {
    old.http != new.http
        || old.api != new.api
        || old.entry != new.entry
        || old.dns.zone.alt_domain != new.dns.zone.alt_domain
        || old.rates != new.rates
        || old.ui_session_ttl != new.ui_session_ttl
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::config::ConfigSource;
    use crate::live_settings::ReloadHandle;
    use crate::local_server::fixtures::start_local_server;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, tag_of, while_running};

    fn settings_of(text: &str) -> Settings {
        let files = vec![ConfigSource::Fragment(text.to_owned())];
        Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() }).unwrap().0
    }

    #[test]
    fn routers_are_rebuilt_only_for_their_own_settings() {
        let old = settings_of("");
        for (text, expected) in [
            ("", false),
            ("log_level = \"ERR\"", false),
            ("http_config { block_endpoints = [\"/v1/kv\"] }", true),
            ("alt_domain = \"example\"", true),
        ] {
            assert_eq!(changes_routers(&old, &settings_of(text)), expected, "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_announces_a_failure_until_a_reload_succeeds() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let server = start_local_server(&leader.replica, &mut lan).await;
        let settings = LiveSettings::new(settings_of(""));
        let (handle, requests) = ReloadHandle::new();
        let is_valid = Cell::new(false);
        let reload = || ready(if is_valid.get() { Ok(BTreeMap::new()) } else { Err(anyhow!("invalid")) });
        let tag = |name: &str| tag_of(&server.pool, 1, name);
        while_running(serve_reloads(requests, Some(&server), &settings, reload), async {
            assert!(handle.reload().await.is_err());
            assert!(handle.has_failed());
            eventually("the failure is announced", || tag(RELOAD_FAILED_TAG).is_some()).await;

            is_valid.set(true);
            settings.store(Arc::new(settings_of("locality { region = \"west\" zone = \"west-a\" }")));
            handle.reload().await.unwrap();
            assert!(!handle.has_failed());
            eventually("the new zone is announced", || tag(ZONE_TAG).as_deref() == Some("west-a")).await;
            assert_eq!(tag(RELOAD_FAILED_TAG), None);
        })
        .await;
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_reload_is_completed_after_its_caller_has_given_up() {
        const RELOAD_TIME: Duration = Duration::from_secs(2);
        let settings = LiveSettings::new(settings_of(""));
        let (handle, requests) = ReloadHandle::new();
        let completed = Cell::new(0);
        let reload = || async {
            sleep(RELOAD_TIME).await;
            completed.set(completed.get() + 1);
            ReloadResult::Ok(BTreeMap::new())
        };
        while_running(serve_reloads(requests, None, &settings, reload), async {
            assert!(timeout(RELOAD_TIME / 2, handle.reload()).await.is_err());
            handle.reload().await.unwrap();
            assert_eq!(completed.get(), 2);
        })
        .await;
    }
}
