//! The addresses of other hosts, as written for joins, recursors and metrics sinks.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use tokio::net::lookup_host;
use tokio::time::timeout;
use tribune_core::{contains_invitation, fill_empty_host};

/// Timeout for resolving one name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Splits `host`, `host:port`, `[host]`, `[host]:port` or a bare IPv6 address into the host and the port, if any.
pub(crate) fn split_host_port(text: &str) -> (&str, Option<&str>) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, rest)) => rest.strip_prefix(':').map_or((text, None), |port| (host, Some(port))),
        None => match text.split_once(':') {
            Some((host, port)) if !port.contains(':') => (host, Some(port)),
            _ => (text, None),
        },
    }
}

/// Parses an address that needs no lookup. An IPv4-mapped address becomes the IPv4 address.
pub(crate) fn parse_literal_address(text: &str, default_port: u16) -> Option<SocketAddr> {
    let text = fill_empty_host(text);
    let (host, port) = split_host_port(&text);
    let port = port.map_or(Ok(default_port), str::parse).ok()?;
    Some(SocketAddr::new(host.parse::<IpAddr>().ok()?.to_canonical(), port))
}

/// Returns the addresses whose host is a DNS name.
pub(crate) fn named_addresses(addresses: &[String]) -> Vec<String> {
    addresses.iter().filter(|address| address.parse::<SocketAddr>().is_err()).cloned().collect()
}

/// Resolves an IP address, with or without a zone, or a hostname. The port is optional. The result is not empty.
pub(crate) async fn resolve_host(text: &str, default_port: u16) -> anyhow::Result<Vec<SocketAddr>> {
    if let Some(address) = parse_literal_address(text, default_port) {
        return Ok(vec![address]);
    }
    // An auto-join provider can return any text, and resolvers log the names that they receive.
    ensure!(!contains_invitation(text), "an invitation is not an address: set invitation or invitation_file instead");
    let not_found =
        |reason: String| anyhow!("{text:?} does not resolve to an address: {reason}; check the name, or use host:port");
    let (host, port) = match split_host_port(text) {
        (host, Some(port)) => (host, port.parse().map_err(|_| not_found(format!("{port:?} is not a port")))?),
        (host, None) => (host, default_port),
    };
    match timeout(LOOKUP_TIMEOUT, lookup_host((host, port))).await {
        Ok(Ok(found)) => {
            let found: Vec<SocketAddr> = found.collect();
            if found.is_empty() { Err(not_found("the lookup returned no addresses".to_owned())) } else { Ok(found) }
        }
        Ok(Err(error)) => Err(not_found(error.to_string())),
        Err(_) => Err(not_found(format!("no answer within {} s", LOOKUP_TIMEOUT.as_secs()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_invitation_is_not_resolved() {
        let error = resolve_host(&format!("tribune-invite-{}:8301", "a".repeat(200)), 0).await.unwrap_err();
        assert!(error.to_string().starts_with("an invitation is not an address"), "{error}");
    }
}
