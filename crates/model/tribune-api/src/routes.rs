//! The properties of an HTTP route, and how a request finds its row. The rows are in `routes/table.rs`, and the
//! handlers in `tribune-http`.
//!
//! A node classifies a request once, and the request carries the row as an extension. Paths are decoded and matched as
//! the router does it, with the same library, so a request that reaches a handler has that handler's row. A path that
//! is malformed, or has empty or dot segments, gets a row too, but is rejected or redirected before any handler runs.

mod table;

use std::sync::LazyLock;

use http::{Extensions, Method, Request, Uri};
use tribune_core::acl::{Access, Resource};

use crate::query_parameters::routed_path;

pub use table::{OUTSIDE_API, ROUTES};

static MATCHER: LazyLock<matchit::Router<&'static ApiRoute>> = LazyLock::new(|| {
    let mut matcher = matchit::Router::new();
    for route in ROUTES {
        matcher.insert(route.pattern, route).expect("the patterns in the table are valid and distinct");
    }
    matcher
});

/// One row of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct ApiRoute {
    /// The path in the router's syntax, such as `/v1/kv/{*key}`. Unlike a request's path, it is safe to log.
    pub pattern: &'static str,
    /// The permission for the methods that are not in `access_by_method`.
    access: RouteAccess,
    access_by_method: &'static [(&'static str, RouteAccess)],
    /// Which node serves it.
    pub served_by: ServedBy,
    /// Whether the response to a forwarded `GET` may serve other requests.
    pub reuse: ResponseReuse,
    /// How far another datacenter must be trusted to send or receive it.
    pub wan: WanExposure,
    /// Whether a server's rate limits apply.
    pub rate: RateClass,
    /// Which limit applies to the request body.
    pub body: BodyClass,
    /// What its responses describe.
    pub subject: RouteSubject,
    /// Which rules silently omit records from the response to a `GET`.
    pub filter: ResponseFilter,
    /// Who serves it while Consul is in charge.
    pub idle: IdleHandling,
    /// Identifies it to code outside its handler that treats it specially.
    pub kind: RouteKind,
}

/// The permission that a request needs before it reaches its handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteAccess {
    /// None; the token is not even resolved.
    Open,
    /// A valid token, or no token. Further checks are by resource name: views filter what the caller may see, and
    /// proposals are checked against what they would change.
    ByName,
    /// This access to a resource that has no names.
    Needs(Resource, Access),
    /// This access to the resource named after this node.
    OwnNode(Resource, Access),
    /// `acl:write`. While there are no tokens, an unknown one reaches the handler unresolved.
    AclWriteOrFirst,
}

/// Where a request is forwarded to, if anywhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServedBy {
    /// The agent that it is about, with the authorizer for its own endpoints. Other nodes are refused, and `?dc` is
    /// ignored.
    OwnAgent,
    /// The node that receives it. `?dc` is ignored.
    Receiver,
    /// The node that receives it, unless `?dc` names another datacenter.
    AnyNode,
    /// A server of this datacenter. `?dc` is ignored.
    LocalServer,
    /// A server of the datacenter that `?dc` names.
    Server,
}

/// Whether a forwarded response may serve other requests with the same URL and token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseReuse {
    /// It may not.
    Never,
    /// Concurrent requests share it. `?cached` has no effect.
    Shared,
    /// It is also kept, for `?cached` and for outages.
    Cached,
}

/// What a route allows between datacenters, at each trust level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WanExposure {
    /// No other datacenter may call it.
    Closed,
    /// As `Unrestricted`, but even a read is sent only to a trusted datacenter, because its path can hold a secret.
    Confidential,
    /// Any datacenter that is not restricted may call it. One that is not trusted is sent reads without a token.
    Unrestricted,
    /// A restricted datacenter may read it too, if the service that the rest of the path names is exported to it.
    ExportedService,
    /// A restricted datacenter may read it too, and gets the names and tags of the services exported to it.
    ExportedList,
}

/// Whether a request counts against `limits.request_limits`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RateClass {
    /// It counts as a read or a write, by its method.
    Limited,
    /// It counts only where it is forwarded, so that an overloaded server can still be inspected.
    Exempt,
}

/// The limit on the size of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyClass {
    /// The fixed limit for JSON documents.
    Standard,
    /// The fixed limit for a policy, whose rules may be as long as another whole document.
    Policy,
    /// `limits.kv_max_value_size` of the agent at which the request entered.
    KvValue,
    /// `limits.txn_max_req_len` of that agent.
    Transaction,
    /// None for a snapshot that is restored. Its sender is authorized first, and no node holds the whole body.
    Archive,
}

