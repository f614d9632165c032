//! Receives UDP datagrams, and replies from the address that each was sent to.
//!
//! On an unspecified address (`0.0.0.0`, `[::]`), the kernel picks a reply's source address by route. A multihomed host
//! could then answer from a different address, and resolvers drop such answers. Such a socket therefore reads each
//! datagram with its local address, and names that address in the reply.

#[cfg(target_os = "linux")]
mod batch;
#[cfg(any(test, not(target_os = "linux")))]
#[cfg_attr(target_os = "linux", expect(unreachable_pub, reason = "only the tests use it on Linux"))]
mod single;

use std::io::{self, IoSlice};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, RecvMsg, SockaddrStorage, sendmsg, setsockopt, sockopt,
};
use socket2::Socket;

use crate::IS_LINUX;
#[cfg(target_os = "linux")]
pub use batch::{BatchInbox as DatagramInbox, BatchOutbox as DatagramOutbox};
#[cfg(not(target_os = "linux"))]
pub use single::{SingleInbox as DatagramInbox, SingleOutbox as DatagramOutbox};

/// Whether the kernel spreads clients over the sockets of one port. On macOS, one of them would get every datagram.
pub const BALANCES_DATAGRAM_SOCKETS: bool = IS_LINUX;

/// Size of the largest datagram, in bytes.
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Sets the options of a server's UDP socket. Must be called before the socket is bound to `address`.
pub fn prepare_datagram_socket(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    if BALANCES_DATAGRAM_SOCKETS {
        socket.set_reuse_port(true)?;
    }
    // macOS refuses a datagram that exceeds the send buffer, which has 9,216 bytes by default.
    if socket.send_buffer_size()? < DATAGRAM_BYTES_MAX {
        socket.set_send_buffer_size(DATAGRAM_BYTES_MAX)?;
    }
    if address.ip().is_unspecified() {
        enable_packet_info(socket, address.is_ipv4())?;
    }
    Ok(())
}

/// The remote and the local address of a datagram.
#[derive(Clone, Copy)]
pub struct DatagramPath {
    /// The sender.
    pub peer: SocketAddr,
    /// `None` if the socket is bound to one address.
    local: Option<ReplySource>,
}

/// A local address, as the kernel takes it for the source of a reply.
#[derive(Clone, Copy)]
enum ReplySource {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl DatagramPath {
    /// Sends an answer. Errors are ignored; the client will retry.
    pub fn send_reply(&self, socket: &UdpSocket, answer: &[u8]) {
        let source = self.local.as_ref().map(ReplySource::as_control);
        let slices = [IoSlice::new(answer)];
        let peer = SockaddrStorage::from(self.peer);
        let _ = sendmsg(socket.as_raw_fd(), &slices, source.as_slice(), MsgFlags::empty(), Some(&peer));
    }

    /// Returns the path of a received datagram, or `None` if it names no sender.
    fn of_message(message: &RecvMsg<'_, '_, SockaddrStorage>) -> io::Result<Option<Self>> {
        let Some(peer) = message.address.as_ref().and_then(to_socket_addr) else { return Ok(None) };
        let local = message.cmsgs()?.find_map(|control| ReplySource::from_control(&control));
        Ok(Some(Self { peer, local }))
    }
}

impl ReplySource {
    /// Extracts the reply source. Clears the interface, because the reply may be routed through another one, unless the
    /// address is link-local.
    fn from_control(control: &ControlMessageOwned) -> Option<Self> {
        match control {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                // macOS reports only the destination in the header, and leaves the field for the source empty.
                let source = if info.ipi_spec_dst.s_addr == 0 { info.ipi_addr } else { info.ipi_spec_dst };
                Some(Self::V4(in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ..*info }))
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                let address = Ipv6Addr::from(info.ipi6_addr.s6_addr);
                let interface = if address.is_unicast_link_local() { info.ipi6_ifindex } else { 0 };
                // A multicast address cannot be a source.
                (!address.is_multicast()).then_some(Self::V6(in6_pktinfo { ipi6_ifindex: interface, ..*info }))
            }
            _ => None,
        }
    }

    fn as_control(&self) -> ControlMessage<'_> {
        match self {
            Self::V4(info) => ControlMessage::Ipv4PacketInfo(info),
            Self::V6(info) => ControlMessage::Ipv6PacketInfo(info),
        }
    }
}

