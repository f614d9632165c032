//! The interface to the agent that runs the Nacos server.

use std::net::IpAddr;

use futures::future::BoxFuture;
use tribune_core::acl::TokenSecret;
use tribune_core::ephemeral::{CopiesQuery, InstanceCopy};
use tribune_core::lookup::{OpenLookup, ServiceUse};
use tribune_core::{Authority, CallError};
use tribune_net::{FairShare, StrangerLimiter};

use crate::registry::{ForwardOutcome, ForwardedChange};

/// The agent that runs the Nacos server.
pub trait NacosHost: Send + Sync + 'static {
    /// Returns the name of the agent's node.
    fn node_name(&self) -> &str;

    /// Returns the token for requests that have none.
    fn default_token(&self) -> Option<TokenSecret>;

    /// Returns why the agent's configuration would reject a `PUT` of this API path from `client`, if it would.
    fn write_refusal(&self, path: &str, client: IpAddr) -> Option<&'static str>;

    /// Returns whether a node's agent has been failed for longer than applications have to move to another.
    fn has_long_failed(&self, node: &str) -> bool;

    /// Returns the agent's fair share, which limits watches and reads.
    fn share(&self) -> &FairShare;

    /// Returns the limits for clients that have shown no valid token.
    fn strangers(&self) -> &StrangerLimiter;

    /// Records that `client` looks up a service, until the result is dropped.
    fn open_lookup(&self, used: ServiceUse<&str>, client: IpAddr) -> OpenLookup;

    /// Runs a query on a server of this datacenter.
    fn find_copies<'a>(
        &'a self,
        query: &'a CopiesQuery,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<Vec<InstanceCopy>, CallError>>;

    /// On a server, passes a change to [`NacosServer::apply_forwarded`](crate::NacosServer::apply_forwarded) on all
    /// other live servers. Returns the outcomes of those that responded in time.
    fn forward<'a>(&'a self, change: &'a ForwardedChange) -> BoxFuture<'a, Vec<ForwardOutcome>>;
}
