//! Resource limits for incoming connections, with the defaults for each kind of listener.

use std::time::Duration;

use crate::progress::REQUEST_TIME_MAX;

/// Idle time before the kernel sends a TCP keep-alive probe.
pub(crate) const TCP_KEEPALIVE: Duration = Duration::from_secs(60);
/// The same between datacenters. It exceeds the interval of the dialing side's pings, so only dead peers are probed.
pub(crate) const DATACENTER_TCP_KEEPALIVE: Duration = Duration::from_secs(150);
/// Idle time before the accepting side pings a node of its datacenter.
pub(crate) const NODE_PING_INTERVAL: Duration = Duration::from_secs(10);
/// Idle time before the accepting side pings another datacenter. The dialing side keeps the connection alive, and TCP
/// keep-alive detects a dead host, so this only finds a peer that hangs.
const DATACENTER_PING_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// Maximum total connections: 100,000 watchers with one each, plus headroom.
const CONNECTIONS_MAX: usize = 128 * 1024;
/// Maximum concurrent requests on one HTTP/2 connection, as in Go's servers.
const HTTP2_STREAMS_MAX: u32 = 250;
/// Maximum concurrent requests from another node, which multiplexes all its clients and their watches.
const NODE_STREAMS_MAX: u32 = 16 * 1024;
/// Maximum concurrent requests from a server of another datacenter. It exceeds the sum of the gateway's limits, because
/// a client queues all further requests, even pings, behind its blocking queries once it has reached this one.
const DATACENTER_STREAMS_MAX: u32 = 256 * 1024;
/// HTTP/2 connection flow-control window in bytes. For nodes it is many times the stream window, so that a large unread
/// body does not block other requests.
const HTTP2_WINDOW: u32 = 1 << 20;
const NODE_WINDOW: u32 = 16 << 20;
/// Maximum HTTP/1 request header size in bytes, with room for long filters.
const HEADER_BYTES_MAX: usize = 64 * 1024;
/// Maximum HTTP/2 request header size, lower because one connection carries many requests. Nodes use the HTTP/1 limit,
/// because they forward HTTP/1 requests.
const HTTP2_HEADER_BYTES_MAX: usize = 16 * 1024;
/// Memory budget per client: several of the largest responses.
pub(crate) const MEMORY_PER_CLIENT_BYTES_MAX: usize = 320 << 20;
/// Memory budget for all clients together.
const MEMORY_BYTES_MAX: usize = 640 << 20;
/// What a request costs more over HTTP/2, where it has a task and a stream. In total, an unfinished upload was measured
/// at 7 to 10 kB, and a blocking query at 12 kB.
pub(crate) const HTTP2_REQUEST_BYTES: usize = 9 << 10;
/// Memory budget per node, which also has a stream for each watch of its clients.
const MEMORY_PER_NODE_BYTES_MAX: usize = MEMORY_PER_CLIENT_BYTES_MAX + NODE_STREAMS_MAX as usize * HTTP2_REQUEST_BYTES;
/// Memory budget for all nodes together, which pass on as many watches as a server accepts from its own clients.
const NODE_MEMORY_BYTES_MAX: usize = MEMORY_BYTES_MAX + CONNECTIONS_MAX * HTTP2_REQUEST_BYTES;
/// The gateway's budget for the blocking queries of one datacenter.
const DATACENTER_BLOCKING_BYTES_MAX: usize = 1536 << 20;
/// Memory budget for all other datacenters together: the gateway's budget for blocking queries, on top of the usual
/// one. Blocking queries thus cannot exhaust it.
const DATACENTER_MEMORY_BYTES_MAX: usize =
    MEMORY_BYTES_MAX.saturating_add(DATACENTER_BLOCKING_BYTES_MAX.saturating_mul(4));
/// Requests after which a caller without a certificate is asked to close its connection. An enrollment needs a few.
pub(crate) const UNCERTIFIED_REQUESTS_MAX: u64 = 16;
/// Time after which it is asked the same.
pub(crate) const UNCERTIFIED_TIME_MAX: Duration = Duration::from_secs(5);
/// Time that its requests then get to finish, which may take an election.
pub(crate) const UNCERTIFIED_GRACE: Duration = Duration::from_secs(15);
/// Its maximum number of concurrent requests.
const UNCERTIFIED_STREAMS_MAX: u32 = 8;
/// Its maximum request header size, which is the least that hyper allows.
const UNCERTIFIED_HEADER_BYTES_MAX: usize = 8192;
/// The bytes that it may send: several times the largest enrollment.
const UNCERTIFIED_RECEIVED_BYTES_MAX: u64 = 128 * 1024;
/// Its flow-control window, which is the one that HTTP/2 starts with.
const UNCERTIFIED_WINDOW: u32 = 65_535;

