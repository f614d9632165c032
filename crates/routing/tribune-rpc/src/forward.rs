//! Request forwarding, shared by WAN federation and client agents: the request, its errors and the response cache.

mod buffered_response;
pub(crate) mod cache;
pub mod cache_refresher;
mod cache_use;
mod call_pace;
mod delta_receiver;
pub mod error;
pub mod fetcher;
pub mod foreign_response;
pub mod origin_header;
pub mod query;
pub mod request;
pub mod response_body;
mod response_key;
mod shared_fetch;
pub(crate) mod single_flight;
pub mod target;
