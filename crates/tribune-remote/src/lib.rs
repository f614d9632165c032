//! Between datacenters, and between a client agent and its servers: which requests are forwarded, on which way, who
//! answers them, and which answers are cached.
//!
//! [`DcLayer`] is wrapped around the HTTP service of a node and is the only place that looks at `?dc`; handlers
//! behind it know one datacenter, their own. Requests for others go through a [`Forwarder`]. Transport and discovery
//! come in as traits of `tribune-net`, so that nothing here opens a socket.
//!
//! ```text
//!  DcLayer ─▶ Forwarder ─▶ ResponseFetcher ─ not cached ─▶ FederationTransport ─▶ net::Balancer
//!                              │                           directly, else by relay
//!                            ForwardCache, SingleFlight, CacheRefresher, RepeatedReads
//! ```
//!
//! What is counted: `tribune.wan.attempts_failed` and `tribune.wan.answered` (by datacenter), `tribune.wan.hedged`,
//! `tribune.wan.failed_fast`, `tribune.wan.relayed`, `tribune.wan.refused`, `tribune.wan.cache_hits`,
//! `tribune.wan.cache_misses`, `tribune.wan.stale_answers` and `tribune.wan.stale_slices` (given because no newer ones
//! could be had).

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
pub use rpc::{AclCopyRequest, AclUpdate, AdmissionWriter, RpcService};
pub use uplink::Uplink;
pub use uplink::authorizer::{DownPolicy, UplinkAuthorizerConfig};
pub use wan::acl_digests::{AclDigests, RedactedTokens};
pub use wan::dc_layer::DcLayer;
pub use wan::forwarder::Forwarder;
pub use wan::gateway::Gateway;
pub use wan::query_failover::PreparedQueryExecutor;
pub use wan::service_summary::{ServicePresence, ServiceSummaries};
