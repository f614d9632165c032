//! Resolves recursors that are configured by name. As in Consul, they are resolved at startup and on reload. A failed
//! lookup does not prevent startup and is retried until it succeeds.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, warn};
use tribune_core::Backoff;
use tribune_dns::LiveDnsConfig;

use crate::host_port::resolve_address;
use crate::live_settings::RecursorSettings;

const DNS_PORT: u16 = 53;

/// Initial backoff after a failed lookup. Doubles up to [`RETRY_PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Passes the named recursors to the DNS server as soon as they resolve, and again after each reload.
pub(crate) async fn follow_recursors(mut settings: watch::Receiver<RecursorSettings>, dns_config: LiveDnsConfig) {
    loop {
        let current = settings.borrow_and_update().clone();
        let publish = |recursors: Vec<SocketAddr>| {
            let mut dns = current.dns.clone();
            if !current.names.is_empty() {
                dns.recursors = recursors;
            }
            dns_config.replace(dns);
        };
        let resolve = |name: String| async move { resolve_address(&name, DNS_PORT).await };
        let reloaded = tokio::select! {
            biased;
            reloaded = settings.changed() => reloaded,
            () = resolve_all(&current.names, resolve, publish) => settings.changed().await,
        };
        if reloaded.is_err() {
            return;
        }
    }
}

/// Retries each name until it resolves. Publishes the addresses after the first round and after any that found more.
async fn resolve_all<E: Display, F: Future<Output = Result<Vec<SocketAddr>, E>>>(
    names: &[String],
    resolve: impl Fn(String) -> F,
    mut publish: impl FnMut(Vec<SocketAddr>),
) {
    let mut backoff = Backoff::new(RETRY_PAUSE, RETRY_PAUSE_MAX);
    let mut found: Vec<Option<SocketAddr>> = vec![None; names.len()];
    let mut published: Option<Vec<SocketAddr>> = None;
    loop {
        let mut recursors: Vec<SocketAddr> = Vec::new();
        for (name, address) in names.iter().zip(&mut found) {
            if address.is_none() {
                match resolve(name.clone()).await {
                    Ok(addresses) => *address = addresses.into_iter().min_by_key(SocketAddr::is_ipv6),
                    Err(error) if published.is_some() => debug!(%error, "the recursor still does not resolve"),
                    Err(error) => warn!(%error, "failed to resolve recursor; skipping it until its name resolves"),
                }
            }
            recursors.extend(address.filter(|address| !recursors.contains(address)));
        }
        if published.as_ref() != Some(&recursors) {
            publish(recursors.clone());
            published = Some(recursors);
        }
        if !found.contains(&None) {
            return;
        }
        sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_recursor_is_used_soon_after_a_long_outage_of_its_name() {
        let start = Instant::now();
        let outage = Duration::from_secs(600);
        let [late, early] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], DNS_PORT)));
        let resolve = |name: String| async move {
            match name.as_str() {
                "late" if start.elapsed() >= outage => Ok(vec![late]),
                "early" if start.elapsed().is_zero() => Ok(vec![early]),
                _ => Err("no such host"),
            }
        };
        let mut published = Vec::new();
        resolve_all(&["late".to_owned(), "early".to_owned()], resolve, |recursors| published.push(recursors)).await;
        assert_eq!(published, [vec![early], vec![late, early]]);
        assert!(start.elapsed() < outage + Duration::from_secs(6));
    }
}
