//! Receives UDP datagrams, and replies from the address that each was sent to.
//!
//! On an unspecified address (`0.0.0.0`, `[::]`), the kernel picks a reply's source address by route. A multihomed host
//! could then answer from a different address, and resolvers drop such answers. Such a socket therefore reads each
//! datagram with its local address, and names that address in the reply.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::cmsg_space;
use nix::errno::Errno;
use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};

/// Size of the largest datagram, in bytes.
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Makes the kernel pass the local address of each datagram. Must be called before the socket is bound, or the first
/// datagrams come without it.
pub(crate) fn enable_packet_info(socket: &impl std::os::fd::AsFd, is_ipv4: bool) -> io::Result<()> {
    if is_ipv4 {
        setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
    } else {
        // This covers the IPv4 clients of an IPv6 socket too.
        setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }
    Ok(())
}

/// Reusable memory for receiving one datagram.
pub(crate) struct DatagramBuffer {
    payload: Vec<u8>,
    control: Vec<u8>,
}

/// The remote and the local address of a datagram.
#[derive(Clone, Copy)]
pub(crate) struct DatagramPath {
    pub(crate) peer: SocketAddr,
    /// `None` if the socket is bound to one address.
    local: Option<ReplySource>,
}

/// A local address, as the kernel takes it for the source of a reply.
#[derive(Clone, Copy)]
enum ReplySource {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl DatagramBuffer {
    pub(crate) fn new() -> Self {
        Self { payload: vec![0; DATAGRAM_BYTES_MAX], control: cmsg_space!(in6_pktinfo) }
    }

    /// Waits for a datagram. Returns `None` if the socket's read timeout elapses first.
    pub(crate) fn receive(&mut self, socket: &UdpSocket) -> io::Result<Option<(Vec<u8>, DatagramPath)>> {
        let mut slices = [IoSliceMut::new(&mut self.payload)];
        let control = Some(self.control.as_mut_slice());
        let message = match recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut slices, control, MsgFlags::empty()) {
            Ok(message) => message,
            Err(Errno::EAGAIN | Errno::EINTR) => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        let Some(peer) = message.address.as_ref().and_then(to_socket_addr) else { return Ok(None) };
        let local = message.cmsgs()?.find_map(|control| ReplySource::from_control(&control));
        let length = message.bytes;
        Ok(Some((self.payload[..length].to_vec(), DatagramPath { peer, local })))
    }
}

impl DatagramPath {
    /// Sends an answer. Errors are ignored; the client will retry.
    pub(crate) fn send_reply(&self, socket: &UdpSocket, answer: &[u8]) {
        let source = self.local.as_ref().map(ReplySource::as_control);
        let slices = [IoSlice::new(answer)];
        let peer = SockaddrStorage::from(self.peer);
        let _ = sendmsg(socket.as_raw_fd(), &slices, source.as_slice(), MsgFlags::empty(), Some(&peer));
    }
}

impl ReplySource {
    /// Extracts the reply source. Clears the interface, because the reply may be routed through another one, unless the
    /// address is link-local.
    fn from_control(control: &ControlMessageOwned) -> Option<Self> {
        match control {
            ControlMessageOwned::Ipv4PacketInfo(info) => Some(Self::V4(in_pktinfo { ipi_ifindex: 0, ..*info })),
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

fn to_socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    match address.as_sockaddr_in() {
        Some(v4) => Some(SocketAddr::V4((*v4).into())),
        None => Some(SocketAddr::V6((*address.as_sockaddr_in6()?).into())),
    }
}
