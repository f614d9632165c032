//! UDP checks: send an empty datagram. Both a response and a timeout pass, because many services ignore empty
//! datagrams. An ICMP error, which means that nothing is listening, makes the check critical.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;
use tribune_core::{CheckDefinition, fill_empty_host};

use super::ProbeResult;

pub(super) async fn probe(definition: &CheckDefinition, time: Duration) -> ProbeResult {
    let address = definition.udp.as_str();
    // This timeout passes the check, so it must fire before the overall probe timeout, which fails it.
    match timeout(time.mul_f64(0.9), send_datagram(address)).await {
        Ok(Err(error)) => ProbeResult::critical(format!("UDP connect {address}: {error}")),
        Ok(Ok(())) | Err(_) => ProbeResult::passing(format!("UDP connect {address}: Success")),
    }
}

async fn send_datagram(address: &str) -> std::io::Result<()> {
    let missing = || std::io::Error::new(std::io::ErrorKind::NotFound, "the hostname resolved to no addresses");
    // Only one address is tried. Like Go, prefer IPv4.
    let address = fill_empty_host(address);
    let target = lookup_host(&*address).await?.min_by_key(SocketAddr::is_ipv6).ok_or_else(missing)?;
    let local: SocketAddr = match target {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(target).await?;
    socket.send(&[]).await?;
    let mut response = [0; 64];
    socket.recv(&mut response).await.map(|_| ())
}
