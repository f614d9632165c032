//! The handlers of a server. All transports share them, and so their caches: a client that gets a truncated datagram
//! asks again on a new connection, and a forwarder asks for thousands of names on one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::cache::worker_bytes_max;
use crate::handler::DnsHandler;
use crate::resolver::DnsResolver;

/// Hands out its handlers in turn.
pub(crate) struct DnsHandlerPool {
    handlers: Vec<Arc<DnsHandler>>,
    turn: AtomicUsize,
}

impl DnsHandlerPool {
    /// Creates a handler for each of the `udp_sockets`, and at least one.
    pub(crate) fn new(resolver: &Arc<DnsResolver>, udp_sockets: usize) -> Self {
        let new_handler = || Arc::new(DnsHandler::new(resolver.clone(), worker_bytes_max(udp_sockets)));
        let handlers = std::iter::repeat_with(new_handler).take(udp_sockets.max(1)).collect();
        Self { handlers, turn: AtomicUsize::new(0) }
    }

    /// Returns the handlers, one for each UDP socket.
    pub(crate) fn handlers(&self) -> &[Arc<DnsHandler>] {
        &self.handlers
    }

    /// Returns the handler for a new connection or an HTTPS request.
    pub(crate) fn next_handler(&self) -> Arc<DnsHandler> {
        self.handlers[self.turn.fetch_add(1, Ordering::Relaxed) % self.handlers.len()].clone()
    }
}