/// Makes the kernel pass the local address of each datagram.
fn enable_packet_info(socket: &Socket, is_ipv4: bool) -> io::Result<()> {
    if is_ipv4 {
        setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
    } else {
        // This covers the IPv4 clients of an IPv6 socket too.
        setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }
    Ok(())
}

fn to_socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    match address.as_sockaddr_in() {
        Some(v4) => Some(SocketAddr::V4((*v4).into())),
        None => Some(SocketAddr::V6((*address.as_sockaddr_in6()?).into())),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use nix::libc::in_addr;
    use socket2::{Domain, Type};

    use super::single::{SingleInbox, SingleOutbox};
    use super::*;

    /// Echoes the datagrams of one call of `receive`, and returns their number.
    type Echo = fn(&UdpSocket) -> usize;

    macro_rules! echo {
        ($inbox:ty, $outbox:ty) => {
            |socket| {
                let datagrams = <$inbox>::default().receive(socket).unwrap();
                let mut outbox = <$outbox>::default();
                for (payload, path) in &datagrams {
                    outbox.send_reply(socket, *path, payload.clone());
                }
                outbox.flush(socket);
                datagrams.len()
            }
        };
    }

    /// The implementation of this system, and the portable one.
    const ECHOES: [Echo; 2] = [echo!(DatagramInbox, DatagramOutbox), echo!(SingleInbox, SingleOutbox)];
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(30));

    fn bind(ip: Ipv4Addr) -> UdpSocket {
        let address = SocketAddr::from((ip, 0));
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
        prepare_datagram_socket(&socket, address).unwrap();
        socket.bind(&address.into()).unwrap();
        socket.set_read_timeout(TIMEOUT).unwrap();
        socket.into()
    }

    /// Checks that a server on `bound` echoes small and large datagrams in order, and from `target`.
    fn check_echo(bound: Ipv4Addr, target: Ipv4Addr) {
        for echo in ECHOES {
            let server = bind(bound);
            let target = SocketAddr::from((target, server.local_addr().unwrap().port()));
            let client = bind(Ipv4Addr::LOCALHOST);
            let payloads = [vec![1; 12], vec![2; 12_000], vec![3; 1]];
            for payload in &payloads {
                client.send_to(payload, target).unwrap();
            }

            let mut echoed = 0;
            while echoed < payloads.len() {
                let count = echo(&server);
                assert_ne!(count, 0);
                echoed += count;
            }

            let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
            for payload in &payloads {
                let (length, source) = client.recv_from(&mut buffer).unwrap();
                assert_eq!((&buffer[..length], source), (payload.as_slice(), target));
            }
        }
    }

    #[test]
    fn datagrams_are_answered_in_order() {
        check_echo(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST);
        check_echo(Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
    fn wildcard_socket_replies_from_the_requested_address() {
        check_echo(Ipv4Addr::UNSPECIFIED, Ipv4Addr::new(127, 0, 0, 2));
    }

    #[test]
    fn read_timeout_yields_no_datagram() {
        let server = bind(Ipv4Addr::LOCALHOST);
        server.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        assert_eq!(ECHOES.map(|echo| echo(&server)), [0, 0]);
    }

    #[test]
    fn destination_is_the_source_if_the_kernel_names_none() {
        let info = in_pktinfo { ipi_ifindex: 1, ipi_spec_dst: in_addr { s_addr: 0 }, ipi_addr: in_addr { s_addr: 7 } };
        let source = ReplySource::from_control(&ControlMessageOwned::Ipv4PacketInfo(info));
        assert!(matches!(source, Some(ReplySource::V4(reply)) if reply.ipi_spec_dst.s_addr == 7));
    }
}
