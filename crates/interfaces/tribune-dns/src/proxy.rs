//! Passes a query to another DNS server and returns its answer unchanged, whatever the response code.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::{TcpStream, UdpSocket};
use tribune_core::dns::DnsTransport;

use crate::tcp::exchange_messages;

/// Largest datagram.
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Sends `packet` over the transport that it arrived on. The caller limits the time.
pub(crate) async fn exchange(target: SocketAddr, packet: &[u8], transport: DnsTransport) -> io::Result<Vec<u8>> {
    if transport == DnsTransport::Tcp {
        return exchange_messages(TcpStream::connect(target).await?, packet).await;
    }

    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(target).await?;
    socket.send(packet).await?;

    let mut answer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    // The first two bytes are the ID.
    while answer.get(..2) != packet.get(..2) {
        answer.clear();
        socket.recv_buf(&mut answer).await?;
    }
    Ok(answer)
}
