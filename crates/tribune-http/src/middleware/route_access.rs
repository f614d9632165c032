//! The table of permissions that each route requires before a request reaches its handler.
//!
//! Most routes are authorized by resource name: views filter what the caller may see, and proposals are checked against
//! what they would change ([`Authority`]). Permissions on a whole resource are checked here. A route that is missing
//! from the table requires `acl:write`.

use http::Method;
use tribune_core::Authority;
use tribune_core::acl::{Access, Resource};

use crate::error::Error;

/// The permission that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteAccess {
    /// None; the token is not even resolved.
    Open,
    /// A valid token, or no token. Further checks are by resource name.
    ByName,
    /// This access to a resource that has no names.
    Needs(Resource, Access),
    /// This access to the resource named after this node.
    OwnNode(Resource, Access),
    /// `acl:write`. While there are no tokens, an unknown one reaches the handler as [`Authority::Bearer`].
    AclWriteOrFirst,
}

use Access::{Read, Write};
use Resource::{Acl, Agent, Keyring, Node, Operator};
use RouteAccess::{AclWriteOrFirst, ByName, Needs, Open, OwnNode};

const ACL_READ: RouteAccess = Needs(Acl, Read);
const ACL_WRITE: RouteAccess = Needs(Acl, Write);
const AGENT_READ: RouteAccess = OwnNode(Agent, Read);
const AGENT_WRITE: RouteAccess = OwnNode(Agent, Write);
const OPERATOR_READ: RouteAccess = Needs(Operator, Read);
const OPERATOR_WRITE: RouteAccess = Needs(Operator, Write);

