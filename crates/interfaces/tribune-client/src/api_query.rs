//! Query values, which can be sent once or watched indefinitely.

use std::marker::PhantomData;
use std::time::Duration;

use serde_json::value::RawValue;
use tribune_api::request_token::WITHHOLD_TOKEN_PARAMETER;

use crate::request::ApiRequest;

/// An API read whose response decodes to a `T`.
///
/// The [`catalog`](crate::catalog), [`health`](crate::health), [`agent`](crate::agent) and [`status`](crate::status)
/// modules build queries. Run them with [`Client::query`](crate::Client::query) or
/// [`Client::watch`](crate::Client::watch).
///
/// ```
/// use tribune_client::health;
///
/// let query = health::service("web").passing().tag("v2").datacenter("dc2").stale();
/// ```
#[derive(Debug)]
pub struct ApiQuery<T> {
    pub(crate) request: ApiRequest,
    response_type: PhantomData<fn() -> T>,
}

impl<T> Clone for ApiQuery<T> {
    fn clone(&self) -> Self {
        Self::new(self.request.clone())
    }
}

impl<T> ApiQuery<T> {
    pub(crate) fn new(request: ApiRequest) -> Self {
        Self { request, response_type: PhantomData }
    }

    fn with_parameter(self, name: &'static str, value: impl Into<String>) -> Self {
        Self::new(self.request.with_parameter(name, value))
    }

    /// Reads from another datacenter.
    pub fn datacenter(self, name: impl Into<String>) -> Self {
        self.with_parameter("dc", name)
    }

    /// Keeps the token from the other datacenter. Apart from nodes and services, the result is then what the anonymous
    /// token may read there.
    pub fn withhold_token(self) -> Self {
        self.with_parameter(WITHHOLD_TOKEN_PARAMETER, "")
    }

    /// Allows any server to respond, even one without a leader. Fast and highly available, but possibly stale; see
    /// [`ApiQueryResponse::last_contact`](crate::ApiQueryResponse::last_contact).
    pub fn stale(self) -> Self {
        self.with_parameter("stale", "")
    }

    /// Requests a linearizable read, for which the leader first confirms its leadership with a quorum.
    pub fn consistent(self) -> Self {
        self.with_parameter("consistent", "")
    }

    /// Allows a response from the agent's cache. [`ApiQueryResponse::cache_age`](crate::ApiQueryResponse::cache_age)
    /// reports its age.
    pub fn cached(self) -> Self {
        self.with_parameter("cached", "")
    }

    /// Like [`cached`](Self::cached), but also accepts a response up to `age_max` old if the agent cannot refresh it.
    pub fn cached_if_error(self, age_max: Duration) -> Self {
        let mut query = self.cached();
        query.request.cache_control = Some(format!("stale-if-error={}", age_max.as_secs()));
        query
    }

    /// Filters the results with an expression, such as `Service.Meta.version == "2"`.
    pub fn filter(self, expression: impl Into<String>) -> Self {
        self.with_parameter("filter", expression)
    }

    /// Sorts the results by distance from a node, nearest first. `_agent` means the queried agent's node.
    pub fn near(self, node: impl Into<String>) -> Self {
        self.with_parameter("near", node)
    }

    /// Selects nodes with this metadata pair. If repeated, all pairs must match.
    pub fn node_meta(self, key: &str, value: &str) -> Self {
        self.with_parameter("node-meta", format!("{key}:{value}"))
    }

    /// Selects instances with this tag. If repeated, all tags must match.
    pub fn tag(self, tag: impl Into<String>) -> Self {
        self.with_parameter("tag", tag)
    }

    /// Selects instances whose checks are all passing.
    pub fn passing(self) -> Self {
        self.with_parameter("passing", "1")
    }

    /// Makes a read of the datacenter `_all` include the instances of drained and unreachable datacenters.
    pub fn fallbacks(self) -> Self {
        self.with_parameter("fallbacks", "")
    }

    /// Selects the members of the WAN pool instead of the LAN pool.
    pub fn wan(self) -> Self {
        self.with_parameter("wan", "1")
    }

    /// Returns the same query with the response's raw JSON as its value, for callers that forward it.
    pub fn raw(self) -> ApiQuery<Box<RawValue>> {
        ApiQuery::new(self.request)
    }
}
