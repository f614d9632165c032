//! Listening sockets: TCP ports, and Unix sockets for local processes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::net::unix::UCred;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;
use tracing::debug;

use crate::socket;

/// Maximum time that a client may leave data unacknowledged, or its window closed, before it is disconnected.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(120);

/// A socket that is listening already.
#[derive(Debug)]
pub enum Listener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A Unix socket. All its clients count as a single client with the loopback address.
    Unix(UnixListener),
    /// A Unix socket that closes a connection before reading from it, unless the function admits its process.
    GuardedUnix(UnixListener, fn(&UCred) -> bool),
}

/// An accepted connection.
pub(crate) type AcceptedStream = Either<TcpStream, UnixStream>;

impl Listener {
    /// Returns the address of a TCP listener. Fails for a Unix socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Unix(_) | Self::GuardedUnix(..) => {
                Err(io::Error::new(io::ErrorKind::Unsupported, "a Unix socket has no IP address"))
            }
        }
    }

    /// Accepts the next connection and returns it with the client's address.
    pub(crate) async fn accept(&self, tcp_keep_alive: Duration) -> io::Result<(AcceptedStream, IpAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, client) = listener.accept().await?;
                if let Err(error) = socket::tune(&stream, tcp_keep_alive, UNACKNOWLEDGED_MAX) {
                    debug!(%client, %error, "failed to set socket options");
                }
                Ok((Either::Left(stream), client.ip()))
            }
            Self::Unix(listener) => Ok((Either::Right(listener.accept().await?.0), Ipv4Addr::LOCALHOST.into())),
            Self::GuardedUnix(listener, admits) => loop {
                let (stream, _) = listener.accept().await?;
                let peer = stream.peer_cred();
                if peer.as_ref().is_ok_and(*admits) {
                    break Ok((Either::Right(stream), Ipv4Addr::LOCALHOST.into()));
                }
                debug!(?peer, "closing the connection because its process may not use this socket");
            },
        }
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl From<UnixListener> for Listener {
    fn from(listener: UnixListener) -> Self {
        Self::Unix(listener)
    }
}
