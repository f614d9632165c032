//! UDP on one address: one thread per socket reads a batch, answers it, sends the answers.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use hickory_server::net::xfer::Protocol;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::batch::{DatagramInbox, DatagramOutbox, socket_addr};
use crate::handler::DnsHandler;
use crate::query_metrics::QueryMetrics;

/// How often an idle thread checks for shutdown.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Backoff after a socket error, so that the thread does not spin.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// A worker that serves one UDP socket.
pub(crate) struct UdpWorker {
    pub(crate) socket: Arc<UdpSocket>,
    handler: Arc<DnsHandler>,
    /// Deferred queries, which end with the worker.
    deferred_queries: JoinSet<()>,
    runtime: Handle,
    pub(crate) metrics: QueryMetrics,
}

impl UdpWorker {
    pub(crate) fn new(socket: UdpSocket, handler: Arc<DnsHandler>, runtime: Handle) -> io::Result<Self> {
        // Reads block, but not for so long that a shutdown goes unnoticed.
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
        let socket = Arc::new(socket);
        let deferred_queries = JoinSet::new();
        let metrics = QueryMetrics::new("udp");
        Ok(Self { socket, handler, deferred_queries, runtime, metrics })
    }

    /// Runs until `shutdown`; needs a thread of its own. Deferred queries that are still waiting then are dropped.
    pub(crate) fn run(self, shutdown: &CancellationToken) {
        if self.socket.local_addr().is_ok_and(|address| address.ip().is_unspecified()) {
            return self.run_on_all_addresses(shutdown);
        }
        let mut inbox = DatagramInbox::new();
        let mut outbox = DatagramOutbox::new();
        self.repeat(shutdown, |worker| worker.answer_batch(&mut inbox, &mut outbox));
    }

    /// Calls `answer` in a loop until shutdown, backing off after errors.
    pub(crate) fn repeat(mut self, shutdown: &CancellationToken, mut answer: impl FnMut(&mut Self) -> io::Result<()>) {
        while !shutdown.is_cancelled() {
            if let Err(error) = answer(&mut self) {
                warn!(%error, "failed to read from DNS socket");
                std::thread::sleep(FAILURE_PAUSE);
            }
        }
    }

    fn answer_batch(&mut self, inbox: &mut DatagramInbox, outbox: &mut DatagramOutbox) -> io::Result<()> {
        inbox.receive(&self.socket)?;
        let questions = inbox.packets().len();
        if questions == 0 {
            return Ok(());
        }

        let started = Instant::now();
        for (packet, sender) in inbox.packets() {
            let Some((address, peer)) = sender.and_then(|address| Some((address, socket_addr(&address)?))) else {
                continue;
            };
            // Send errors are ignored; the client will retry.
            let reply_later = move |socket: &UdpSocket, answer: &[u8]| _ = socket.send_to(answer, peer);
            if let Some(answer) = self.answer_packet(packet, peer, reply_later) {
                outbox.push(answer, address);
            }
        }

        outbox.send(&self.socket);
        self.metrics.record_questions(questions, started);
        Ok(())
    }

    /// Returns the answer to a packet if it is ready at once. Otherwise the query continues as a task, which passes its
    /// answer to `reply_later`.
    pub(crate) fn answer_packet(
        &mut self,
        packet: &[u8],
        peer: SocketAddr,
        reply_later: impl FnOnce(&UdpSocket, &[u8]) + Send + 'static,
    ) -> Option<Vec<u8>> {
        let handler = self.handler.clone();
        let packet = packet.to_vec();
        let mut answering = async move { handler.answer_packet(packet, peer, Protocol::Udp).await }.boxed();
        if let Some(answer) = answering.as_mut().now_or_never() {
            return answer;
        }

        while self.deferred_queries.try_join_next().is_some() {}
        let socket = self.socket.clone();
        let task = async move {
            if let Some(answer) = answering.await {
                reply_later(&socket, &answer);
            }
        };
        self.deferred_queries.spawn_on(task, &self.runtime);
        None
    }
}
