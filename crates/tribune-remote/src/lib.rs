//! Request forwarding between datacenters and from client agents to their servers: routing, serving and response
//! caching.
//!
//! [`DcLayer`] wraps a node's HTTP service and is the only place that inspects `?dc`; the handlers behind it know only
//! the local datacenter. Requests for other datacenters go through a [`Forwarder`] and arrive at a [`Gateway`] (`wan`).
//! A client agent reaches its servers through an [`Uplink`] (`uplink`). Both paths share the fetcher and cache in
//! `forward`, and `rpc` implements the calls outside the HTTP API. Transport and discovery are traits from
//! `tribune-net`, so this crate opens no sockets.
//!
//! ```text
//!  DcLayer ─▶ Forwarder ─▶ ResponseFetcher ─ not cached ─▶ FederationTransport ─▶ net::Balancer
//!                              │                           directly, else by relay
//!                            ForwardCache, SingleFlight, CacheRefresher
//! ```
//!
//! Metrics: `tribune.wan.attempts_failed` and `tribune.wan.answered` (by datacenter), `tribune.wan.hedged`,
//! `tribune.wan.failed_fast`, `tribune.wan.relayed`, `tribune.wan.refused`, `tribune.wan.cache_hits`,
//! `tribune.wan.cache_misses`, and `tribune.wan.stale_answers` and `tribune.wan.stale_slices` (served because no fresh
//! data was available).

mod forward;
mod rpc;

mod uplink;
mod wan;

mod catalog_cache;
mod remote_catalog;

pub use catalog_cache::{CatalogCache, CatalogCacheConfig};
pub use forward::error::ForwardError;
pub use forward::fetcher::ForwardingConfig;
pub use forward::origin_header::{accept_origin, write_origin};
pub use forward::target::{NodeCall, is_api_path};
pub use remote_catalog::RemoteCatalog;
pub use rpc::{
    AclCopyRequest, AclUpdate, AdmissionWriter, RemoteProvisionalCatalog, RpcService, ServiceClientObserver,
};
pub use uplink::Uplink;
pub use uplink::authorizer::{DownPolicy, UplinkAuthorizerConfig};
pub use wan::acl_digests::AclDigests;
pub use wan::dc_layer::{DcLayer, remote_datacenter};
pub use wan::forwarder::Forwarder;
pub use wan::gateway::Gateway;
pub use wan::links::{
    FederationLog, InboundTunnels, LinkTransports, Links, LinksConfig, WanAddressFilter, WanJoinError,
};
pub use wan::mirror::{CatalogMirror, MirrorConfig, MirrorStore};
pub use wan::query_failover::PreparedQueryExecutor;
pub use wan::topology::{FeedHeartbeat, WanRoute, WanTopology};
