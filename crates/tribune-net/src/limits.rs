//! What those who connect may do: constants with their reasons, and the set of them for each kind of listener.

use std::time::Duration;

/// After this much silence the kernel asks whether a client is still there.
pub(crate) const TCP_KEEPALIVE: Duration = Duration::from_secs(60);
/// Connections of all clients: a hundred thousand watchers with one each, and room beside them.
const CONNECTIONS_MAX: usize = 128 * 1024;
/// Requests at a time on one HTTP/2 connection, as many as Go's servers allow.
const HTTP2_STREAMS_MAX: u32 = 250;
/// The same for another node, which asks for all its clients at once, each with watches of its own.
const NODE_STREAMS_MAX: u32 = 16 * 1024;
/// Bytes that all requests of an HTTP/2 connection together may be ahead of their readers. For nodes it is many times
/// what one request may be ahead, so that a large body nobody reads does not hold up the others.
const HTTP2_WINDOW: u32 = 1 << 20;
const NODE_WINDOW: u32 = 16 << 20;
/// Bytes in the header of a request over HTTP/1, with room for long filters.
const HEADER_BYTES_MAX: usize = 64 * 1024;
/// The same over HTTP/2, where one connection has many requests. Nodes pass on what clients have asked over HTTP/1.
const HTTP2_HEADER_BYTES_MAX: usize = 16 * 1024;
/// Memory that one client may make the server hold: the longest body, an archive of 256 MB, and room beside it.
const MEMORY_PER_CLIENT_BYTES_MAX: usize = 320 << 20;
/// Memory that all clients together may.
const MEMORY_BYTES_MAX: usize = 640 << 20;

/// What clients may do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptorLimits {
    /// Open connections in total.
    pub connections_max: usize,
    /// Open connections from one address; `None` for any number.
    pub per_client_max: Option<usize>,
    /// Whether the limit per client holds for this machine itself too.
    pub loopback_limited: bool,
    /// What a client beyond its share is told, with status 429.
    pub limit_exceeded_text: &'static str,
    /// Within this time the whole header of a request must arrive.
    pub header_timeout: Duration,
    /// A connection on which nothing is asked for this long is closed.
    pub idle_timeout: Duration,
    /// Bytes in the header of one request over HTTP/1; at least 8192. More is answered with 431.
    pub header_bytes_max: usize,
    /// The same over HTTP/2.
    pub http2_header_bytes_max: usize,
    /// Number of header fields of one request. More is answered with 431.
    pub header_fields_max: usize,
    /// How long requests in flight may go on after the stop.
    pub stop_grace: Duration,
    /// Concurrent requests on one HTTP/2 connection. As many more may be cancelled before the server has read them;
    /// beyond that the connection is closed.
    pub http2_streams_max: u32,
    /// Bytes that all requests of an HTTP/2 connection together may be ahead of their readers.
    pub http2_window: u32,
    /// After so much silence the other side of an HTTP/2 connection is asked whether it is there.
    pub keep_alive_interval: Duration,
    /// Within this time a TLS handshake must end.
    pub handshake_timeout: Duration,
    /// Bytes that one client may make the server hold.
    pub memory_per_client_bytes_max: usize,
    /// Bytes that all clients together may.
    pub memory_bytes_max: usize,
    /// In this time a client must take the next chunk (32 kB) of its answer.
    pub answer_stall_max: Duration,
    /// In each such time a body that has not ended must have grown by [`UPLOAD_BYTES_MIN`](crate::UPLOAD_BYTES_MIN).
    pub upload_interval: Duration,
}

impl AcceptorLimits {
    /// Limits for a server that holds thousands of parked watchers, with Consul's share per client.
    pub fn new(excess_text: &'static str) -> Self {
        Self {
            connections_max: CONNECTIONS_MAX,
            per_client_max: Some(200),
            loopback_limited: false,
            limit_exceeded_text: excess_text,
            header_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(15 * 60),
            header_bytes_max: HEADER_BYTES_MAX,
            http2_header_bytes_max: HTTP2_HEADER_BYTES_MAX,
            header_fields_max: 100,
            stop_grace: Duration::from_secs(5),
            http2_streams_max: HTTP2_STREAMS_MAX,
            http2_window: HTTP2_WINDOW,
            keep_alive_interval: TCP_KEEPALIVE,
            handshake_timeout: Duration::from_secs(5),
            memory_per_client_bytes_max: MEMORY_PER_CLIENT_BYTES_MAX,
            memory_bytes_max: MEMORY_BYTES_MAX,
            answer_stall_max: Duration::from_secs(30),
            upload_interval: Duration::from_secs(10),
        }
    }

    /// Limits for traffic between nodes: thousands of them with a few connections each, which carry many requests at
    /// once and are kept while the other side needs them.
    pub fn for_nodes() -> Self {
        Self {
            connections_max: 16_384,
            per_client_max: Some(100),
            idle_timeout: Duration::from_secs(10 * 60),
            http2_header_bytes_max: HEADER_BYTES_MAX,
            http2_streams_max: NODE_STREAMS_MAX,
            http2_window: NODE_WINDOW,
            keep_alive_interval: Duration::from_secs(10),
            // Bodies share a connection, and a large one may hold up the others for a while.
            upload_interval: Duration::from_secs(30),
            ..Self::new("this node has as many connections from your address as it takes; use one for many requests")
        }
    }
}
