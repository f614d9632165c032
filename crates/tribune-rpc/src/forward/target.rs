//! Targets of node-to-node requests: the HTTP API or an internal call. They are distinct types, so that a
//! client-supplied path can never name an internal call.

use tribune_api::QueryParameters;
use tribune_api::query_parameters::{decode_path_segment, may_name, routed_path};
use tribune_api::read_scope::DATACENTER_PARAMETERS;
use tribune_core::DatacenterName;

/// Prefix of all HTTP API paths.
const API_PREFIX: &str = "/v1/";
/// Endpoints that ignore `?dc`: agent state, received events, and datacenter lists.
const LOCAL_PREFIXES: [&str; 5] =
    ["/v1/agent/", "/v1/event/list", "/v1/catalog/datacenters", "/v1/coordinate/datacenters", "/v1/tribune/services/"];

/// The handler that a request targets at its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestTarget {
    /// The HTTP API, on behalf of a client.
    Api(ApiPath),
    /// A call that only nodes make.
    Call(NodeCall),
}

/// An HTTP API path, still escaped, that starts with a literal `/v1/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiPath(String);

/// A call between nodes. Bodies are MessagePack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeCall {
    /// A ping. Returns immediately and reports whether the server has a leader.
    Ping,
    /// Reads or watches the records of a topic.
    Slice,
    /// Reads or watches the result of a prepared query.
    Query,
    /// Looks up services of other datacenters in a server's cache, for a client agent.
    Lookup,
    /// Reads or watches the endpoints of a name, for the xDS clients of a client agent.
    Endpoints,
    /// The copies of Nacos instances that a client agent is about to register.
    InstanceCopies,
    /// Waits for changes to the directory of datacenters, and for a heartbeat.
    Link,
    /// Waits for changes to the services that another datacenter caches.
    Feed,
    /// Tells the other servers of a datacenter which remote services to cache.
    Prefetch,
    /// Reports the service lookups that a client agent has answered from its caches.
    ReportClients,
    /// Proposes a write command.
    Propose,
    /// Reads a node from, or writes a command to, the provisional catalog of one server.
    Provisional,
    /// Resolves a token's permissions.
    Authorize,
    /// Fetches the differences between the primary datacenter's ACL objects and a replica, with hashed secrets. Only
    /// the inter-datacenter gateway serves it.
    AclCopy,
    /// Reads the version of another datacenter's ACL objects, before a promotion.
    AclVersion,
}

impl RequestTarget {
    /// Parses the path of another node's request. Returns `None` for an unknown target.
    pub fn from_path(path: &str) -> Option<Self> {
        let call = NodeCall::ALL.into_iter().find(|call| call.path() == path);
        call.map(Self::Call).or_else(|| ApiPath::new(path).map(Self::Api))
    }

    /// Returns the call, if the target is one.
    pub fn node_call(&self) -> Option<NodeCall> {
        match self {
            Self::Api(_) => None,
            Self::Call(call) => Some(*call),
        }
    }

    /// Returns the request path.
    pub fn path(&self) -> &str {
        match self {
            Self::Api(ApiPath(path)) => path,
            Self::Call(call) => call.path(),
        }
    }
}

impl ApiPath {
    /// Parses a client's request path. Returns `None` if it is outside the API. An escaped prefix such as `/%761/` is
    /// normalized, because nodes compare prefixes literally.
    pub fn new(path: &str) -> Option<Self> {
        if path.starts_with(API_PREFIX) {
            return Some(Self(path.to_owned()));
        }
        let (version, rest) = path.strip_prefix('/')?.split_once('/')?;
        let is_api = decode_path_segment(version).is_ok_and(|version| version == API_PREFIX.trim_matches('/'));
        is_api.then(|| Self(format!("{API_PREFIX}{rest}")))
    }

    /// Returns the path as the router matches it.
    pub fn routed(&self) -> std::borrow::Cow<'_, str> {
        routed_path(&self.0)
    }
}

impl NodeCall {
    /// All calls.
    pub const ALL: [Self; 15] = [
        Self::Ping,
        Self::Slice,
        Self::Query,
        Self::Lookup,
        Self::Endpoints,
        Self::InstanceCopies,
        Self::Link,
        Self::Feed,
        Self::Prefetch,
        Self::ReportClients,
        Self::Propose,
        Self::Provisional,
        Self::Authorize,
        Self::AclCopy,
        Self::AclVersion,
    ];

