//! Per-route request metrics: latency, including blocking waits, and success counts.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use foldhash::HashMap;
use http::{Method, StatusCode};
use metrics::{Counter, Histogram, counter, histogram};
use tribune_api::ApiRoute;

/// The families of routes that share one label on a client agent.
const SHARED_LABELS: [&str; 2] = ["/v1/acl/", "/v1/connect/"];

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
/// methods.
const FORWARDED_MAX: usize = 512;

/// Metrics of the requests that a client agent forwards to servers, recorded as if it had handled them itself. Each
/// route's metrics are looked up only once.
#[derive(Debug, Default)]
pub struct ForwardedRequestMetrics(ArcSwap<HashMap<Method, HashMap<&'static str, Arc<RouteMetrics>>>>);

impl ForwardedRequestMetrics {
    /// Records a request. Unknown paths are not recorded, because clients can send arbitrary ones.
    pub fn record_response(&self, method: &Method, route: &ApiRoute, status: StatusCode, took: Duration) {
        if route.is_unknown() || status == StatusCode::METHOD_NOT_ALLOWED {
            return;
        }
        let known = self.0.load();
        if let Some(metrics) = known.get(method).and_then(|routes| routes.get(route.pattern)) {
            metrics.record_response(status, took);
        } else if let Some(metrics) = self.add_route(method, route.pattern) {
            metrics.record_response(status, took);
        }
    }

    fn add_route(&self, method: &Method, pattern: &'static str) -> Option<Arc<RouteMetrics>> {
        if self.0.load().values().map(HashMap::len).sum::<usize>() >= FORWARDED_MAX {
            return None;
        }
        let label = SHARED_LABELS.into_iter().find(|family| pattern.starts_with(family)).unwrap_or(pattern);
        let metrics = Arc::new(RouteMetrics::new(method, label));
        self.0.rcu(|known| {
            let mut known = HashMap::clone(known);
            known.entry(method.clone()).or_default().insert(pattern, Arc::clone(&metrics));
            known
        });
        Some(metrics)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tribune_api::routes::ROUTES;

    use super::*;

    /// Registering a metric costs a hundred times as much as writing to it.
    #[test]
    fn the_metrics_of_a_route_are_looked_up_once() {
        let metrics = ForwardedRequestMetrics::default();
        let record = |method: &Method, path: &str, status: u16| {
            metrics.record_response(
                method,
                ApiRoute::of_path(path),
                StatusCode::from_u16(status).unwrap(),
                Duration::ZERO,
            );
            metrics.0.load().values().flat_map(HashMap::values).map(Arc::as_ptr).collect::<BTreeSet<_>>()
        };
        let known = record(&Method::GET, "/v1/kv/a", 200);
        assert_eq!((record(&Method::GET, "/v1/k%76/b", 404), known.len()), (known, 1));
        assert_eq!(record(&Method::PUT, "/v1/kv/a", 200).len(), 2);
        assert_eq!(record(&Method::GET, "/v1/made/up", 404).len(), 2);
        assert_eq!(record(&Method::DELETE, "/v1/catalog/nodes", 405).len(), 2);
        for number in 0..2 * FORWARDED_MAX {
            let method: Method = format!("M{number}").parse().unwrap();
            assert!(record(&method, "/v1/kv/a", 403).len() <= FORWARDED_MAX);
        }
    }

    #[test]
    fn every_wildcard_route_has_a_metric_prefix() {
        for route in ROUTES.iter().filter(|route| route.pattern.contains("{*")) {
            let metrics = ForwardedRequestMetrics::default();
            for rest in ["", "a", "b/c"] {
                let found = ApiRoute::of_path(&format!("{}{rest}", route.prefix()));
                metrics.record_response(&Method::GET, found, StatusCode::OK, Duration::ZERO);
            }
            let recorded: Vec<&str> = metrics.0.load()[&Method::GET].keys().copied().collect();
            assert_eq!(recorded, [route.pattern]);
        }
    }
}
