//! Targets of node-to-node requests: the HTTP API or an internal call. They are distinct types, so that a
//! client-supplied path can never name an internal call.

use tribune_api::QueryParameters;
use tribune_api::query_parameters::{decode_path_segment, may_name, routed_path};
use tribune_api::read_scope::DATACENTER_PARAMETERS;
use tribune_core::DatacenterName;

use crate::calls::NodeCall;
use crate::forward::request::SNAPSHOT_PATH;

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

impl RequestTarget {
    /// Parses the path of another node's request. Returns `None` for an unknown target.
    pub fn from_path(path: &str) -> Option<Self> {
        NodeCall::from_path(path).map(Self::Call).or_else(|| ApiPath::new(path).map(Self::Api))
    }

    /// Returns the call, if the target is one.
    pub fn node_call(&self) -> Option<NodeCall> {
        match self {
            Self::Api(_) => None,
            Self::Call(call) => Some(*call),
        }
    }

    /// Returns whether a request with this method restores a snapshot, and so may be very large.
    pub fn is_snapshot_restore(&self, method: &http::Method) -> bool {
        *method == http::Method::PUT && self.path() == SNAPSHOT_PATH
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