    /// Returns the call's request path.
    pub const fn path(self) -> &'static str {
        match self {
            Self::Ping => "/rpc/ping",
            Self::Slice => "/rpc/slice",
            Self::Query => "/rpc/query",
            Self::Lookup => "/rpc/lookup",
            Self::Endpoints => "/rpc/endpoints",
            Self::InstanceCopies => "/rpc/instance-copies",
            Self::Link => "/rpc/link",
            Self::Feed => "/rpc/feed",
            Self::Prefetch => "/rpc/prefetch",
            Self::ReportClients => "/rpc/clients",
            Self::Propose => "/rpc/propose",
            Self::Provisional => "/rpc/provisional",
            Self::Authorize => "/rpc/authorize",
            Self::AclCopy => "/rpc/acl-copy",
            Self::AclVersion => "/rpc/acl-version",
        }
    }

    /// Returns the reason why the call is restricted to nodes of this datacenter, or `None` if it is not.
    pub fn local_reason(self) -> Option<&'static str> {
        match self {
            Self::Propose | Self::Provisional => Some("commands can be written only in the agent's own datacenter"),
            Self::Authorize => Some("tokens are resolved only in the datacenter where they are presented"),
            Self::Lookup | Self::Endpoints | Self::Prefetch => {
                Some("the cache of remote services serves only its own datacenter")
            }
            Self::InstanceCopies => Some("instances are registered only in the agent's own datacenter"),
            Self::ReportClients => Some("agents report lookups only to their own datacenter"),
            Self::Ping | Self::Slice | Self::Query | Self::Link | Self::Feed | Self::AclCopy | Self::AclVersion => None,
        }
    }

    /// Returns whether the call is restricted to servers of other datacenters, which are trusted to keep the data
    /// confidential.
    pub fn is_between_datacenters(self) -> bool {
        matches!(self, Self::Link | Self::Feed | Self::Prefetch | Self::AclCopy | Self::AclVersion)
    }
}

/// Returns whether a client's request path is in the HTTP API. All other paths are served by the receiving node.
pub fn is_api_path(path: &str) -> bool {
    path.starts_with(API_PREFIX) || ApiPath::new(path).is_some()
}

/// Returns the remote datacenter that an API request targets, which may be `_all`.
pub fn remote_datacenter(own: &DatacenterName, uri: &http::Uri) -> Option<String> {
    remote_query(own, uri)?.datacenter().map(str::to_owned)
}

/// Returns the query of an API request that names another datacenter. A request with a malformed query stays local,
/// where it is rejected with the reason.
pub fn remote_query(own: &DatacenterName, uri: &http::Uri) -> Option<QueryParameters> {
    let raw = uri.query().filter(|raw| DATACENTER_PARAMETERS.iter().any(|name| may_name(raw, name)))?;
    let path = ApiPath::new(uri.path())?;
    let path = path.routed();
    if LOCAL_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) {
        return None;
    }
    let query = QueryParameters::parse(raw).ok()?;
    query.datacenter().is_some_and(|name| !name.eq_ignore_ascii_case(own.as_str())).then_some(query)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_path_cannot_target_internal_call() {
        for call in NodeCall::ALL {
            assert_eq!(RequestTarget::from_path(call.path()), Some(RequestTarget::Call(call)));
            let escaped = call.path().replace('r', "%72");
            for path in [call.path(), &escaped, &format!("/.{}", call.path()), &format!("/{}", call.path())] {
                assert_eq!(ApiPath::new(path), None, "{path}");
            }
            let below = ApiPath::new(&format!("/v1/..{}", call.path())).unwrap();
            assert!(matches!(RequestTarget::from_path(&below.0), Some(RequestTarget::Api(_))), "{below:?}");
        }
    }

    #[test]
    fn api_prefix_is_recognized_when_percent_encoded() {
        let written = |path: &str| ApiPath::new(path).map(|path| path.0);
        assert_eq!(written("/v1/kv/a%2fb").as_deref(), Some("/v1/kv/a%2fb"));
        assert_eq!(written("/%761/kv/a%2fb").as_deref(), Some("/v1/kv/a%2fb"));
        for path in ["/", "/v1", "/ui/", "/v1%2fkv/a", "/raft/vote", "*", ""] {
            assert_eq!(written(path), None, "{path}");
        }
    }
}
