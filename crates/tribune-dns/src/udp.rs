//! UDP on one address: one thread per socket reads a batch, answers it, sends the answers.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use tribune_core::dns::DnsTransport;

use crate::batch::{DatagramInbox, DatagramOutbox, socket_addr};
use crate::cache::DnsAnswerCache;
use crate::handler::{DnsContext, DnsHandler, DnsPacketOutcome};
use crate::query_metrics::QueryMetrics;

/// How often an idle thread checks for shutdown.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Backoff after a socket error, so that the thread does not spin.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// A worker that serves one UDP socket.
pub(crate) struct UdpWorker {
    pub(crate) socket: Arc<UdpSocket>,
    pub(crate) handler: Arc<DnsHandler>,
    cache: DnsAnswerCache,
    /// Deferred queries, which end with the worker.
    deferred_queries: JoinSet<()>,
    runtime: Handle,
    pub(crate) metrics: QueryMetrics,
}

impl UdpWorker {
    pub(crate) fn new(
        socket: UdpSocket,
        handler: Arc<DnsHandler>,
        runtime: Handle,
        cache: DnsAnswerCache,
    ) -> io::Result<Self> {
        // Reads block, but not for so long that a shutdown goes unnoticed.
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
        let socket = Arc::new(socket);
        let deferred_queries = JoinSet::new();
        let metrics = QueryMetrics::new("udp");
        Ok(Self { socket, handler, cache, deferred_queries, runtime, metrics })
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
        let context = self.handler.context();
        for (packet, sender) in inbox.packets() {
            let Some((address, peer)) = sender.and_then(|address| Some((address, socket_addr(&address)?))) else {
                continue;
            };
            // Send errors are ignored; the client will retry.
            let reply_later = move |socket: &UdpSocket, answer: &[u8]| _ = socket.send_to(answer, peer);
            if self.answer_packet(&context, packet, peer, outbox.next_buffer(), reply_later) {
                outbox.commit(address);
            }
        }

        outbox.send(&self.socket);
        self.metrics.record_questions(questions, started);
        Ok(())
    }

    /// Answers one packet into `out`, which must be empty. Returns `false` if there is no immediate answer. A deferred
    /// query runs as a separate task and passes its answer to `reply_later`.
    pub(crate) fn answer_packet(
        &mut self,
        context: &DnsContext,
        packet: &[u8],
        peer: SocketAddr,
        out: &mut Vec<u8>,
        reply_later: impl FnOnce(&UdpSocket, &[u8]) + Send + 'static,
    ) -> bool {
        match self.handler.answer_packet(context, &mut self.cache, packet, peer, DnsTransport::Udp, out) {
            DnsPacketOutcome::Reply => true,
            DnsPacketOutcome::Ignored => false,
            DnsPacketOutcome::Deferred(deferred) => {
                while self.deferred_queries.try_join_next().is_some() {}
                let handler = self.handler.clone();
                let socket = self.socket.clone();
                let task = async move {
                    if let Some(answer) = handler.run_deferred(deferred).await {
                        reply_later(&socket, &answer);
                    }
                };
                self.deferred_queries.spawn_on(task, &self.runtime);
                false
            }
        }
    }
}
