//! Receives and sends one datagram per system call, which works on any Unix.

use std::io::{self, IoSliceMut};
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use nix::cmsg_space;
use nix::errno::Errno;
use nix::libc::in6_pktinfo;
use nix::sys::socket::{MsgFlags, recvmsg};

use super::{DATAGRAM_BYTES_MAX, DatagramPath};

/// Reusable memory for receiving from one socket.
pub struct SingleInbox {
    payload: Vec<u8>,
    control: Vec<u8>,
}

/// Sends each reply at once.
#[derive(Default)]
pub struct SingleOutbox(());

impl Default for SingleInbox {
    fn default() -> Self {
        Self { payload: vec![0; DATAGRAM_BYTES_MAX], control: cmsg_space!(in6_pktinfo) }
    }
}

impl SingleInbox {
    /// Waits for a datagram and returns it, or none if the socket's read timeout elapses.
    pub fn receive(&mut self, socket: &UdpSocket) -> io::Result<Vec<(Vec<u8>, DatagramPath)>> {
        let mut slices = [IoSliceMut::new(&mut self.payload)];
        let message = match recvmsg(socket.as_raw_fd(), &mut slices, Some(&mut self.control), MsgFlags::empty()) {
            Ok(message) => message,
            Err(Errno::EAGAIN | Errno::EINTR) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };
        let Some(path) = DatagramPath::of_message(&message)? else { return Ok(Vec::new()) };
        let payload = message.iovs().next().unwrap_or_default();
        Ok(vec![(payload.to_vec(), path)])
    }
}

impl SingleOutbox {
    /// Sends an answer.
    pub fn send_reply(&mut self, socket: &UdpSocket, path: DatagramPath, answer: Vec<u8>) {
        path.send_reply(socket, &answer);
    }

    /// Does nothing, because no answer is queued.
    pub fn flush(&mut self, _: &UdpSocket) {}
}
