//! Opens TCP connections and sets their socket options.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};

/// Enables `TCP_NODELAY`, keep-alive probes and, on Linux, a timeout for unacknowledged data.
pub(crate) fn tune(stream: &TcpStream, keep_alive: Duration, unacknowledged_max: Duration) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    // The OS uses whole seconds and rejects zero.
    let keep_alive = keep_alive.max(Duration::from_secs(1));
    socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(keep_alive))?;
    tribune_os::set_unacknowledged_timeout(&socket, unacknowledged_max)
}

/// Connects to `to`, binding to `source` if it has the same address family.
pub(crate) async fn connect(to: SocketAddr, source: Option<IpAddr>) -> std::io::Result<TcpStream> {
    match source.filter(|source| source.is_ipv4() == to.is_ipv4()) {
        None => TcpStream::connect(to).await,
        Some(source) => {
            let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            socket.bind(SocketAddr::new(source, 0))?;
            socket.connect(to).await
        }
    }
}
