//! The transport for packets and requests to other members. Agents use UDP and TCP (`lan.rs`), and tests supply one
//! that simulates loss, delay and partitions.

use std::net::SocketAddr;

use bytes::Bytes;
use futures::future::BoxFuture;
use tribune_core::CallError;

/// Maximum size of a packet passed to a transport. With headers, it fits the minimum IPv6 MTU (1280 bytes).
pub const PACKET_BYTES_MAX: usize = 1232;

/// Maximum size of a request or response. Fits the full state of 10,000 members with their tags.
pub(crate) const EXCHANGE_BYTES_MAX: usize = 8 << 20;

/// Sends unreliable packets and request-response exchanges.
pub trait GossipTransport: Send + Sync + 'static {
    /// Sends a packet. Its loss is not reported.
    fn send_packet(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, ()>;

    /// Sends a request and returns the response. Errors should not repeat the address being joined. The caller enforces
    /// the timeout, so dropping the future must cancel the attempt.
    fn send_request(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>>;
}
