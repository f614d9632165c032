//! The serving side of the calls that `tribune-rpc` defines: what a server does for its client agents.
//!
//! [`RpcService`] authorizes a call and serves it from the local datacenter. [`ServerResolver`] resolves lookups, for
//! those calls and for the server's own DNS and xDS clients.
//!
//! This crate does not know the WAN. `tribune-federation` supplies the records of other datacenters
//! ([`MirroredCatalogs`]) and the transport to them, and serves the calls that only datacenters make. The tests of both
//! crates are there, because they share one fake network.

mod mirrored_catalogs;
mod resolver;
mod response;
mod service;

pub use mirrored_catalogs::MirroredCatalogs;
pub use resolver::ServerResolver;
pub use response::{bounded_response, encoded_response, relay_refusal, result_response};
pub use service::{CallerPageReceiver, RpcService, ServiceClientObserver, TokenUsageKeeper, call_kind};
