//! The sockets a server listens on.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use socket2::{Domain, Protocol, Socket, Type};
use tribune_os::{BALANCES_DATAGRAM_SOCKETS, prepare_datagram_socket};

/// Sockets that all listen on one address.
#[derive(Debug)]
pub struct DnsSockets {
    /// One or more; with several (`SO_REUSEPORT`) the kernel spreads the clients over them, and each is served by
    /// a thread of its own. Only Linux does that, so other systems have one.
    pub udp: Vec<UdpSocket>,
    /// For answers that do not fit into a datagram.
    pub tcp: TcpListener,
}

/// Requested size of the kernel's receive buffer: a few thousand queries, or a few milliseconds of a flood.
const UDP_RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// The TCP listen backlog.
const TCP_BACKLOG: i32 = 1024;
/// Maximum number of attempts to find a port that is free for both UDP and TCP. The kernel picks one for UDP only.
const PORT_PICKS_MAX: usize = 16;

impl DnsSockets {
    /// Binds `udp_sockets` UDP sockets and a TCP listener to `address`, all on the same port. Port 0 selects a free
    /// one. Only the binary calls this, where it opens all its listeners.
    pub fn bind(address: SocketAddr, udp_sockets: usize) -> io::Result<Self> {
        Self::bind_families(address, udp_sockets, false)
    }

    /// Like [`DnsSockets::bind`]. If `only_v6` is set, `[::]` does not accept IPv4, which leaves it to other sockets.
    pub fn bind_families(address: SocketAddr, udp_sockets: usize, only_v6: bool) -> io::Result<Self> {
        let udp_sockets = if BALANCES_DATAGRAM_SOCKETS { udp_sockets } else { 1 };
        let mut last = None;
        for _ in 0..PORT_PICKS_MAX {
            let first = bind_udp(address, only_v6)?;
            let address = first.local_addr()?;
            match bind_tcp(address, only_v6) {
                Ok(tcp) => {
                    let rest = (1..udp_sockets).map(|_| bind_udp(address, only_v6));
                    let udp = std::iter::once(Ok(first)).chain(rest).collect::<io::Result<_>>()?;
                    return Ok(Self { udp, tcp });
                }
                Err(error) => last = Some(error),
            }
        }
        Err(last.unwrap_or_else(|| io::ErrorKind::AddrInUse.into()))
    }

    /// The address they listen on.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

fn bind_udp(address: SocketAddr, only_v6: bool) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    prepare_datagram_socket(&socket, address)?;
    // The kernel caps the size at its own limit. A smaller buffer only drops a flood earlier.
    let _ = socket.set_recv_buffer_size(UDP_RECEIVE_BUFFER_BYTES);
    if address.is_ipv6() {
        socket.set_only_v6(only_v6)?;
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

fn bind_tcp(address: SocketAddr, only_v6: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(only_v6)?;
    }
    socket.bind(&address.into())?;
    socket.listen(TCP_BACKLOG)?;
    Ok(socket.into())
}