/// All routes in the router's syntax, with the methods that each entry applies to (`*` for all).
const ROUTES: &[(&str, &str, RouteAccess)] = &[
    ("*", "/", Open),
    ("*", "/v1/status/leader", Open),
    ("*", "/v1/status/peers", Open),
    ("*", "/v1/tribune/live", Open),
    ("*", "/v1/tribune/ready", Open),
    // The agent.
    ("*", "/v1/agent/version", Open),
    ("*", "/v1/agent/self", AGENT_READ),
    ("*", "/v1/agent/metrics", AGENT_READ),
    ("*", "/v1/agent/monitor", AGENT_READ),
    ("*", "/v1/agent/host", OPERATOR_READ),
    ("*", "/v1/agent/members", ByName),
    ("*", "/v1/agent/reload", AGENT_WRITE),
    ("*", "/v1/agent/leave", AGENT_WRITE),
    ("*", "/v1/agent/join/{*address}", AGENT_WRITE),
    ("*", "/v1/agent/token/{*kind}", AGENT_WRITE),
    ("*", "/v1/agent/force-leave/{*node}", OPERATOR_WRITE),
    ("*", "/v1/agent/maintenance", OwnNode(Node, Write)),
    ("*", "/v1/agent/services", ByName),
    ("*", "/v1/agent/service/{*id}", ByName),
    ("*", "/v1/agent/service/register", ByName),
    ("*", "/v1/agent/service/deregister/{*id}", ByName),
    ("*", "/v1/agent/service/maintenance/{*id}", ByName),
    ("*", "/v1/agent/checks", ByName),
    ("*", "/v1/agent/check/register", ByName),
    ("*", "/v1/agent/check/deregister/{*id}", ByName),
    ("*", "/v1/agent/check/pass/{*id}", ByName),
    ("*", "/v1/agent/check/warn/{*id}", ByName),
    ("*", "/v1/agent/check/fail/{*id}", ByName),
    ("*", "/v1/agent/check/update/{*id}", ByName),
    ("*", "/v1/agent/check/run/{*id}", ByName),
    ("*", "/v1/agent/health/service/id/{*id}", ByName),
    ("*", "/v1/agent/health/service/name/{*name}", ByName),
    ("*", "/v1/agent/connect/ca/roots", Open),
    ("*", "/v1/agent/connect/ca/leaf/{*service}", ByName),
    ("*", "/v1/agent/connect/authorize", ByName),
    // The catalog and health.
    ("*", "/v1/catalog/datacenters", Open),
    ("*", "/v1/catalog/nodes", ByName),
    ("*", "/v1/catalog/services", ByName),
    ("*", "/v1/catalog/service/{*name}", ByName),
    ("*", "/v1/catalog/connect/{*name}", ByName),
    ("*", "/v1/catalog/node/{*name}", ByName),
    ("*", "/v1/catalog/node-services/{*name}", ByName),
    ("*", "/v1/catalog/gateway-services/{*name}", ByName),
    ("*", "/v1/catalog/register", ByName),
    ("*", "/v1/catalog/deregister", ByName),
    ("*", "/v1/health/service/{*name}", ByName),
    ("*", "/v1/health/connect/{*name}", ByName),
    ("*", "/v1/health/ingress/{*name}", ByName),
    ("*", "/v1/health/checks/{*name}", ByName),
    ("*", "/v1/health/node/{*name}", ByName),
    ("*", "/v1/health/state/{*status}", ByName),
    ("*", "/v1/coordinate/datacenters", Open),
    ("*", "/v1/coordinate/nodes", ByName),
    ("*", "/v1/coordinate/node/{*name}", ByName),
    ("*", "/v1/coordinate/update", ByName),
    ("*", "/v1/tribune/services", ByName),
    ("*", "/v1/tribune/services/{name}/datacenters", ByName),
    ("*", "/v1/tribune/nodes", ByName),
    ("*", "/v1/tribune/instances", ByName),
    ("*", "/v1/tribune/search", ByName),
    ("*", "/v1/tribune/locks", ByName),
    // Client addresses are as sensitive as node addresses.
    ("*", "/v1/tribune/clients", Needs(Node, Read)),
    ("*", "/v1/tribune/maintenance", ByName),
    ("*", "/v1/tribune/lease/{*node}", ByName),
    ("*", "/v1/tribune/leases", ByName),
    ("*", "/v1/tribune/servers", ByName),
    ("*", "/v1/tribune/history", ByName),
    ("*", "/v1/tribune/since", ByName),
    // The handler shows details only to callers with `operator:read`.
    ("*", "/v1/tribune/datacenters", ByName),
    // Keys, sessions, events, queries.
    ("*", "/v1/kv/{*key}", ByName),
    ("*", "/v1/txn", ByName),
    ("*", "/v1/session/create", ByName),
    ("*", "/v1/session/destroy/{*id}", ByName),
    ("*", "/v1/session/renew/{*id}", ByName),
    ("*", "/v1/session/info/{*id}", ByName),
    ("*", "/v1/session/node/{*name}", ByName),
    ("*", "/v1/session/list", ByName),
    ("*", "/v1/event/fire/{*name}", ByName),
    ("*", "/v1/event/list", ByName),
    ("*", "/v1/query", ByName),
    ("*", "/v1/query/{*id}", ByName),
    // Operators.
    ("GET", "/v1/operator/raft/configuration", OPERATOR_READ),
    ("*", "/v1/operator/raft/peer", OPERATOR_WRITE),
    ("*", "/v1/operator/raft/transfer-leader", OPERATOR_WRITE),
    ("GET", "/v1/operator/autopilot/configuration", OPERATOR_READ),
    ("PUT", "/v1/operator/autopilot/configuration", OPERATOR_WRITE),
    ("*", "/v1/operator/autopilot/health", OPERATOR_READ),
    ("*", "/v1/operator/autopilot/state", OPERATOR_READ),
    ("*", "/v1/operator/usage", OPERATOR_READ),
    ("GET", "/v1/operator/keyring", Needs(Keyring, Read)),
    ("*", "/v1/operator/keyring", Needs(Keyring, Write)),
    ("*", "/v1/operator/{*rest}", OPERATOR_WRITE),
    ("*", "/v1/tribune/restrictions", OPERATOR_READ),
    // Sharing or replacing ACL data, promoting and lifting a restriction also need `acl:write`, which handlers check.
    ("*", "/v1/tribune/datacenters/{name}", OPERATOR_WRITE),
    ("*", "/v1/tribune/datacenters/{name}/admit", OPERATOR_WRITE),
    ("*", "/v1/tribune/datacenters/{name}/primary", OPERATOR_WRITE),
    ("*", "/v1/tribune/restrictions/{pattern}", OPERATOR_WRITE),
    // The leader checks the token with the registry in charge.
    ("*", "/v1/tribune/takeover", Open),
    ("*", "/v1/tribune/takeover/{action}", Open),
    ("*", "/v1/tribune/takeover/jobs/{id}", Open),
    // A snapshot contains all secrets.
    ("PUT", "/v1/snapshot", AclWriteOrFirst),
    ("*", "/v1/snapshot", Needs(Acl, Write)),
    // Configuration entries.
    ("*", "/v1/config", OPERATOR_WRITE),
    ("GET", "/v1/config/{*rest}", ByName),
    ("*", "/v1/config/{*rest}", OPERATOR_WRITE),
    ("*", "/v1/exported-services", Needs(Resource::Mesh, Read)),
    // The service mesh, which has no data.
    ("*", "/v1/connect/ca/roots", Open),
    ("*", "/v1/connect/ca/configuration", OPERATOR_WRITE),
    ("*", "/v1/connect/intentions", ByName),
    ("*", "/v1/connect/intentions/match", ByName),
    ("*", "/v1/connect/intentions/check", ByName),
    ("*", "/v1/connect/intentions/{*rest}", ByName),
    ("*", "/v1/discovery-chain/{*rest}", ByName),
    ("*", "/v1/peerings", Needs(Resource::Peering, Read)),
    ("GET", "/v1/peering/{*rest}", Needs(Resource::Peering, Read)),
    ("*", "/v1/peering/{*rest}", Needs(Resource::Peering, Write)),
    ("*", "/v1/internal/ui/{*rest}", ByName),
    // ACLs.
    ("*", "/v1/internal/acl/authorize", ByName),
    ("*", "/v1/acl/bootstrap", Open),
    ("*", "/v1/acl/replication", Open),
    ("*", "/v1/acl/token/self", ByName),
    ("*", "/v1/acl/tokens", ACL_READ),
    ("*", "/v1/acl/token", ACL_WRITE),
    ("GET", "/v1/acl/token/{*id}", ACL_READ),
    ("*", "/v1/acl/token/{*id}", ACL_WRITE),
    ("*", "/v1/acl/policies", ACL_READ),
    ("*", "/v1/acl/policy", ACL_WRITE),
    ("*", "/v1/acl/policy/name/{*name}", ACL_READ),
    ("GET", "/v1/acl/policy/{*id}", ACL_READ),
    ("*", "/v1/acl/policy/{*id}", ACL_WRITE),
    ("*", "/v1/acl/roles", ACL_READ),
    ("*", "/v1/acl/role", ACL_WRITE),
    ("*", "/v1/acl/role/name/{*name}", ACL_READ),
    ("GET", "/v1/acl/role/{*id}", ACL_READ),
    ("*", "/v1/acl/role/{*id}", ACL_WRITE),
    ("*", "/v1/acl/templated-policies", ACL_READ),
    ("*", "/v1/acl/templated-policy/name/{*name}", ACL_READ),
    ("*", "/v1/acl/templated-policy/preview/{*name}", ACL_READ),
    // The bearer token in the body replaces an ACL token.
    ("*", "/v1/acl/login", Open),
    ("*", "/v1/acl/logout", ByName),
    ("*", "/v1/acl/auth-methods", ACL_READ),
    ("*", "/v1/acl/auth-method", ACL_WRITE),
    ("GET", "/v1/acl/auth-method/{*name}", ACL_READ),
    ("*", "/v1/acl/auth-method/{*name}", ACL_WRITE),
    ("*", "/v1/acl/binding-rules", ACL_READ),
    ("*", "/v1/acl/binding-rule", ACL_WRITE),
    ("GET", "/v1/acl/binding-rule/{*id}", ACL_READ),
    ("*", "/v1/acl/binding-rule/{*id}", ACL_WRITE),
    ("*", "/v1/tribune/acl/explain", ByName),
    ("*", "/v1/tribune/acl/refusals", ACL_READ),
    ("GET", "/v1/tribune/invitations", ACL_READ),
    ("*", "/v1/tribune/invitations", ACL_WRITE),
    ("*", "/v1/tribune/invitations/{*id}", ACL_WRITE),
    ("*", "/v1/tribune/acl/datacenters", ACL_READ),
    ("*", "/v1/tribune/acl/datacenters/{*name}", ACL_WRITE),
];

