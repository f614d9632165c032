//! Batched datagram I/O with `recvmmsg` and `sendmmsg`, because system calls dominate the cost of a query.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg};

/// Maximum number of datagrams per call. Larger batches are no faster and add latency.
pub(crate) const BATCH: usize = 32;
/// Largest datagram.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Datagrams that were received together.
pub(crate) struct DatagramInbox {
    buffers: Vec<Box<[u8]>>,
    headers: MultiHeaders<SockaddrStorage>,
    received: Vec<(usize, Option<SockaddrStorage>)>,
}

/// Datagrams that are sent together. Each has a buffer of its own.
pub(crate) struct DatagramOutbox {
    buffers: Vec<Vec<u8>>,
    addresses: Vec<Option<SockaddrStorage>>,
    headers: MultiHeaders<SockaddrStorage>,
}

impl DatagramInbox {
    pub(crate) fn new() -> Self {
        Self {
            buffers: (0..BATCH).map(|_| vec![0; DATAGRAM_BYTES_MAX].into_boxed_slice()).collect(),
            headers: MultiHeaders::preallocate(BATCH, None),
            received: Vec::with_capacity(BATCH),
        }
    }

    /// Blocks until a datagram arrives or the socket's read timeout elapses, then receives all available datagrams.
    pub(crate) fn receive(&mut self, socket: &UdpSocket) -> io::Result<()> {
        self.received.clear();
        let mut slices: Vec<[IoSliceMut<'_>; 1]> =
            self.buffers.iter_mut().map(|buffer| [IoSliceMut::new(buffer)]).collect();
        let flags = MsgFlags::MSG_WAITFORONE;
        match recvmmsg(socket.as_raw_fd(), &mut self.headers, slices.iter_mut(), flags, None) {
            Ok(messages) => {
                self.received.extend(messages.map(|message| (message.bytes, message.address)));
                Ok(())
            }
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn packets(&self) -> impl ExactSizeIterator<Item = (&[u8], Option<SockaddrStorage>)> {
        let pairs = self.buffers.iter().zip(&self.received);
        pairs.map(|(buffer, (length, address))| (&buffer[..*length], *address))
    }
}

impl DatagramOutbox {
    pub(crate) fn new() -> Self {
        Self {
            buffers: Vec::with_capacity(BATCH),
            addresses: Vec::with_capacity(BATCH),
            headers: MultiHeaders::preallocate(BATCH, None),
        }
    }

    /// Adds a datagram. At most [`BATCH`] may be added before they are sent.
    pub(crate) fn push(&mut self, datagram: Vec<u8>, address: SockaddrStorage) {
        self.buffers.push(datagram);
        self.addresses.push(Some(address));
    }

    /// Sends all datagrams. Those that fail are dropped; the client will retry.
    pub(crate) fn send(&mut self, socket: &UdpSocket) {
        let slices: Vec<[IoSlice<'_>; 1]> = self.buffers.iter().map(|buffer| [IoSlice::new(buffer)]).collect();
        let none: [ControlMessage<'_>; 0] = [];
        let mut done = 0;
        while done < slices.len() {
            let rest = &slices[done..];
            let addresses = &self.addresses[done..];
            let sent = sendmmsg(socket.as_raw_fd(), &mut self.headers, rest, addresses, none, MsgFlags::empty());
            // An error belongs to the first datagram that was not sent.
            done += sent.map_or(1, |sent| sent.count().max(1));
        }
        self.buffers.clear();
        self.addresses.clear();
    }
}

/// The sender of a datagram.
pub(crate) fn socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = || address.as_sockaddr_in().map(|address| SocketAddr::V4(SocketAddrV4::from(*address)));
    let v6 = || address.as_sockaddr_in6().map(|address| SocketAddr::V6(SocketAddrV6::from(*address)));
    v4().or_else(v6)
}
