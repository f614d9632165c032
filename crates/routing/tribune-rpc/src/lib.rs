//! Calls between nodes: the call table, the messages and the calling side. `tribune-rpc-server` serves them.
//!
//! A client agent reaches its servers through an [`Uplink`]. It shares the fetcher and cache in [`forward`] with
//! requests to other datacenters. [`calls`] defines the calls outside the HTTP API. Transport and discovery are traits
//! from `tribune-net`, so this crate opens no sockets.

pub mod calls;
pub mod catalog_cache;
mod followed_lookup;
mod followed_slice;
pub mod forward;

mod inspecting_resolver;
mod remote_catalog;
mod remote_resolver;
mod uplink;

pub use calls::{CallRequest, CallSpec, NodeCall, NodeCaller, RemoteProvisionalCatalog, RetryClass};
pub use catalog_cache::{CatalogCache, CatalogCacheConfig};
pub use followed_slice::{FollowedSlice, VERIFY_INTERVAL};
pub use forward::error::ForwardError;
pub use forward::fetcher::ForwardingConfig;
pub use forward::origin_header::{accept_origin, accept_reported_origin, write_origin};
pub use forward::response_body::{StreamedResponse, UNREAD_BYTES_MAX, evictable_body, unread_cost};
pub use forward::target::{is_api_path, remote_datacenter};
pub use inspecting_resolver::InspectingResolver;
pub use remote_catalog::RemoteCatalog;
pub use uplink::Uplink;
pub use uplink::authorizer::{DownPolicy, UplinkAuthorizerConfig};
