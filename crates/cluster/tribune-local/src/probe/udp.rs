//! UDP checks: send an empty datagram. Both a response and a timeout pass, because many services ignore empty
//! datagrams. An ICMP error, which means that nothing is listening, makes the check critical.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::timeout;
use tribune_core::CheckDefinition;
use tribune_core::check::ProbeContact;

use super::ProbeResult;
use super::dial::{self, Dialer};
use super::shortage::ResourceShortage;

pub(super) async fn probe(definition: &CheckDefinition, dialer: &Dialer, time: Duration) -> ProbeResult {
    let address = definition.udp.as_str();
    // This timeout passes the check, so it must fire before the overall probe timeout, which fails it.
    match send_datagram(address, dialer, time.mul_f64(0.9)).await {
        Err(error) => ProbeResult::critical(format!("UDP connect {address}: {error}")),
        Ok(()) => ProbeResult::passing(format!("UDP connect {address}: Success")),
    }
}

/// Only the wait for a response is limited to `wait`, because a name that does not resolve in time must not pass.
async fn send_datagram(address: &str, dialer: &Dialer, wait: Duration) -> std::io::Result<()> {
    // Only one address is tried. Like Go, prefer IPv4.
    let addresses = dialer.resolve(address, "udp").await?;
    let target = addresses.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or_else(dial::no_addresses)?;
    let socket = open_and_send(target).await.inspect_err(|error| dialer.note_shortage(ResourceShortage::of(error)))?;
    let mut response = [0; 64];
    match timeout(wait, socket.recv(&mut response)).await {
        Ok(received) => dialer.note_outcome(received).map(|_| ()),
        Err(_) => {
            dialer.note_contact(ProbeContact::Inconclusive);
            Ok(())
        }
    }
}

async fn open_and_send(target: SocketAddr) -> std::io::Result<UdpSocket> {
    let local: SocketAddr = match target {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(target).await?;
    socket.send(&[]).await?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;
    use crate::probe::allowed_networks::ProbeNetworks;
    use crate::probe::dial::DialRestriction;

    #[tokio::test(start_paused = true)]
    async fn a_silent_resolver_is_not_taken_for_a_silent_service() {
        // After an answer, a lookup waits for a permit, and there is none.
        let networks = Arc::new(ProbeNetworks(Vec::new()));
        let dialer = Dialer::restricted(DialRestriction { networks, lookups: Arc::new(Semaphore::new(0)) }, None);
        dialer.note_contact(ProbeContact::Answered);
        let definition = CheckDefinition { udp: "localhost:9".into(), ..CheckDefinition::default() };
        let ended = timeout(Duration::from_secs(60), probe(&definition, &dialer, Duration::ZERO)).await;
        assert!(ended.is_err(), "only the caller's timeout, which fails the check, may end the lookup");
    }
}
