//! WAN federation: sends requests to other datacenters, and serves theirs.
//!
//! [`DcLayer`] wraps a node's HTTP service and routes `?dc`; the handlers behind it know only the local datacenter.
//! Requests for other datacenters go through a [`Forwarder`] and arrive at a [`Gateway`]. [`Links`] finds the routes,
//! and [`CatalogMirror`] caches remote services. Transport and discovery are traits from `tribune-net`, so this crate
//! opens no sockets. Calls within a datacenter are served by `tribune-rpc-server`.
//!
//! ```text
//!  DcLayer ─▶ Forwarder ─▶ ResponseFetcher ─ not cached ─▶ FederationTransport ─▶ WanExit
//!                              │                           directly, else by relay
//!                            ForwardCache, SingleFlight, CacheRefresher
//! ```
//!
//! Metrics: `tribune.wan.attempts_failed` and `tribune.wan.answered` (by datacenter), `tribune.wan.hedged`,
//! `tribune.wan.failed_fast`, `tribune.wan.relayed`, `tribune.wan.refused`, `tribune.wan.cache_hits`,
//! `tribune.wan.cache_misses`, and `tribune.wan.stale_answers` and `tribune.wan.stale_slices` (served because no fresh
//! data was available).

mod acl_replication;
mod dc_layer;
mod exit;
mod feed;
mod forwarder;
mod gateway;
mod kv_replication;
mod links;
mod mirror;
mod recheck;
mod remote_caller;
mod topology;
mod withheld_token;

pub use acl_replication::{AclCopyRequest, AclUpdate, AdmissionWriter, root_replacement};
pub use dc_layer::DcLayer;
pub use exit::{ConsulExit, InboundTunnels, LinkTransports, forward_to_consul, keeps_permissions_in_consul};
pub use forwarder::Forwarder;
pub use gateway::Gateway;
pub use kv_replication::{KvDownload, KvReceivedPage};
pub use links::{FederationLog, Links, LinksConfig, WanAddressFilter, WanJoinError};
pub use mirror::{CatalogMirror, MirrorConfig, MirrorStore, SiblingServers};
pub use topology::{FeedHeartbeat, WanRoute, WanTopology};