/// What a route's responses describe, which decides the parameters and fallbacks that make sense for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteSubject {
    /// Nodes, services and checks. `?peer`, `discovery_max_stale`, address translation and the provisional catalog
    /// apply.
    Catalog,
    /// A summary of the catalog. Only the provisional catalog applies.
    Summary,
    /// A prepared query. Its results have addresses, and their order may depend on the client's.
    PreparedQuery,
    /// A Tribune process instead of the registry, so it is served even while Consul is in charge.
    Process,
    /// As `Process`, and clients use it to find out what they are connected to, so it accepts any namespace.
    Identity,
    /// Anything else.
    Other,
}

/// The rules that omit records from a response instead of failing the request. They decide what a caller gets whose
/// token stays in another datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseFilter {
    /// None that could make the response look empty.
    Unfiltered,
    /// Those for nodes and services. This is discovery, for which such a caller's rules are sent along.
    Discovery,
    /// Those for one resource. If that is nodes or services, other rules only add to the response, so a read with
    /// `?withhold-token` counts as discovery.
    ByResource(Resource),
    /// With `?keys` or `?recurse`, those for the keys below the rest of the path.
    KeyPrefix,
    /// The one that guards the kind of configuration entry in the path.
    ConfigKind,
}

/// Who serves a route during a migration, while Consul is in charge.
///
/// Tribune's data is then an outdated copy, but its hosts, servers and keys are its own. Only the operator of an
/// enrolled host may manage them, because that is the one credential that Consul cannot have revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdleHandling {
    /// Consul serves every caller.
    Proxy,
    /// Tribune serves that operator, and Consul all others.
    ServeOperator,
    /// Tribune serves that operator, and refuses all others, because Consul has no such route.
    ServeOnlyOperator,
}

/// The routes that need special treatment before or outside their handlers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteKind {
    /// None.
    Ordinary,
    /// The liveness probe, which the front end answers.
    Liveness,
    /// The readiness probe, which the front end answers.
    Readiness,
    /// Waits for the node to stop, so the stop must not wait for it.
    Leave,
    /// Only servers know the CA roots, so a client agent forwards it to their route.
    AgentCaRoots,
    /// Lists the names and tags of all services. The mirror can serve it.
    ServiceList,
    /// Lists the instances of the service that the rest of the path names. The mirror can serve it.
    ServiceInstances,
    /// As `ServiceInstances`, and supports `?sameness-group`.
    ServiceHealth,
    /// Lists the checks or the mesh instances of the service that the rest of the path names.
    ServiceDetails,
    /// Summarizes all services. The mirror can serve its brief form.
    ServiceOverview,
    /// Creates a session, by default for the node at which the request entered.
    SessionCreate,
    /// Renews a session, so its failure tells a lock holder to stop.
    SessionRenew,
    /// Blocks without an index.
    History,
    /// Transfers the full state, in either direction.
    Snapshot,
    /// Controls a migration from Consul, and is served whichever registry is in charge.
    Takeover,
}

