//! Targets of node-to-node requests: the HTTP API or an internal call. They are distinct types, so that a
//! client-supplied path can never name an internal call.

use http::Request;
use tribune_api::QueryParameters;
use tribune_api::query_parameters::{decode_path_segment, may_name, routed_path};
use tribune_api::read_scope::DATACENTER_PARAMETERS;
use tribune_api::routes::{ApiRoute, OUTSIDE_API, RouteSubject, WanExposure};
use tribune_core::{DatacenterName, FoldedName};

use crate::calls::NodeCall;

/// Prefix of all HTTP API paths.
const API_PREFIX: &str = "/v1/";

/// The handler that a request targets at its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestTarget {
    /// The HTTP API, on behalf of a client.
    Api(ApiPath),
    /// A call that only nodes make.
    Call(NodeCall),
}

/// An HTTP API path, still escaped, that starts with a literal `/v1/`, and its row in the table of routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiPath {
    path: String,
    route: &'static ApiRoute,
}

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
        self.route().takes_archive(method)
    }

    /// Returns the row in the table of routes. A call has that of the paths outside the API.
    pub fn route(&self) -> &'static ApiRoute {
        match self {
            Self::Api(path) => path.route,
            Self::Call(_) => &OUTSIDE_API,
        }
    }

    /// Returns the service that the path names, if the response contains no other.
    pub fn only_service(&self) -> Option<FoldedName> {
        match self {
            Self::Api(path) if path.route.wan == WanExposure::ExportedService => Some(FoldedName::new(&path.rest())),
            _ => None,
        }
    }

    /// Returns the request path.
    pub fn path(&self) -> &str {
        match self {
            Self::Api(ApiPath { path, .. }) => path,
            Self::Call(call) => call.path(),
        }
    }
}

impl ApiPath {
    /// Parses and classifies a client's request path. Returns `None` if it is outside the API.
    pub fn new(path: &str) -> Option<Self> {
        let path = with_literal_prefix(path)?;
        Some(Self { route: ApiRoute::of_path(&path), path })
    }

    /// Like [`Self::new`], but reuses the row that the request carries.
    pub(crate) fn of<B>(request: &Request<B>) -> Option<Self> {
        Some(Self { path: with_literal_prefix(request.uri().path())?, route: ApiRoute::of(request) })
    }

    /// Returns its row in the table of routes.
    pub fn route(&self) -> &'static ApiRoute {
        self.route
    }

    /// Returns the name or ID of the prepared query that a `GET` of this path executes, if any.
    pub fn executed_query(&self) -> Option<String> {
        if self.route.subject != RouteSubject::PreparedQuery {
            return None;
        }
        self.rest().strip_suffix("/execute").map(str::to_owned)
    }

    /// Returns the decoded rest of the path after its route's prefix, such as the name of a service.
    pub fn rest(&self) -> String {
        routed_path(&self.path).strip_prefix(self.route.prefix()).unwrap_or_default().to_owned()
    }
}

/// Normalizes an escaped prefix such as `/%761/`, because nodes compare it literally. Returns `None` outside the API.
fn with_literal_prefix(path: &str) -> Option<String> {
    if path.starts_with(API_PREFIX) {
        return Some(path.to_owned());
    }
    let (version, rest) = path.strip_prefix('/')?.split_once('/')?;
    let is_api = decode_path_segment(version).is_ok_and(|version| version == API_PREFIX.trim_matches('/'));
    is_api.then(|| format!("{API_PREFIX}{rest}"))
}

/// Returns whether a client's request path is in the HTTP API. All other paths are served by the receiving node.
pub fn is_api_path(path: &str) -> bool {
    path.starts_with(API_PREFIX) || with_literal_prefix(path).is_some()
}

/// Returns the remote datacenter that an API request targets, which may be `_all`.
pub fn remote_datacenter<B>(own: &DatacenterName, request: &Request<B>) -> Option<String> {
    remote_query(own, request)?.datacenter().map(str::to_owned)
}

/// Returns the query of an API request that names another datacenter. A request with a malformed query stays local,
/// where it is rejected with the reason.
pub fn remote_query<B>(own: &DatacenterName, request: &Request<B>) -> Option<QueryParameters> {
    let raw = request.uri().query().filter(|raw| DATACENTER_PARAMETERS.iter().any(|name| may_name(raw, name)))?;
    if !ApiRoute::of(request).follows_dc() {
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
            assert!(matches!(RequestTarget::from_path(&below.path), Some(RequestTarget::Api(_))), "{below:?}");
        }
    }

    #[test]
    fn api_prefix_is_recognized_when_percent_encoded() {
        let written = |path: &str| ApiPath::new(path).map(|path| path.path);
        assert_eq!(written("/v1/kv/a%2fb").as_deref(), Some("/v1/kv/a%2fb"));
        assert_eq!(written("/%761/kv/a%2fb").as_deref(), Some("/v1/kv/a%2fb"));
        for path in ["/", "/v1", "/ui/", "/v1%2fkv/a", "/raft/vote", "*", ""] {
            assert_eq!(written(path), None, "{path}");
        }
    }
}
