//! Request forwarding, shared by WAN federation and client agents: the request, its errors and the response cache.

pub(crate) mod cache;
pub(crate) mod cache_refresher;
pub(crate) mod error;
pub(crate) mod fetcher;
pub(crate) mod origin_header;
pub(crate) mod query;
pub(crate) mod request;
pub(crate) mod response_body;
pub(crate) mod single_flight;
pub(crate) mod target;
