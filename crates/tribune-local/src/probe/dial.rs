//! Name resolution and TCP connections for all network probes.
//!
//! Nothing is cached or pooled, because an old connection would pass even if the server had stopped accepting new ones.
//! No proxy is used, because it would see the check's credentials, and its health would count as the service's.
//!
//! Every network probe must resolve and connect here, and a check's credentials go only to its own host.

use std::io::{Error, ErrorKind, Result};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::sleep;

/// Head start of each connection attempt over the next one, as in Happy Eyeballs (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of concurrent connection attempts of one probe. Each uses a file descriptor.
const ATTEMPTS_MAX: usize = 8;

/// A plaintext or TLS byte stream.
pub(super) trait ProbeStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ProbeStream for T {}

/// Connects to the first address of `host:port` that accepts.
pub(super) async fn connect(address: &str) -> Result<TcpStream> {
    let stream = race_attempts(resolve(address, "tcp").await?, TcpStream::connect).await?;
    // This can fail if the server has already closed the connection, which still passes a TCP check.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Returns the addresses of `host:port` in the system's order of preference. The port may be the name of a service that
/// uses `protocol`. Errors do not quote the address, which may be part of a password in a malformed URL.
pub(super) async fn resolve(address: &str, protocol: &str) -> Result<Vec<SocketAddr>> {
    let (host, port) = split_host_port(address);
    let port: u16 = match port.parse() {
        Ok(number) => number,
        Err(_) => {
            let services = tokio::fs::read_to_string("/etc/services").await.unwrap_or_default();
            find_port(&services, port, protocol).ok_or_else(|| Error::other("the port is missing or invalid"))?
        }
    };

    // Applications register the wildcard address that they listen on, even on a host without IPv6.
    if host.parse::<Ipv6Addr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Ok(vec![(Ipv6Addr::LOCALHOST, port).into(), (Ipv4Addr::LOCALHOST, port).into()]);
    }
    Ok(lookup_host((host, port)).await?.collect())
}

/// Returns the host, without brackets, and the port, which may be empty. An empty host means this host.
pub(super) fn split_host_port(address: &str) -> (&str, &str) {
    let (host, port) = address.rsplit_once(':').filter(|_| !address.ends_with(']')).unwrap_or((address, ""));
    match host.trim_matches(['[', ']']) {
        "" => ("127.0.0.1", port),
        host => (host, port),
    }
}

/// Returns the error for a name without addresses.
pub(super) fn no_addresses() -> Error {
    Error::new(ErrorKind::NotFound, "the hostname resolved to no addresses")
}

/// Looks up a service name in text with the format of `/etc/services`.
fn find_port(services: &str, name: &str, protocol: &str) -> Option<u16> {
    services.lines().find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let (port, listed_protocol) = words.clone().nth(1)?.split_once('/')?;
        let is_match = listed_protocol == protocol && words.any(|word| word.eq_ignore_ascii_case(name));
        if is_match { port.parse().ok() } else { None }
    })
}

/// Starts the next attempt whenever one fails or is slow, so that an address that drops packets cannot use up the
/// check's timeout.
async fn race_attempts<T, F: Future<Output = Result<T>>>(
    mut addresses: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T> {
    // A whole address family is often unreachable, so the other one gets the second attempt.
    if let Some(other) = addresses.iter().position(|address| address.is_ipv4() != addresses[0].is_ipv4()) {
        addresses[1..=other].rotate_right(1);
    }

    let mut waiting = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = no_addresses();
    loop {
        if let Some(address) = waiting.next() {
            attempts.push(attempt(address));
        }
        let can_start_more = !waiting.as_slice().is_empty() && attempts.len() < ATTEMPTS_MAX;
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                // A refusal says more about the service than an unusable address family does.
                Some(Err(_)) if failure.kind() == ErrorKind::ConnectionRefused => {}
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = sleep(ATTEMPT_DELAY), if can_start_more => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Port 1 accepts, port 2 refuses, port 3 has no route, and the others drop packets.
    async fn race(addresses: &[&str]) -> Result<Duration> {
        let start = Instant::now();
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let attempt = |address: SocketAddr| async move {
            match address.port() {
                1 => Ok(start.elapsed()),
                2 => Err(Error::from(ErrorKind::ConnectionRefused)),
                3 => Err(Error::from(ErrorKind::NetworkUnreachable)),
                _ => std::future::pending().await,
            }
        };
        race_attempts(addresses, attempt).await
    }

    #[tokio::test(start_paused = true)]
    async fn one_working_address_is_enough() {
        assert_eq!(race(&["10.0.0.1:2", "10.0.0.2:1"]).await.unwrap(), Duration::ZERO);
        assert_eq!(race(&["10.0.0.1:9", "10.0.0.2:1"]).await.unwrap(), ATTEMPT_DELAY);
        assert_eq!(race(&["[::2]:9", "[::3]:9", "[::4]:9", "10.0.0.1:1"]).await.unwrap(), ATTEMPT_DELAY);
        assert_eq!(race(&["10.0.0.1:2", "[::2]:3"]).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert_eq!(race(&[]).await.unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn wildcard_and_bracketed_hosts_reach_an_ipv4_listener() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for host in ["", "0.0.0.0", "[::]", "[127.0.0.1]", "[localhost]"] {
            connect(&format!("{host}:{port}")).await.expect(host);
        }
    }

    #[test]
    fn a_port_can_be_a_service_name() {
        let services = "# ports\n\nntp 123/udp\nhttp\t80/tcp  www # web\n";
        let found = ["http", "WWW", "web", "ntp", ""].map(|name| find_port(services, name, "tcp"));
        assert_eq!(found, [Some(80), Some(80), None, None, None]);
    }
}
