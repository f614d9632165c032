//! UDP on an unspecified address (`0.0.0.0`, `[::]`), replying from the address that each query was sent to.
//!
//! By default the kernel picks a reply's source address by route, so a multihomed host could answer from a different
//! address, and resolvers drop such answers. Each datagram is therefore read with its local address and answered with
//! its own system call, because a batch has a single source address. Sockets bound to one address do not need this.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Instant;

use nix::cmsg_space;
use nix::errno::Errno;
use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio_util::sync::CancellationToken;

use crate::batch::{DATAGRAM_BYTES_MAX, socket_addr};
use crate::udp::UdpWorker;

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

/// The remote and the local address of a datagram.
#[derive(Clone, Copy)]
struct DatagramPath {
    peer: SockaddrStorage,
    local: Option<ReplySource>,
}

/// A local address, as the kernel takes it for the source of a reply.
#[derive(Clone, Copy)]
enum ReplySource {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl UdpWorker {
    /// Like [`UdpWorker::run`], but handles one datagram at a time.
    pub(crate) fn run_on_all_addresses(self, shutdown: &CancellationToken) {
        let mut packet = vec![0; DATAGRAM_BYTES_MAX];
        let mut control = cmsg_space!(in6_pktinfo);
        self.repeat(shutdown, |worker| {
            let Some((length, path)) = receive_datagram(&worker.socket, &mut packet, &mut control)? else {
                return Ok(());
            };
            let Some(peer) = socket_addr(&path.peer) else { return Ok(()) };
            let started = Instant::now();
            let reply_later = move |socket: &UdpSocket, answer: &[u8]| path.send_reply(socket, answer);
            if let Some(answer) = worker.answer_packet(&packet[..length], peer, reply_later) {
                path.send_reply(&worker.socket, &answer);
            }
            worker.metrics.record_questions(1, started);
            Ok(())
        });
    }
}

/// Waits for a datagram, at most for the socket's read timeout.
fn receive_datagram(
    socket: &UdpSocket,
    buffer: &mut [u8],
    control: &mut [u8],
) -> io::Result<Option<(usize, DatagramPath)>> {
    let mut slices = [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut slices, Some(control), MsgFlags::empty());
    match received {
        Ok(message) => {
            let local = message.cmsgs()?.find_map(|control| ReplySource::from_control(&control));
            Ok(message.address.map(|peer| (message.bytes, DatagramPath { peer, local })))
        }
        Err(Errno::EAGAIN | Errno::EINTR) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl DatagramPath {
    /// Sends an answer. Errors are ignored; the client will retry.
    fn send_reply(&self, socket: &UdpSocket, answer: &[u8]) {
        let source = self.local.as_ref().map(ReplySource::as_control);
        let slices = [IoSlice::new(answer)];
        let _ = sendmsg(socket.as_raw_fd(), &slices, source.as_slice(), MsgFlags::empty(), Some(&self.peer));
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
