//! Receives UDP datagrams, and replies from the address that each was sent to.
//!
//! Datagrams are received and sent in batches, because system calls are a large part of the cost of a query.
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
    ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg, sendmsg,
    setsockopt, sockopt,
};

/// Size of the largest datagram, in bytes.
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Maximum number of datagrams per system call. Larger batches are no faster and add latency.
const BATCH_MAX: usize = 32;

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

/// Reusable memory for receiving batches from one socket.
pub(crate) struct DatagramInbox {
    payloads: Vec<Vec<u8>>,
    /// The kernel shortens the address and control lengths to what it wrote, which is constant for one socket.
    headers: MultiHeaders<SockaddrStorage>,
}

/// Replies that are sent together.
pub(crate) struct DatagramOutbox {
    payloads: Vec<Vec<u8>>,
    peers: Vec<Option<SockaddrStorage>>,
    headers: MultiHeaders<SockaddrStorage>,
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

impl DatagramInbox {
    pub(crate) fn new() -> Self {
        Self {
            payloads: (0..BATCH_MAX).map(|_| vec![0; DATAGRAM_BYTES_MAX]).collect(),
            headers: MultiHeaders::preallocate(BATCH_MAX, Some(cmsg_space!(in6_pktinfo))),
        }
    }

    /// Waits for a datagram and returns it with those queued behind it, or none if the socket's read timeout elapses.
    pub(crate) fn receive(&mut self, socket: &UdpSocket) -> io::Result<Vec<(Vec<u8>, DatagramPath)>> {
        let mut slices: Vec<[IoSliceMut<'_>; 1]> =
            self.payloads.iter_mut().map(|payload| [IoSliceMut::new(payload)]).collect();
        let flags = MsgFlags::MSG_WAITFORONE;
        let messages = match recvmmsg(socket.as_raw_fd(), &mut self.headers, slices.iter_mut(), flags, None) {
            Ok(messages) => messages,
            Err(Errno::EAGAIN | Errno::EINTR) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };

        let mut datagrams = Vec::with_capacity(BATCH_MAX);
        for message in messages {
            let Some(peer) = message.address.as_ref().and_then(to_socket_addr) else { continue };
            let local = message.cmsgs()?.find_map(|control| ReplySource::from_control(&control));
            let payload = message.iovs().next().unwrap_or_default();
            datagrams.push((payload.to_vec(), DatagramPath { peer, local }));
        }
        Ok(datagrams)
    }
}

impl DatagramOutbox {
    pub(crate) fn new() -> Self {
        Self { payloads: Vec::new(), peers: Vec::new(), headers: MultiHeaders::preallocate(BATCH_MAX, None) }
    }

    /// Sends an answer, at the latest with the next [`Self::flush`].
    pub(crate) fn send_reply(&mut self, socket: &UdpSocket, path: DatagramPath, answer: Vec<u8>) {
        // nix gives all datagrams of a batch the same control message, so they cannot name their own sources.
        if path.local.is_some() {
            path.send_reply(socket, &answer);
            return;
        }
        self.payloads.push(answer);
        self.peers.push(Some(path.peer.into()));
    }

    /// Sends the queued answers. Those that fail are dropped; the client will retry.
    pub(crate) fn flush(&mut self, socket: &UdpSocket) {
        let slices: Vec<[IoSlice<'_>; 1]> = self.payloads.iter().map(|payload| [IoSlice::new(payload)]).collect();
        let no_control: [ControlMessage<'_>; 0] = [];
        let mut done = 0;
        while done < slices.len() {
            let rest = &slices[done..];
            let peers = &self.peers[done..];
            let sent = sendmmsg(socket.as_raw_fd(), &mut self.headers, rest, peers, no_control, MsgFlags::empty());
            // An error belongs to the first datagram that was not sent.
            done += sent.map_or(1, |sent| sent.count().max(1));
        }
        self.payloads.clear();
        self.peers.clear();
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
