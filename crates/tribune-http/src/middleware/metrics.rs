//! Per-route request metrics: latency, including blocking waits, and success counts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use http::{Method, StatusCode};
use metrics::{Counter, Histogram, counter, histogram};
use tribune_api::query_parameters::routed_path;

/// The wildcard routes among those that servers handle for a client agent.
const ROUTES_WITH_REST: [&str; 25] = [
    "/v1/acl/",
    "/v1/catalog/connect/",
    "/v1/catalog/gateway-services/",
    "/v1/catalog/node-services/",
    "/v1/catalog/node/",
    "/v1/catalog/service/",
    "/v1/config/",
    "/v1/connect/",
    "/v1/coordinate/node/",
    "/v1/discovery-chain/",
    "/v1/health/checks/",
    "/v1/health/connect/",
    "/v1/health/ingress/",
    "/v1/health/node/",
    "/v1/health/service/",
    "/v1/health/state/",
    "/v1/internal/ui/",
    "/v1/kv/",
    "/v1/peering/",
    "/v1/query/",
    "/v1/session/destroy/",
    "/v1/session/info/",
    "/v1/session/node/",
    "/v1/session/renew/",
    "/v1/tribune/invitations/",
];

/// Catalog routes for which Consul also has counters, with the counter names.
const COUNTED_ROUTES: [(&str, &str); 7] = [
    ("v1_catalog_datacenters", "catalog_datacenters"),
    ("v1_catalog_deregister", "catalog_deregister"),
    ("v1_catalog_node_", "catalog_node_services"),
    ("v1_catalog_nodes", "catalog_nodes"),
    ("v1_catalog_register", "catalog_register"),
    ("v1_catalog_service_", "catalog_service_nodes"),
    ("v1_catalog_services", "catalog_services"),
];

/// The metrics of one method of a route.
#[derive(Debug)]
pub(crate) struct RouteMetrics {
    latency: Histogram,
    requests: Counter,
    successes: Counter,
}

impl RouteMetrics {
    /// Creates the metrics for a route in axum's syntax. As in Consul, the name of a wildcard route ends in `_`.
    pub(crate) fn new(method: &Method, route: &str) -> Self {
        let (fixed, _) = route.split_once('{').unwrap_or((route, ""));
        let path = fixed.trim_start_matches('/').replace('/', "_");
        let counted = COUNTED_ROUTES.iter().find(|(route, _)| *route == path);
        let count =
            |prefix| counted.map_or_else(Counter::noop, |(_, name)| counter!(format!("client.api.{prefix}{name}")));
        let requests = count("");
        let successes = count("success.");
        Self { latency: histogram!("api.http", "method" => method.to_string(), "path" => path), requests, successes }
    }

    pub(crate) fn record_response(&self, status: StatusCode, took: Duration) {
        self.latency.record(took.as_secs_f64() * 1e3);
        self.requests.increment(1);
        if status.is_success() {
            self.successes.increment(1);
        }
    }
}

/// Maximum number of method and route pairs tracked on a client agent. About a hundred exist, but clients control the
/// paths.
const FORWARDED_MAX: usize = 512;

/// Metrics of the requests that a client agent forwards to servers, recorded as if it had handled them itself. Each
/// route's metrics are looked up only once.
#[derive(Debug, Default)]
pub struct ForwardedRequestMetrics(ArcSwap<HashMap<Method, HashMap<String, Arc<RouteMetrics>>>>);

impl ForwardedRequestMetrics {
    /// Records a request. Unknown paths are not recorded, because clients can send arbitrary ones.
    pub fn record_response(&self, method: &Method, path: &str, status: StatusCode, took: Duration) {
        let path = routed_path(path);
        let with_rest = ROUTES_WITH_REST.iter().find(|route| path.starts_with(**route));
        let route = with_rest.map_or(&*path, |route| *route);
        if status == StatusCode::METHOD_NOT_ALLOWED {
            return;
        }
        let known = self.0.load().get(method).and_then(|routes| routes.get(route)).cloned();
        let is_known = with_rest.is_some() || status.is_success();
        if let Some(metrics) = known.or_else(|| is_known.then(|| self.add_route(method, route)).flatten()) {
            metrics.record_response(status, took);
        }
    }

    fn add_route(&self, method: &Method, route: &str) -> Option<Arc<RouteMetrics>> {
        if self.0.load().values().map(HashMap::len).sum::<usize>() >= FORWARDED_MAX {
            return None;
        }
        let metrics = Arc::new(RouteMetrics::new(method, route));
        self.0.rcu(|known| {
            let mut known = HashMap::clone(known);
            known.entry(method.clone()).or_default().insert(route.to_owned(), Arc::clone(&metrics));
            known
        });
        Some(metrics)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Returns the prefixes of the wildcard routes in these files.
    fn routes_with_rest(files: &[&str]) -> BTreeSet<String> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/routes");
        let read = |file: &&str| fs::read_to_string(directory.join(file)).unwrap();
        let text: String = files.iter().map(read).collect();
        let quoted = text.split('"').filter_map(|quoted| quoted.strip_suffix('}')?.split_once("{*"));
        quoted.map(|(route, _)| route.to_owned()).filter(|route| route.starts_with("/v1/")).collect()
    }

    /// Registering a metric costs a hundred times as much as writing to it.
    #[test]
    fn the_metrics_of_a_route_are_looked_up_once() {
        let metrics = ForwardedRequestMetrics::default();
        let record = |method: &Method, path: &str, status: u16| {
            metrics.record_response(method, path, StatusCode::from_u16(status).unwrap(), Duration::ZERO);
            metrics.0.load().values().flat_map(HashMap::values).map(Arc::as_ptr).collect::<BTreeSet<_>>()
        };
        let known = record(&Method::GET, "/v1/kv/a", 200);
        assert_eq!((record(&Method::GET, "/v1/k%76/b", 404), known.len()), (known, 1));
        assert_eq!(record(&Method::PUT, "/v1/kv/a", 200).len(), 2);
        assert_eq!(record(&Method::GET, "/v1/made/up", 404).len(), 2);
        assert_eq!(record(&Method::DELETE, "/v1/catalog/nodes", 405).len(), 2);
        for number in 0..2 * FORWARDED_MAX {
            assert!(record(&Method::GET, &format!("/v1/{number}"), 200).len() <= FORWARDED_MAX);
        }
    }

    #[test]
    fn every_wildcard_route_has_a_metric_prefix() {
        let files = [
            "catalog.rs",
            "coordinate.rs",
            "health.rs",
            "kv.rs",
            "operator.rs",
            "query.rs",
            "session.rs",
            "unsupported.rs",
        ];

        let missing: Vec<_> = routes_with_rest(&files)
            .into_iter()
            // An agent handles the first itself, and rejects all other paths below the second.
            .filter(|route| !route.starts_with("/v1/agent/") && route != "/v1/operator/")
            .filter(|route| !ROUTES_WITH_REST.iter().any(|known| route.starts_with(known)))
            .collect();
        assert!(missing.is_empty(), "a client agent would make a metric of each path below {missing:?}");
    }
}