impl RouteAccess {
    /// Returns the permission that a route requires.
    pub(crate) fn of(method: &Method, route: &str) -> Self {
        let row = ROUTES.iter().find(|(methods, listed, _)| {
            *listed == route && (*methods == "*" || methods.split(' ').any(|listed| listed == method.as_str()))
        });
        row.map_or(Needs(Acl, Write), |(_, _, access)| *access)
    }

    /// Returns whether the route requires a permission that its handler does not check.
    pub(crate) fn needs_permission(self) -> bool {
        matches!(self, Needs(..) | OwnNode(..) | AclWriteOrFirst)
    }

    /// Rejects a caller that lacks the permission. `node` is the name of this agent.
    pub(crate) fn check(self, authority: &Authority, node: &str) -> Result<(), Error> {
        match self {
            Open | ByName => Ok(()),
            AclWriteOrFirst => ACL_WRITE.check(authority, node),
            Needs(resource, access) => Ok(authority.require(resource, "", access)?),
            OwnNode(resource, access) => Ok(authority.require(resource, node, access)?),
        }
    }
}

#[cfg(test)]
mod reference;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::{Path, PathBuf};

    use super::*;

    fn sources(directory: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        entries.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
    }

    /// Everything in the sources that looks like a route.
    fn routes_in_sources() -> BTreeSet<String> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut routes = BTreeSet::new();
        for file in sources(&directory) {
            let text = fs::read_to_string(&file).unwrap();
            let text = text.split("#[cfg(test)]").next().unwrap_or_default();
            let after = text.split(".route(\"").skip(1).chain(text.split("        (\"/v1").skip(1));
            for rest in after {
                let route = rest.split('"').next().unwrap_or_default();
                let route =
                    if route.starts_with("/v1") || route == "/" { route.to_owned() } else { format!("/v1{route}") };
                routes.insert(route);
            }
        }
        routes
    }

    #[test]
    fn every_route_declares_its_permission() {
        let listed: BTreeSet<String> = ROUTES.iter().map(|(_, route, _)| (*route).to_owned()).collect();
        let missing: Vec<_> = routes_in_sources().difference(&listed).cloned().collect();
        assert!(missing.is_empty(), "not in the table of route_access.rs: {missing:?}");
    }

    #[test]
    fn unlisted_routes_require_acl_write() {
        assert_eq!(RouteAccess::of(&Method::GET, "/v1/new"), Needs(Acl, Write));
        assert_eq!(RouteAccess::of(&Method::PUT, "/v1/operator/autopilot/configuration"), OPERATOR_WRITE);
        assert_eq!(RouteAccess::of(&Method::DELETE, "/v1/operator/keyring"), Needs(Keyring, Write));
    }
}