/// Resource limits for an acceptor's clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptorLimits {
    /// Maximum number of open connections.
    pub connections_max: usize,
    /// Maximum number of open connections per address, or `None` for no limit.
    pub per_client_max: Option<usize>,
    /// Whether the per-client limit also applies to loopback clients.
    pub loopback_limited: bool,
    /// Body of the 429 response to a client over its connection limit.
    pub limit_exceeded_text: &'static str,
    /// Timeout for receiving a complete request header.
    pub header_timeout: Duration,
    /// Time without a request after which a connection is closed.
    pub idle_timeout: Duration,
    /// Maximum HTTP/1 request header size in bytes; at least 8192. Larger headers get a 431 response.
    pub header_bytes_max: usize,
    /// Maximum HTTP/2 request header size in bytes.
    pub http2_header_bytes_max: usize,
    /// Maximum number of header fields per request. More get a 431 response.
    pub header_fields_max: usize,
    /// Grace period for in-flight requests at shutdown.
    pub stop_grace: Duration,
    /// Maximum concurrent requests on one HTTP/2 connection. As many more may be cancelled before the server has read
    /// them; beyond that the connection is closed.
    pub http2_streams_max: u32,
    /// Maximum number of requests in the life of one HTTP/2 connection. One more aborts it.
    pub http2_requests_max: u64,
    /// The same for received bytes, which also covers the frames that are neither requests nor flow-controlled.
    pub http2_received_bytes_max: u64,
    /// HTTP/2 connection flow-control window, in bytes.
    pub http2_window: u32,
    /// Idle time before an HTTP/2 keep-alive ping is sent.
    pub keep_alive_interval: Duration,
    /// Time after that ping within which any byte must arrive from a node. `None` for other clients, which must respond
    /// to the ping itself.
    pub node_silence_max: Option<Duration>,
    /// Idle time before the kernel sends a TCP keep-alive probe.
    pub tcp_keep_alive: Duration,
    /// Timeout for the TLS handshake.
    pub handshake_timeout: Duration,
    /// Memory budget per client, in bytes.
    pub memory_per_client_bytes_max: usize,
    /// Memory budget for all clients together, in bytes.
    pub memory_bytes_max: usize,
    /// Timeout for a client to read the next 32 kB chunk of its response.
    pub response_stall_max: Duration,
    /// Interval in which an unfinished request body must grow by [`UPLOAD_BYTES_MIN`](crate::UPLOAD_BYTES_MIN).
    pub upload_interval: Duration,
}

impl AcceptorLimits {
    /// Returns limits for a server with thousands of parked watchers, using Consul's per-client limit.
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
            http2_requests_max: u64::MAX,
            http2_received_bytes_max: u64::MAX,
            http2_window: HTTP2_WINDOW,
            keep_alive_interval: TCP_KEEPALIVE,
            node_silence_max: None,
            tcp_keep_alive: TCP_KEEPALIVE,
            handshake_timeout: Duration::from_secs(5),
            memory_per_client_bytes_max: MEMORY_PER_CLIENT_BYTES_MAX,
            memory_bytes_max: MEMORY_BYTES_MAX,
            response_stall_max: Duration::from_secs(30),
            upload_interval: Duration::from_secs(10),
        }
    }

    /// Returns limits for node-to-node traffic: thousands of nodes, each with a few long-lived multiplexed connections.
    pub fn for_nodes() -> Self {
        Self {
            connections_max: 16_384,
            per_client_max: Some(100),
            idle_timeout: Duration::from_secs(10 * 60),
            http2_header_bytes_max: HEADER_BYTES_MAX,
            http2_streams_max: NODE_STREAMS_MAX,
            http2_window: NODE_WINDOW,
            memory_per_client_bytes_max: MEMORY_PER_NODE_BYTES_MAX,
            memory_bytes_max: NODE_MEMORY_BYTES_MAX,
            keep_alive_interval: NODE_PING_INTERVAL,
            node_silence_max: Some(Duration::from_secs(20)),
            // A node opens its flow-control window in large steps, which are far apart on a slow link.
            response_stall_max: REQUEST_TIME_MAX,
            // Bodies share a connection, and a large one may delay the others.
            upload_interval: Duration::from_secs(30),
            ..Self::new("too many connections from your address; multiplex requests over one connection")
        }
    }

    /// Returns the HTTP limits for a caller without a certificate, on a port that requires one.
    pub(crate) fn for_uncertified(&self) -> Self {
        Self {
            header_bytes_max: UNCERTIFIED_HEADER_BYTES_MAX,
            http2_header_bytes_max: UNCERTIFIED_HEADER_BYTES_MAX,
            http2_streams_max: UNCERTIFIED_STREAMS_MAX,
            // Requests may be on their way when the caller is asked to close.
            http2_requests_max: 2 * UNCERTIFIED_REQUESTS_MAX,
            http2_received_bytes_max: UNCERTIFIED_RECEIVED_BYTES_MAX,
            http2_window: UNCERTIFIED_WINDOW,
            ..self.clone()
        }
    }

    /// Adapts the limits for nodes to the servers of other datacenters: idle connections carry no traffic from this
    /// side, and one connection can hold all of a datacenter's blocking queries.
    #[must_use]
    pub fn for_datacenters(self) -> Self {
        Self {
            http2_streams_max: DATACENTER_STREAMS_MAX,
            keep_alive_interval: DATACENTER_PING_INTERVAL,
            tcp_keep_alive: DATACENTER_TCP_KEEPALIVE,
            memory_bytes_max: DATACENTER_MEMORY_BYTES_MAX,
            // The gateway's limit for blocking queries must be reached first, because it spares other requests.
            memory_per_client_bytes_max: self.memory_per_client_bytes_max.saturating_add(DATACENTER_BLOCKING_BYTES_MAX),
            ..self
        }
    }
}
