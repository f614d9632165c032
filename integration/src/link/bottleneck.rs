//! A slow line that all connections of a link share.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Mutex;

use super::Direction;

/// The segment size of Ethernet. The kernel sizes the sender's buffer in segments, which have 64 kB on loopback.
const SEGMENT_BYTES: u32 = 1460;
/// The receive buffer of the link, which stands for the queue of a router.
const QUEUE_BYTES: u32 = 32 << 10;

/// A full-duplex line on which the connections take turns.
#[derive(Debug)]
pub(super) struct Bottleneck {
    /// Time to transmit one byte.
    byte_time: Duration,
    to_target: Mutex<()>,
    from_target: Mutex<()>,
}

impl Bottleneck {
    pub(super) fn new(bytes_per_second: u32) -> Self {
        let byte_time = Duration::from_secs(1) / bytes_per_second;
        Self { byte_time, to_target: Mutex::default(), from_target: Mutex::default() }
    }

    /// Connects with small buffers, so that the target gets backpressure. Loopback would absorb megabytes.
    pub(super) async fn connect(to: SocketAddr) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(QUEUE_BYTES)?;
        SockRef::from(&socket).set_tcp_mss(SEGMENT_BYTES)?;
        socket.connect(to).await
    }

    /// Waits for the line, in order of arrival, and occupies it for the time that `bytes` take.
    pub(super) async fn transmit(&self, direction: Direction, bytes: usize) {
        let _line = match direction {
            Direction::ToTarget => self.to_target.lock().await,
            Direction::FromTarget => self.from_target.lock().await,
        };
        tokio::time::sleep(self.byte_time * bytes as u32).await;
    }
}
