//! Resolves recursors that are configured by name. As in Consul, they are resolved at startup and on reload. A failed
//! lookup does not prevent startup and is retried until it succeeds.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;
use tracing::warn;
use tribune_core::Backoff;

use super::RunningNode;
use crate::config::settings::Settings;
use crate::gossip::retry_join;

const DNS_PORT: u16 = 53;

/// Initial backoff after a failed lookup. Doubles up to [`RETRY_PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

impl RunningNode {
    /// Passes the named recursors to the DNS server as soon as they resolve.
    pub(crate) async fn follow_recursors(&self) {
        let mut backoff = Backoff::new(RETRY_PAUSE, RETRY_PAUSE_MAX);
        loop {
            let found_all = self.look_up_recursors(&self.settings.load_full()).await;
            let changed = self.dns_changed.notified();
            if found_all {
                changed.await;
                backoff.reset();
            } else if timeout(backoff.delay(), changed).await.is_err() {
                backoff.next_delay();
            }
        }
    }

    /// Returns whether all were found.
    async fn look_up_recursors(&self, settings: &Settings) -> bool {
        let mut dns = settings.dns.clone();
        let mut found_all = true;
        if !settings.named_recursors.is_empty() {
            dns.recursors.clear();
        }
        for name in &settings.named_recursors {
            match retry_join::resolve_address(name, DNS_PORT).await {
                Ok(found) => {
                    let address = found.into_iter().min_by_key(SocketAddr::is_ipv6);
                    dns.recursors.extend(address.filter(|address| !dns.recursors.contains(address)));
                }
                Err(error) => {
                    warn!(%error, "failed to resolve recursor; skipping it until its name resolves");
                    found_all = false;
                }
            }
        }
        self.parts.dns_config.replace(dns);
        found_all
    }
}
