//! Receives and sends many datagrams per system call, because those calls are a large part of the cost of a DNS query.
//! Only Linux has them.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use nix::cmsg_space;
use nix::errno::Errno;
use nix::libc::in6_pktinfo;
use nix::sys::socket::{ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg};

use super::{DATAGRAM_BYTES_MAX, DatagramPath};

/// Maximum number of datagrams per system call. Larger batches are no faster and add latency.
const BATCH_MAX: usize = 32;

/// Reusable memory for receiving batches from one socket.
pub struct BatchInbox {
    payloads: Vec<Vec<u8>>,
    /// The kernel shortens the address and control lengths to what it wrote, which is constant for one socket.
    headers: MultiHeaders<SockaddrStorage>,
}

/// Replies that are sent together.
pub struct BatchOutbox {
    payloads: Vec<Vec<u8>>,
    peers: Vec<Option<SockaddrStorage>>,
    headers: MultiHeaders<SockaddrStorage>,
}

impl Default for BatchInbox {
    fn default() -> Self {
        Self {
            payloads: (0..BATCH_MAX).map(|_| vec![0; DATAGRAM_BYTES_MAX]).collect(),
            headers: MultiHeaders::preallocate(BATCH_MAX, Some(cmsg_space!(in6_pktinfo))),
        }
    }
}

impl BatchInbox {
    /// Waits for a datagram and returns it with those queued behind it, or none if the socket's read timeout elapses.
    pub fn receive(&mut self, socket: &UdpSocket) -> io::Result<Vec<(Vec<u8>, DatagramPath)>> {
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
            let Some(path) = DatagramPath::of_message(&message)? else { continue };
            let payload = message.iovs().next().unwrap_or_default();
            datagrams.push((payload.to_vec(), path));
        }
        Ok(datagrams)
    }
}

impl Default for BatchOutbox {
    fn default() -> Self {
        Self { payloads: Vec::new(), peers: Vec::new(), headers: MultiHeaders::preallocate(BATCH_MAX, None) }
    }
}

impl BatchOutbox {
    /// Sends an answer, at the latest with the next [`Self::flush`].
    #[inline]
    pub fn send_reply(&mut self, socket: &UdpSocket, path: DatagramPath, answer: Vec<u8>) {
        // nix gives all datagrams of a batch the same control message, so they cannot name their own sources.
        if path.local.is_some() {
            path.send_reply(socket, &answer);
            return;
        }
        self.payloads.push(answer);
        self.peers.push(Some(path.peer.into()));
    }

    /// Sends the queued answers. Those that fail are dropped; the client will retry.
    pub fn flush(&mut self, socket: &UdpSocket) {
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
