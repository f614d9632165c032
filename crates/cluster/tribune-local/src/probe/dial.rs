//! Name resolution and TCP connections for all network probes.
//!
//! Nothing is cached or pooled, because an old connection would pass even if the server had stopped accepting new ones.
//! No proxy is used, because it would see the check's credentials, and its health would count as the service's.
//!
//! Every network probe must resolve and connect here, and a check's credentials go only to its own host.

use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};
use tribune_core::check::ProbeContact;

use super::allowed_networks::ProbeNetworks;
use super::shortage::ResourceShortage;
use super::stopwatch::ProbeStopwatch;

/// Head start of each connection attempt over the next one, as in Happy Eyeballs (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of concurrent connection attempts of one probe. Each uses a file descriptor.
const ATTEMPTS_MAX: usize = 8;

/// A plaintext or TLS byte stream.
pub(super) trait ProbeStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ProbeStream for T {}

/// Makes the connections of one probe. By default it connects to any address.
#[derive(Default)]
pub(super) struct Dialer {
    restriction: Option<DialRestriction>,
    contact: Mutex<ProbeContact>,
    /// The permit for the first lookup, if the probe has had to wait for one.
    reserved_lookup: Mutex<Option<OwnedSemaphorePermit>>,
    is_postponed: AtomicBool,
    stopwatch: Mutex<ProbeStopwatch>,
    /// What has kept this attempt from its target.
    shortage: Mutex<Option<ResourceShortage>>,
}

/// The limits on a probe whose target was chosen on another host.
#[derive(Clone)]
pub(super) struct DialRestriction {
    pub(super) networks: Arc<ProbeNetworks>,
    /// Limits the threads that wait for the system's resolver, which go on after their probe has timed out.
    pub(super) lookups: Arc<Semaphore>,
}

impl Dialer {
    pub(super) fn restricted(restriction: DialRestriction, reserved_lookup: Option<OwnedSemaphorePermit>) -> Self {
        Self { restriction: Some(restriction), reserved_lookup: Mutex::new(reserved_lookup), ..Self::default() }
    }

    /// Returns whether the probe has ended before sending anything, because there was no room for its lookup.
    pub(super) fn is_postponed(&self) -> bool {
        self.is_postponed.load(Ordering::Relaxed)
    }

    /// Starts the time of an attempt.
    pub(super) fn start_attempt(&self) {
        *self.stopwatch.lock() = ProbeStopwatch::default();
    }

    /// Returns the time that the attempt has taken, without its lookups.
    pub(super) fn elapsed(&self) -> Duration {
        self.stopwatch.lock().elapsed()
    }

    /// Runs an attempt until it has [taken](Self::elapsed) `time`.
    pub(super) async fn run_within<T>(&self, time: Duration, attempt: impl Future<Output = T>) -> Option<T> {
        let mut attempt = pin!(attempt);
        loop {
            if let Ok(result) = timeout(time.saturating_sub(self.elapsed()), &mut attempt).await {
                return Some(result);
            }
            if self.elapsed() >= time {
                return None;
            }
        }
    }

    /// Returns the shortage that makes the failure of the attempt meaningless, if there was one.
    pub(super) fn take_shortage(&self) -> Option<ResourceShortage> {
        self.shortage.lock().take()
    }

    /// Records the cause of a failure, if it is a shortage.
    pub(super) fn note_shortage(&self, shortage: Option<ResourceShortage>) {
        if shortage.is_some() {
            *self.shortage.lock() = shortage;
        }
    }

    /// Connects to the first address of `host:port` that accepts.
    pub(super) async fn connect(&self, address: &str) -> Result<TcpStream> {
        let addresses = self.resolve(address, "tcp").await?;
        let connect = |target: SocketAddr| async move {
            let connected = TcpStream::connect(target).await;
            connected.inspect_err(|error| self.note_shortage(ResourceShortage::of_connection(error, target)))
        };
        let stream = self.note_outcome(race_attempts(addresses, connect).await)?;
        // That another address could not be tried no longer matters.
        self.take_shortage();
        // This can fail if the server has already closed the connection, which still passes a TCP check.
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }

    /// Returns the allowed addresses of `host:port` in the system's order of preference. The port may be the name of a
    /// service that uses `protocol`. Errors do not quote the address, which may be part of a password in a malformed URL.
    pub(super) async fn resolve(&self, address: &str, protocol: &str) -> Result<Vec<SocketAddr>> {
        let (host, port) = split_host_port(address);
        let port: u16 = match port.parse() {
            Ok(number) => number,
            Err(_) => {
                let services = tokio::fs::read_to_string("/etc/services").await;
                let services = services.inspect_err(|error| self.note_shortage(ResourceShortage::of(error)));
                let services = services.unwrap_or_default();
                find_port(&services, port, protocol).ok_or_else(|| Error::other("the port is missing or invalid"))?
            }
        };

        self.note_contact(ProbeContact::Silent);
        let mut addresses = self.look_up(host, port).await?;
        if let Some(restriction) = &self.restriction {
            // The caller connects to these very addresses, so a second lookup cannot change the target.
            addresses.retain(|address| restriction.networks.allows(address.ip()));
            if addresses.is_empty() {
                self.note_contact(ProbeContact::Forbidden);
                return Err(Error::new(ErrorKind::PermissionDenied, "the address is not in external_checks.networks"));
            }
        }
        Ok(addresses)
    }

