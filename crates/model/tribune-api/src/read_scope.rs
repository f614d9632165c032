//! The parameters that select the datacenters of a request, and the reads that a server can answer for other
//! datacenters without forwarding them.

use tribune_core::prepared_query::NEAR_AGENT;

use crate::query_parameters::QueryParameters;
use crate::routes::{ApiRoute, RouteKind};

/// The parameters that name a datacenter, in order of precedence.
pub const DATACENTER_PARAMETERS: [&str; 3] = ["peer", "dc", "datacenter"];

/// Names the service that a restricted datacenter has asked for, if the gateway reads an absent one in its place. It
/// only decides whether the caller gets an error or an empty list, so any client may send it.
pub const HIDDEN_SERVICE_PARAMETER: &str = "hidden-service";

impl QueryParameters {
    /// Returns the requested datacenter: `peer`, or else `dc` or its long form `datacenter`. Clients add their own
    /// `dc` to the lookup of a peer, which has the same name in every datacenter.
    pub fn datacenter(&self) -> Option<&str> {
        DATACENTER_PARAMETERS.into_iter().find_map(|name| self.get_non_empty(name))
    }

    /// Returns the requested sameness group: `sameness-group`, or else its short form `sg`.
    pub fn sameness_group(&self) -> Option<&str> {
        self.get_non_empty("sameness-group").or_else(|| self.get_non_empty("sg"))
    }
}

/// Returns whether a `?cached` read of another datacenter is answered from a server's cache of remote services.
pub fn is_served_from_remote_cache(route: &ApiRoute, query: &QueryParameters) -> bool {
    query.has_flag("cached") && route.supports_all_datacenters() && fits_remote_cache(route, query)
}

/// Returns whether a read of another datacenter accepts stale data, and so tries that cache before it is forwarded.
/// `is_stale_by_default` is whether `discovery_max_stale` is set.
pub fn is_stale_remote_read(route: &ApiRoute, query: &QueryParameters, is_stale_by_default: bool) -> bool {
    let is_stale = query.has_flag("stale")
        || matches!(query.parse_max_stale(), Ok(Some(_)))
        || (is_stale_by_default && !query.has_flag("leader"));
    let is_copied = route.supports_all_datacenters() || route.pattern == "/v1/catalog/nodes";
    is_stale && is_copied && !query.has_flag("cached") && fits_remote_cache(route, query)
}

/// The cache has no coordinates and no configuration entries. Its list of services has only names and tags, and its
/// list of nodes has no checks.
fn fits_remote_cache(route: &ApiRoute, query: &QueryParameters) -> bool {
    let selects_instances = || query.get_non_empty("filter").is_some() || query.get("node-meta").is_some();
    if route.kind == RouteKind::ServiceList && selects_instances() {
        return false;
    }
    !query.has_flag("consistent")
        && !query.has_flag("unmonitored")
        && query.get_non_empty("near").is_none_or(|near| near == NEAR_AGENT)
        && query.sameness_group().is_none()
}

/// Returns whether a read is for the overview of another datacenter. It is never forwarded, so that viewing a page
/// about all datacenters sends no token to any of them.
pub fn is_remote_overview(route: &ApiRoute, query: &QueryParameters) -> bool {
    route.kind == RouteKind::ServiceOverview
        && query.has_flag("brief")
        && query.has_flag("cached")
        && !query.has_flag("indexes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(raw: &str) -> QueryParameters {
        QueryParameters::parse(raw).unwrap()
    }

    #[test]
    fn both_forms_of_a_parameter_are_accepted() {
        for (raw, expected) in [("datacenter=b&dc=a", Some("a")), ("dc=&datacenter=b", Some("b")), ("dc=", None)] {
            assert_eq!(parse(raw).datacenter(), expected, "{raw}");
        }
        assert_eq!(parse("sg=b&sameness-group=a").sameness_group(), Some("a"));
        assert_eq!(parse("sg=b").sameness_group(), Some("b"));
    }

    #[test]
    fn only_reads_that_accept_stale_data_try_the_remote_cache() {
        let route = ApiRoute::of_path("/v1/health/service/web");
        for (raw, expected) in [
            ("stale=&passing=1&near=_agent&wait=120000ms&tag=a", [true, true]),
            ("max_stale=5s", [true, true]),
            ("max_stale=0s", [false, true]),
            ("", [false, true]),
            ("leader", [false, false]),
            ("consistent", [false, false]),
            ("stale&near=n1", [false, false]),
        ] {
            let found = [false, true].map(|by_default| is_stale_remote_read(route, &parse(raw), by_default));
            assert_eq!(found, expected, "{raw}");
        }
        for (path, expected) in [("/v1/catalog/nodes", true), ("/v1/health/state/any", false)] {
            assert_eq!(is_stale_remote_read(ApiRoute::of_path(path), &parse("stale"), false), expected, "{path}");
        }
    }

    #[test]
    fn remote_cache_serves_only_supported_requests() {
        for (path, raw, expected) in [
            ("/v1/health/service/web", "cached&passing&filter=x&near=_agent", true),
            ("/v1/catalog/service/web", "cached&stale&node-meta=a:b", true),
            ("/v1/catalog/services", "cached", true),
            ("/v1/catalog/services", "cached&filter=x", false),
            ("/v1/catalog/services", "cached&node-meta=a", false),
            ("/v1/catalog/nodes", "cached", false),
            ("/v1/health/service/web", "", false),
            ("/v1/health/service/web", "cached&consistent", false),
            ("/v1/health/service/web", "cached&near=n1", false),
            ("/v1/health/service/web", "cached&peer=p", true),
            ("/v1/health/service/web", "cached&sg=europe", false),
        ] {
            assert_eq!(is_served_from_remote_cache(ApiRoute::of_path(path), &parse(raw)), expected, "{path}?{raw}");
        }
    }
}
