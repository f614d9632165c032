//! The gauge of instances by service and status.
//!
//! Its series bypass the recorder, where they would outlast their service and crowd out other metrics. They are replaced
//! as a whole, and only Prometheus gets them.

use std::sync::Arc;

use tribune_core::state::{OutlineCounts, ServiceOutline};

use super::MetricsRegistry;

/// The name of the gauge.
pub(super) const SERVICE_INSTANCES: &str = "tribune.service.instances";

/// Maximum number of services in the gauge. With four series each, they add about 300 kB to a scrape.
const SERVICES_MAX: usize = 1_000;

impl MetricsRegistry {
    /// Replaces the services of the gauge. Beyond the limit it omits the healthiest, so that alerts still work.
    pub(crate) fn replace_service_counts(&self, mut services: Vec<ServiceOutline>) {
        services.sort_by_key(|service| {
            let counts = service.counts.in_service;
            (counts.critical == 0, counts.passing + counts.warning > 0)
        });
        metrics::gauge!("tribune.service.omitted").set(services.len().saturating_sub(SERVICES_MAX) as f64);
        services.truncate(SERVICES_MAX);
        self.service_counts.store(Arc::new(services));
    }
}

/// Returns the number of instances for each value of the label `status`.
pub(super) fn counts_by_status(OutlineCounts { in_service, maintenance }: OutlineCounts) -> [(&'static str, u32); 4] {
    [
        ("passing", in_service.passing),
        ("warning", in_service.warning),
        ("critical", in_service.critical),
        ("maintenance", maintenance),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tribune_core::{Index, ServiceName};

    use super::*;
    use crate::telemetry::{MetricPrefixRule, TelemetrySettings, render_prometheus};

    fn service(name: &str, counts: [u32; 4]) -> ServiceOutline {
        ServiceOutline {
            name: ServiceName::new(name).unwrap(),
            index: Index(1),
            tags: Vec::new(),
            counts: counts.into(),
        }
    }

    fn series(metrics: &MetricsRegistry, filter: &[MetricPrefixRule]) -> Vec<String> {
        let prometheus_retention = Some(Duration::from_secs(60));
        let settings = TelemetrySettings { prometheus_retention, filter: filter.to_vec(), ..Default::default() };
        let text = render_prometheus(metrics, &settings).unwrap();
        text.lines()
            .filter_map(|line| line.strip_prefix("consul_tribune_service_instances"))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn a_service_has_four_series_until_it_is_replaced() {
        let metrics = MetricsRegistry::default();
        metrics.replace_service_counts(vec![service("web", [3, 0, 1, 2])]);
        let expected = [
            r#"{service="web",status="passing"} 3"#,
            r#"{service="web",status="warning"} 0"#,
            r#"{service="web",status="critical"} 1"#,
            r#"{service="web",status="maintenance"} 2"#,
        ];
        assert_eq!(series(&metrics, &[]), expected);
        let excluded = MetricPrefixRule { prefix: "consul.tribune.service".to_owned(), is_included: false };
        assert_eq!(series(&metrics, &[excluded]), [""; 0]);
        metrics.replace_service_counts(Vec::new());
        assert_eq!(series(&metrics, &[]), [""; 0]);
    }

    #[test]
    fn the_limit_keeps_the_services_without_a_healthy_instance() {
        let metrics = MetricsRegistry::default();
        let mut services: Vec<_> =
            (0..2 * SERVICES_MAX).map(|n| service(&format!("s{n}"), [1, 0, n as u32 % 2, 0])).collect();
        services.push(service("down", [0, 0, 1, 0]));
        metrics.replace_service_counts(services);
        let series = series(&metrics, &[]);
        assert_eq!(series.len(), 4 * SERVICES_MAX);
        assert!(series.contains(&r#"{service="down",status="critical"} 1"#.to_owned()));
    }
}