    /// Returns how far the probe has got.
    pub(super) fn contact(&self) -> ProbeContact {
        *self.contact.lock()
    }

    /// Records progress. Once the target has answered, what happens after a redirect does not count.
    pub(super) fn note_contact(&self, contact: ProbeContact) {
        let mut noted = self.contact.lock();
        if *noted != ProbeContact::Answered {
            *noted = contact;
        }
    }

    /// Records whether the outcome of a network operation is an answer, as a refusal is, and passes it on.
    pub(super) fn note_outcome<T>(&self, outcome: Result<T>) -> Result<T> {
        let is_answer =
            |error: &Error| matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset);
        if outcome.as_ref().err().is_none_or(is_answer) {
            self.note_contact(ProbeContact::Answered);
        }
        outcome
    }

    async fn look_up(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>> {
        match host.parse::<IpAddr>() {
            // Applications register the wildcard address that they listen on, even on a host without IPv6.
            Ok(IpAddr::V6(Ipv6Addr::UNSPECIFIED)) => {
                return Ok(vec![(Ipv6Addr::LOCALHOST, port).into(), (Ipv4Addr::LOCALHOST, port).into()]);
            }
            Ok(ip) => return Ok(vec![(ip, port).into()]),
            Err(_) => {}
        }
        self.stopwatch.lock().start_lookup();
        let found = self.ask_resolver(host, port).await;
        self.stopwatch.lock().finish_lookup();
        found
    }

    async fn ask_resolver(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>> {
        let permit = self.lookup_permit().await?;
        let target = (host.to_owned(), port);
        let (sender, result) = oneshot::channel();
        // The runtime's pool would hide that no thread can be started, and slow lookups would delay its other work.
        let started = std::thread::Builder::new().name("check-lookup".to_owned()).spawn(move || {
            let found: Result<Vec<SocketAddr>> = target.to_socket_addrs().map(Iterator::collect);
            let shortage = if found.is_err() { ResourceShortage::of_lookup() } else { None };
            drop(permit);
            // The probe may have ended.
            let _ = sender.send((found, shortage));
        });
        started.inspect_err(|error| self.note_shortage(ResourceShortage::of(error)))?;
        let (found, shortage) = result.await.map_err(Error::other)?;
        self.note_shortage(shortage);
        found
    }

    /// Fails instead of waiting, or names that hang in the resolver would use up the timeouts of healthy targets.
    async fn lookup_permit(&self) -> Result<Option<OwnedSemaphorePermit>> {
        let Some(restriction) = &self.restriction else { return Ok(None) };
        let lookups = restriction.lookups.clone();
        if self.contact() == ProbeContact::Answered {
            // This is a redirect, and starting again would repeat a request.
            return Ok(lookups.acquire_owned().await.ok());
        }
        let permit = self.reserved_lookup.lock().take().or_else(|| lookups.try_acquire_owned().ok());
        if permit.is_none() {
            self.is_postponed.store(true, Ordering::Relaxed);
            return Err(Error::other("too many names are being resolved"));
        }
        Ok(permit)
    }
}

/// Returns the host, without brackets, and the port, which may be empty. An empty host means this host.
pub(super) fn split_host_port(address: &str) -> (&str, &str) {
    let (host, port) = match address.rsplit_once(':') {
        // A final bracket means that the colon is part of an IPv6 address.
        Some(parts) if !address.ends_with(']') => parts,
        _ => (address, ""),
    };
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
            Dialer::default().connect(&format!("{host}:{port}")).await.expect(host);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_does_not_count_a_lookup_unless_it_hangs() {
        let second = Duration::from_secs(1);
        for (lookup, response, ends_in_time, expected) in [
            (5 * second, second, true, 6 * second),
            (5 * second, 9 * second, false, 7 * second),
            (99 * second, second, false, tribune_core::NAME_LOOKUP_TIMEOUT + 2 * second),
        ] {
            let dialer = Dialer::default();
            let start = Instant::now();
            let attempt = async {
                dialer.stopwatch.lock().start_lookup();
                sleep(lookup).await;
                dialer.stopwatch.lock().finish_lookup();
                sleep(response).await;
            };
            assert_eq!(dialer.run_within(2 * second, attempt).await.is_some(), ends_in_time);
            assert_eq!(start.elapsed(), expected);
        }
    }

    #[test]
    fn a_port_can_be_a_service_name() {
        let services = "# ports\n\nntp 123/udp\nhttp\t80/tcp  www # web\n";
        let found = ["http", "WWW", "web", "ntp", ""].map(|name| find_port(services, name, "tcp"));
        assert_eq!(found, [Some(80), Some(80), None, None, None]);
    }
}
