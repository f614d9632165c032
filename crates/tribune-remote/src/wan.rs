//! WAN federation: sends requests to other datacenters and serves theirs.

pub(crate) mod acl_digests;
pub(crate) mod dc_layer;
pub(crate) mod forwarder;
pub(crate) mod gateway;
pub(crate) mod links;
pub(crate) mod mirror;
pub(crate) mod outbound_tokens;
pub(crate) mod query_failover;
pub(crate) mod request_limits;
pub(crate) mod restriction;
pub(crate) mod topology;