impl ApiRoute {
    /// Returns the row of a request, and attaches it if the request does not carry one yet. Code that afterwards points
    /// the request at another route must insert that route's row.
    pub fn classify<B>(request: &mut Request<B>) -> &'static Self {
        if let Some(route) = request.extensions().get::<&'static Self>() {
            return route;
        }
        let route = Self::of_path(request.uri().path());
        request.extensions_mut().insert(route);
        route
    }

    /// Returns the row that a request carries, or else the row of its path.
    pub fn of<B>(request: &Request<B>) -> &'static Self {
        Self::of_parts(request.extensions(), request.uri())
    }

    /// Like [`Self::of`], for a request that has been taken apart.
    pub fn of_parts(extensions: &Extensions, uri: &Uri) -> &'static Self {
        match extensions.get::<&'static Self>() {
            Some(route) => route,
            None => Self::of_path(uri.path()),
        }
    }

    /// Looks up the row of a path that is still percent-encoded.
    pub fn of_path(path: &str) -> &'static Self {
        let mut path = routed_path(path);
        // `{*rest}` does not match an empty rest, so the router is given a trailing slash twice as well.
        if path.len() > 1 && path.ends_with('/') {
            path.to_mut().push('/');
        }
        match MATCHER.at(&path) {
            Ok(found) => found.value,
            Err(_) => table::UNKNOWN.iter().find(|route| path.starts_with(route.prefix())).unwrap_or(&OUTSIDE_API),
        }
    }

    /// Returns the permission that a request with this method needs.
    pub fn access(&self, method: &Method) -> RouteAccess {
        let exception = self.access_by_method.iter().find(|(name, _)| *name == method.as_str());
        exception.map_or(self.access, |(_, access)| *access)
    }

    /// Returns whether the body of a request with this method is a snapshot archive.
    pub fn takes_archive(&self, method: &Method) -> bool {
        self.body == BodyClass::Archive && method == Method::PUT
    }

    /// Returns the pattern up to its first parameter.
    pub fn prefix(&self) -> &'static str {
        self.pattern.split_once('{').map_or(self.pattern, |(prefix, _)| prefix)
    }

    /// Returns whether this row stands for paths that have no handler.
    pub fn is_unknown(&self) -> bool {
        self.pattern.ends_with("{*unknown}")
    }

    /// Returns whether a client agent leaves it to a server even for its own datacenter.
    pub fn needs_server(&self) -> bool {
        matches!(self.served_by, ServedBy::LocalServer | ServedBy::Server)
    }

    /// Returns whether `?dc` selects the datacenter that serves it.
    pub fn follows_dc(&self) -> bool {
        matches!(self.served_by, ServedBy::AnyNode | ServedBy::Server)
    }

    /// Returns whether it discovers nodes or services, so that its responses contain addresses.
    pub fn is_discovery(&self) -> bool {
        matches!(self.subject, RouteSubject::Catalog | RouteSubject::PreparedQuery)
    }

    /// Returns whether its responses may depend on `X-Forwarded-For`.
    pub fn depends_on_client_address(&self) -> bool {
        self.subject == RouteSubject::PreparedQuery
    }

    /// Returns whether it describes a Tribune process instead of the registry.
    pub fn describes_process(&self) -> bool {
        matches!(self.subject, RouteSubject::Process | RouteSubject::Identity)
    }

    /// Returns whether it lists the instances of the service that the rest of the path names.
    pub fn lists_instances(&self) -> bool {
        matches!(self.kind, RouteKind::ServiceInstances | RouteKind::ServiceHealth)
    }

    /// Returns whether it accepts `?dc=_all`.
    pub fn supports_all_datacenters(&self) -> bool {
        self.kind == RouteKind::ServiceList || self.lists_instances()
    }

    /// Returns whether a request with this method may be sent to a datacenter that is not trusted.
    pub fn may_reach_untrusted(&self, method: &Method) -> bool {
        method.is_safe() && self.wan != WanExposure::Confidential
    }
}

impl RouteAccess {
    /// Returns whether this is a permission that the handler does not check.
    pub fn needs_permission(self) -> bool {
        matches!(self, Self::Needs(..) | Self::OwnNode(..) | Self::AclWriteOrFirst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_is_found_in_any_encoding() {
        for route in ROUTES.iter().chain(table::UNKNOWN) {
            let path = route.pattern.replace(['{', '*', '}'], "");
            let escapes: Vec<String> = path.bytes().skip(1).map(|byte| format!("%{byte:02x}")).collect();
            assert_eq!(ApiRoute::of_path(&path), route);
            assert_eq!(ApiRoute::of_path(&format!("/{}", escapes.concat())), route);
        }
    }

    #[test]
    fn a_similar_path_does_not_inherit_a_row() {
        for (path, pattern) in [
            ("/v1/kv/", "/v1/kv/{*key}"),
            ("/v1/kv", "/v1/{*unknown}"),
            ("/v1/acl/token/self/", "/v1/acl/token/{*id}"),
            ("/v1/acl/token/%2573elf", "/v1/acl/token/{*id}"),
            ("/v1/acl/replication/x", "/v1/acl/{*unknown}"),
            ("/v1/catalog/services/", "/v1/catalog/{*unknown}"),
            ("/v1/agent/%zz", "/v1/agent/{*unknown}"),
            ("/v1//snapshot", "/v1/{*unknown}"),
            ("/rpc/propose", "/{*unknown}"),
            ("*", "/{*unknown}"),
        ] {
            assert_eq!(ApiRoute::of_path(path).pattern, pattern, "{path}");
        }
    }

    #[test]
    fn unlisted_routes_require_acl_write() {
        let check = |method, path, resource| {
            assert_eq!(ApiRoute::of_path(path).access(&method), RouteAccess::Needs(resource, Access::Write), "{path}");
        };
        check(Method::GET, "/v1/new", Resource::Acl);
        check(Method::PUT, "/v1/operator/autopilot/configuration", Resource::Operator);
        check(Method::DELETE, "/v1/operator/keyring", Resource::Keyring);
    }

    /// A row with the wrong class would open an agent to other nodes, or send a secret to an untrusted datacenter.
    #[test]
    fn agent_and_acl_routes_stay_protected() {
        for route in ROUTES.iter().chain(table::UNKNOWN) {
            if route.pattern.starts_with("/v1/agent/") {
                assert_eq!((route.served_by, route.wan), (ServedBy::OwnAgent, WanExposure::Closed), "{route:?}");
            }
            if route.pattern.starts_with("/v1/acl/") && route.pattern.contains('{') {
                assert!(!route.may_reach_untrusted(&Method::GET), "{route:?}");
            }
        }
    }
}
