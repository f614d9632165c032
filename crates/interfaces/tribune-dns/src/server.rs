//! The DNS server, which serves its own sockets and TLS connections accepted by the caller.
//!
//! hickory-server's socket loop is not used, because it limits neither tasks nor connections, does not reply from the
//! queried address of a wildcard socket, and does not serve DNS over HTTPS by GET.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use hickory_server::net::xfer::Protocol;
use http::{Request, Response, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::config::LiveDnsConfig;
use crate::handler_pool::DnsHandlerPool;
use crate::query_metrics::QueryMetrics;
use crate::resolver::DnsResolver;
use crate::sockets::DnsSockets;
use crate::source::DnsSources;
use crate::{https, recursors, tcp, udp};

/// A DNS server for all transports. Cheap to clone.
#[derive(Clone)]
pub struct DnsServer {
    handlers: Arc<DnsHandlerPool>,
    own_addresses: Vec<SocketAddr>,
}

impl DnsServer {
    /// A server that will listen on `sockets`. Fails when they have no address.
    pub fn new(sockets: &[DnsSockets], sources: DnsSources, config: LiveDnsConfig) -> io::Result<Self> {
        let own_addresses = sockets.iter().map(DnsSockets::local_addr).collect::<io::Result<Vec<_>>>()?;
        let settings = config.load();
        if recursors::usable_recursors(&settings, &own_addresses).count() < settings.recursors.len() {
            warn!("ignoring recursor that is this agent's own DNS address; remove it from recursors");
        }
        let resolver = Arc::new(DnsResolver::new(sources, config, own_addresses.clone()));
        let handlers = DnsHandlerPool::new(&resolver, sockets.iter().map(|sockets| sockets.udp.len()).sum());
        Ok(Self { handlers: Arc::new(handlers), own_addresses })
    }

    /// Serves `sockets` until `shutdown` and returns once all threads and connections have stopped. Must be called on a
    /// multi-threaded tokio runtime.
    ///
    /// Fails if a socket cannot be set up.
    ///
    /// The future is boxed so that it is compiled in this crate.
    pub fn serve(self, sockets: Vec<DnsSockets>, shutdown: CancellationToken) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            // Threads cannot be aborted: if this future is dropped, the guard stops them.
            let shutdown = shutdown.child_token();
            let _ended = shutdown.clone().drop_guard();
            let runtime = tokio::runtime::Handle::current();
            let mut handlers = self.handlers.handlers().iter().cycle();
            let mut tasks = JoinSet::new();
            for sockets in sockets {
                for (socket, handler) in sockets.udp.into_iter().zip(&mut handlers) {
                    let runtime = runtime.clone();
                    let shutdown = shutdown.clone();
                    let worker = udp::UdpWorker::new(socket, handler.clone(), runtime)?;
                    tasks.spawn_blocking(move || worker.run(&shutdown));
                }
                sockets.tcp.set_nonblocking(true)?;
                let listener = tokio::net::TcpListener::from_std(sockets.tcp)?;
                tasks.spawn(tcp::serve_tcp(listener, self.handlers.clone(), shutdown.clone()));
            }
            info!(addresses = ?self.own_addresses, "listening for DNS queries");
            while let Some(ended) = tasks.join_next().await {
                if let Err(error) = ended {
                    shutdown.cancel();
                    return Err(io::Error::other(error));
                }
            }
            Ok(())
        })
    }

    /// Serves a DNS-over-TLS connection (RFC 7858) until it closes. It counts toward the TCP connection limit.
    pub async fn serve_secured(&self, stream: impl AsyncRead + AsyncWrite + Unpin, client: IpAddr) {
        let handler = self.handlers.next_handler();
        let permit = handler.resolver().connections.acquire(client);
        tcp::serve_connection(stream, SocketAddr::new(client, 0), "tls", &handler, permit).await;
    }

    /// Answers a DNS-over-HTTPS request (RFC 8484).
    pub async fn answer_request(&self, request: Request<Bytes>, client: IpAddr) -> Response<Bytes> {
        let packet = match https::read_request(&request) {
            Ok(packet) => packet,
            Err(refused) => return https::refusal_response(refused),
        };
        let handler = self.handlers.next_handler();
        let peer = SocketAddr::new(client, 0);
        let started = Instant::now();
        let answer = handler.answer_packet(packet.to_vec(), peer, Protocol::Tcp).await;
        QueryMetrics::new("https").record_questions(1, started);
        match answer {
            Some(answer) => https::answer_response(answer),
            None => https::refusal_response((StatusCode::BAD_REQUEST, "the message is not a DNS query")),
        }
    }
}
