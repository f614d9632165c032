//! Requests to other nodes: load balancing, transport and connection pooling. A [`CallError`](tribune_core::CallError)
//! describes what is known about a request that got no response.
//!
//! ```text
//!  one of several nodes   Balancer ─── membership: EndpointDiscovery; health: EndpointHealth
//!                            │         retries, hedged requests, pings
//!  one node               NodeTransport ─── TwoWayTransport: through a reverse tunnel, or directly
//!                            │
//!                         NodeClient ─── ConnectionPool: HTTP/2 for concurrent requests, and HTTP/1.1 for
//!                                        sequential requests. SiblingProxies: through another server, if blocked
//! ```
//!
//! reqwest is not used, because it has no reverse tunnels, which a datacenter that can only dial out needs.

mod connect_error;
mod discovery;

mod connection_tasks;
mod protocol_sniffer;
mod read_clock;
mod remote_body;
mod repeatable_wait;
mod upload_rest;

mod http2_client;
mod http_connection;

mod connector;
mod sibling_proxy;

mod connection_pool;

mod client;
mod reverse_tunnel;
mod transport;

mod endpoint_health;
mod response_markers;
mod silence;
mod timeout_grace;

mod balancer;

pub use balancer::{BalancedRequest, Balancer, CONTACT_TIMEOUT, RequestKind};
pub use client::{NodeClient, NodeClientConfig};
pub(crate) use connect_error::ConnectError;
pub(crate) use connector::{IoStream, NodeTls};
pub use discovery::{DiscoveredEndpoint, EndpointDiscovery, NodeEndpoint};
pub use endpoint_health::EndpointStatus;
pub(crate) use http_connection::KeepAlive;
pub use remote_body::{BodyError, RemoteBody, remote_body};
pub use repeatable_wait::RepeatableWait;
pub use response_markers::{
    FAILURE_HEADER, NOT_FEDERATED, STOPPING_HEADER, add_follower_hint, add_no_leader_hint, add_provisional_hint,
    has_follower_hint, has_no_leader_hint, has_provisional_hint, is_leaderless, mark_behind, mark_leaderless,
};
pub use reverse_tunnel::ReverseTunnel;
pub(crate) use reverse_tunnel::run_reverse_connection;
pub use sibling_proxy::{ProxyPolicy, SiblingProxies};
pub use silence::{WAN_SILENCE_MAX, wait_for_silence};
pub(crate) use timeout_grace::grace_after;
pub use transport::{NodeTransport, RESPONSE_BYTES_MAX, TwoWayTransport};
pub use upload_rest::UploadRest;
