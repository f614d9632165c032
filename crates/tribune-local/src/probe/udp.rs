//! UDP checks: send an empty datagram. Both a response and a timeout pass, because many services ignore empty
//! datagrams. An ICMP error, which means that nothing is listening, makes the check critical.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};
use tribune_core::CheckDefinition;
use tribune_core::check::ProbeContact;

use super::ProbeResult;
use super::dial::{self, Dialer};

pub(super) async fn probe(definition: &CheckDefinition, dialer: &Dialer, time: Duration) -> ProbeResult {
    let address = definition.udp.as_str();
    // This timeout passes the check, so it must fire before the overall probe timeout, which fails it.
    match send_datagram(address, dialer, Instant::now() + time.mul_f64(0.9)).await {
        Err(error) => ProbeResult::critical(format!("UDP connect {address}: {error}")),
        Ok(()) => ProbeResult::passing(format!("UDP connect {address}: Success")),
    }
}

/// Only the wait for a response ends at `until`, because a name that does not resolve in time must not pass.
async fn send_datagram(address: &str, dialer: &Dialer, until: Instant) -> std::io::Result<()> {
    // Only one address is tried. Like Go, prefer IPv4.
    let addresses = dialer.resolve(address, "udp").await?;
    let target = addresses.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or_else(dial::no_addresses)?;
    let local: SocketAddr = match target {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(target).await?;
    socket.send(&[]).await?;
    let mut response = [0; 64];
    match timeout_at(until, socket.recv(&mut response)).await {
        Ok(received) => dialer.note_outcome(received).map(|_| ()),
        Err(_) => {
            dialer.note_contact(ProbeContact::Inconclusive);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_resolver_is_not_taken_for_a_silent_service() {
        // The lookup waits behind a task that occupies the only blocking thread.
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
        let (_release, released) = std::sync::mpsc::channel::<()>();
        let _occupant = runtime.spawn_blocking(move || released.recv());
        let definition = CheckDefinition { udp: "localhost:9".into(), ..CheckDefinition::default() };
        let dialer = Dialer::default();
        let probing = probe(&definition, &dialer, Duration::ZERO);
        let ended = runtime.block_on(async { tokio::time::timeout(Duration::from_millis(10), probing).await });
        assert!(ended.is_err(), "only the caller's timeout, which fails the check, may end the lookup");
    }
}
