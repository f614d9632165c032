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

mod forward_error;
mod remote_body;
mod target;

mod origin_header;

mod forwarded_request;

mod single_flight;

mod forward_cache;

mod cache_refresher;

mod repeated_reads;

mod response_fetcher;

mod outbound_tokens;

mod forwarder;

mod acl_buckets;

mod rpc;

mod summary;

mod dc_layer;

mod gateway;

mod catalog_cache;

mod remote_catalog;

mod prepared_query;

mod server_transport;

mod uplink;

mod uplink_authorizer;

mod token_aware_transport;

pub use acl_buckets::{AclDigests, RedactedTokens};
pub use catalog_cache::{CatalogCache, CatalogCacheConfig};
pub use dc_layer::DcLayer;
pub use forward_error::ForwardError;
pub use forwarder::Forwarder;
pub use gateway::Gateway;
pub use origin_header::{accept_origin, write_origin};
pub use prepared_query::PreparedQueryExecutor;
pub use remote_catalog::RemoteCatalog;
pub use response_fetcher::ForwardingConfig;
pub use rpc::{AclCopyRequest, AclUpdate, AdmissionWriter, RpcService};
pub use summary::{ServicePresence, ServiceSummaries};
pub use target::{NodeCall, is_api_path};
pub use uplink::Uplink;
pub use uplink_authorizer::{DownPolicy, UplinkAuthorizerConfig};
