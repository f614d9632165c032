//! The LAN transport: packets over UDP, and exchanges over TCP on the same port. Each connection carries one
//! length-prefixed request and one length-prefixed response.

mod connection_slots;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tribune_core::{CallError, LogThrottle};

use crate::consul::{self, ConsulAgentFound};
use crate::echo::echo_response;
use crate::pool::GossipPool;
use crate::transport::{EXCHANGE_BYTES_MAX, GossipTransport};
use connection_slots::{ConnectionSlot, ConnectionSlots};

/// Maximum request size. Requests contain the state of all members but the tags of only a few, so they are much smaller
/// than responses.
pub(crate) const REQUEST_BYTES_MAX: usize = 2 << 20;

/// Timeout for an entire connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for the first bytes, which members send immediately after connecting.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(3);

/// Size of the receive buffer. Valid packets are smaller.
const DATAGRAM_BYTES_MAX: usize = 2048;

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Sends packets from the socket that also receives, and opens a connection per exchange.
pub(crate) struct LanTransport(pub(crate) Arc<UdpSocket>);

impl LanTransport {
    /// Connects from the UDP socket's address, because the peer may allow only that network.
    async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let source = self.0.local_addr()?.ip();
        let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if !source.is_unspecified() && source.is_ipv4() == to.is_ipv4() {
            socket.bind(SocketAddr::new(source, 0))?;
        }
        socket.connect(to).await
    }
}

impl GossipTransport for LanTransport {
    fn send_packet(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.0.send_to(&bytes, to).await {
                debug!(%to, %error, "failed to send packet");
            }
        })
    }

    fn send_request(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            let exchange = async {
                metrics::counter!("memberlist.tcp.connect", "network" => "lan").increment(1);
                let mut stream = self.connect(to).await?;
                stream.set_nodelay(true)?;
                write_frame(&mut stream, &bytes).await?;
                let length = read_length(&mut stream, EXCHANGE_BYTES_MAX).await?;
                read_body(&mut stream, length).await
            };

            let response = match exchange.await {
                Err(error) if consul::is_hang_up(&error) && consul::is_consul_agent(to).await => {
                    Err(io::Error::other(ConsulAgentFound))
                }
                response => response,
            };
            response.map_err(|error| CallError::Unknown(error.to_string()))
        })
    }
}

/// The two sockets and the tasks that listen on them.
pub(crate) struct LanListeners {
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl LanListeners {
    pub(crate) fn start(pool: GossipPool, udp: Arc<UdpSocket>, tcp: TcpListener) -> Self {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(receive_packets(pool.clone(), udp, stop.clone()));
        tasks.spawn(accept_connections(pool, tcp, stop.clone()));
        Self { stop, tasks }
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn receive_packets(pool: GossipPool, udp: Arc<UdpSocket>, stop: CancellationToken) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let received = tokio::select! {
            () = stop.cancelled() => return,
            received = udp.recv_from(&mut buffer) => received,
        };
        match received {
            Ok((_, from)) if !pool.shared.allowed_networks.admits(from.ip()) => {}
            Ok((length, from)) => match echo_response(&buffer[..length]) {
                // The sender repeats its request if this fails.
                Some(response) => drop(udp.try_send_to(response, from)),
                None => pool.receive_packet(&buffer[..length]),
            },
            Err(error) => {
                debug!(%error, "failed to receive packet");
                sleep(ERROR_PAUSE).await;
            }
        }
    }
}

async fn accept_connections(pool: GossipPool, tcp: TcpListener, stop: CancellationToken) {
    let slots = ConnectionSlots::default();
    let warnings = Arc::new(Mutex::new(LogThrottle::per_minute(1)));
    let mut serving = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = serving.join_next(), if !serving.is_empty() => {}
            accepted = tcp.accept() => match accepted {
                Ok((_, from)) if !pool.shared.allowed_networks.admits(from.ip()) => {}
                Ok((stream, from)) => {
                    metrics::counter!("memberlist.tcp.accept", "network" => "lan").increment(1);
                    if let Some(slot) = slots.acquire(from.ip()) {
                        serving.spawn(serve_connection(pool.clone(), stream, from.ip(), slot, warnings.clone()));
                    } else {
                        metrics::counter!("memberlist.connections_refused", "network" => "lan").increment(1);
                    }
                }
                Err(error) => {
                    debug!(%error, "failed to accept connection");
                    sleep(ERROR_PAUSE).await;
                }
            },
        }
    }
    serving.shutdown().await;
}

async fn serve_connection(
    pool: GossipPool,
    mut stream: TcpStream,
    client: IpAddr,
    slot: ConnectionSlot,
    warnings: Arc<Mutex<LogThrottle<Instant>>>,
) {
    let exchange = async {
        stream.set_nodelay(true)?;
        let length = timeout(FIRST_BYTES_TIMEOUT, read_length(&mut stream, REQUEST_BYTES_MAX)).await??;
        slot.reserve(length);
        let request = read_body(&mut stream, length).await?;
        slot.mark_request_received();
        let response = pool.receive_request(request).await;
        write_frame(&mut stream, &response).await
    };

    let served = tokio::select! {
        () = slot.revoked.cancelled() => {
            metrics::counter!("memberlist.connections_displaced", "network" => "lan").increment(1);
            if warnings.lock().admit((), Instant::now()).is_some() {
                warn!(%client, "closed a gossip connection because the port is at its connection or memory limit");
            }
            return;
        }
        served = timeout(CONNECTION_TIMEOUT, exchange) => served,
    };

    match served {
        Ok(Ok(())) => {}
        Ok(Err(error)) if error.get_ref().is_some_and(|error| error.is::<ConsulAgentFound>()) => {
            if warnings.lock().admit((), Instant::now()).is_some() {
                warn!(%client, "rejected join request: {error}");
            }
        }
        Ok(Err(error)) => debug!(%error, "failed to serve exchange"),
        Err(_) => metrics::counter!("memberlist.connections_slow", "network" => "lan").increment(1),
    }
}

async fn write_frame(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut frame = Vec::with_capacity(bytes.len() + 4);
    frame.extend(length.to_be_bytes());
    frame.extend(bytes);
    stream.write_all(&frame).await
}

async fn read_length(stream: &mut TcpStream, bytes_max: usize) -> io::Result<usize> {
    let length = stream.read_u32().await? as usize;
    if length > bytes_max && consul::is_message(length) {
        return Err(io::Error::other(ConsulAgentFound));
    }
    if length > bytes_max {
        return Err(io::Error::other(format!("frame of {length} bytes exceeds the limit of {bytes_max}")));
    }
    Ok(length)
}

/// Reads a frame body, allocating as bytes arrive instead of trusting the declared length.
async fn read_body(stream: &mut TcpStream, length: usize) -> io::Result<Bytes> {
    let mut frame = Vec::new();
    stream.take(length as u64).read_to_end(&mut frame).await?;
    if frame.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame.into())
}
