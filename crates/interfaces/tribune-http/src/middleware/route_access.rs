//! Checks the permission in a route's row. The tests here keep the table, the routers and the reference in step.

use tribune_api::routes::RouteAccess;
use tribune_core::Authority;
use tribune_core::acl::{Access, PermissionDenied, Resource};

/// Rejects a caller that lacks the permission. `node` is the name of this agent.
pub(crate) fn check_access(required: RouteAccess, authority: &Authority, node: &str) -> Result<(), PermissionDenied> {
    match required {
        RouteAccess::Open | RouteAccess::ByName => Ok(()),
        RouteAccess::AclWriteOrFirst => authority.require(Resource::Acl, "", Access::Write),
        RouteAccess::Needs(resource, access) => authority.require(resource, "", access),
        RouteAccess::OwnNode(resource, access) => authority.require(resource, node, access),
    }
}

#[cfg(test)]
mod reference;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::{Path, PathBuf};

    use tribune_api::routes::{ROUTES, RouteKind};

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
            // rustfmt may put the pattern on a line of its own.
            let routed = text.split(".route(").skip(1).filter_map(|rest| rest.trim_start().strip_prefix('"'));
            let after = routed.chain(text.split("        (\"/v1").skip(1));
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
        let listed: BTreeSet<String> = ROUTES.iter().map(|route| route.pattern.to_owned()).collect();
        let missing: Vec<_> = routes_in_sources().difference(&listed).cloned().collect();
        assert!(missing.is_empty(), "not in tribune-api/src/routes/table.rs: {missing:?}");
    }

    #[test]
    fn every_row_has_a_handler() {
        let handled = routes_in_sources();
        for route in ROUTES {
            let is_probe = matches!(route.kind, RouteKind::Liveness | RouteKind::Readiness);
            assert!(is_probe || handled.contains(route.pattern), "no router has {}", route.pattern);
        }
    }
}
