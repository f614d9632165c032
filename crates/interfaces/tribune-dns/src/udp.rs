//! DNS over UDP: one thread per socket reads and answers queries in batches, and moves those that must wait to tasks.

use std::io;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use hickory_server::net::xfer::Protocol;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use tribune_os::{DatagramInbox, DatagramOutbox, DatagramPath};

use crate::handler::DnsHandler;
use crate::query_metrics::QueryMetrics;

/// How often an idle thread checks for shutdown.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Backoff after a socket error, so that the thread does not spin.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// A worker that serves one UDP socket.
pub(crate) struct UdpWorker {
    socket: Arc<UdpSocket>,
    handler: Arc<DnsHandler>,
    /// Deferred queries, which end with the worker.
    deferred_queries: JoinSet<()>,
    runtime: Handle,
    metrics: QueryMetrics,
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
    pub(crate) fn run(mut self, shutdown: &CancellationToken) {
        let mut inbox = DatagramInbox::default();
        let mut outbox = DatagramOutbox::default();
        while !shutdown.is_cancelled() {
            if let Err(error) = self.answer_batch(&mut inbox, &mut outbox) {
                warn!(%error, "failed to read from DNS socket");
                std::thread::sleep(FAILURE_PAUSE);
            }
        }
    }

    fn answer_batch(&mut self, inbox: &mut DatagramInbox, outbox: &mut DatagramOutbox) -> io::Result<()> {
        let datagrams = inbox.receive(&self.socket)?;
        let questions = datagrams.len();
        if questions == 0 {
            return Ok(());
        }

        let started = Instant::now();
        for (packet, path) in datagrams {
            if let Some(answer) = self.answer_packet(packet, path) {
                outbox.send_reply(&self.socket, path, answer);
            }
        }
        outbox.flush(&self.socket);
        self.metrics.record_questions(questions, started);
        Ok(())
    }

    /// Returns the answer if it is ready at once. Otherwise the query continues as a task, which sends its own answer.
    fn answer_packet(&mut self, packet: Vec<u8>, path: DatagramPath) -> Option<Vec<u8>> {
        let handler = self.handler.clone();
        let mut answering = async move { handler.answer_packet(packet, path.peer, Protocol::Udp).await }.boxed();
        // An answer from local data is complete after one poll, so most queries never leave this thread.
        if let Some(answer) = answering.as_mut().now_or_never() {
            return answer;
        }

        // The set keeps finished tasks until they are joined. The handler's permits limit the unfinished ones.
        while self.deferred_queries.try_join_next().is_some() {}
        let socket = self.socket.clone();
        let replying = async move {
            if let Some(answer) = answering.await {
                path.send_reply(&socket, &answer);
            }
        };
        self.deferred_queries.spawn_on(replying, &self.runtime);
        None
    }
}
