//! Metrics, aggregated in memory in ten-second intervals. They are rendered as Consul's JSON or in the Prometheus text
//! format, and sent to statsd, statsite or DogStatsD.
//!
//! Other code records through the `metrics` crate, using unprefixed names (`api.http`). The prefix, filter and hostname
//! are applied during rendering. One recorder serves the whole process.
//!
//! metrics-exporter-prometheus is not used, because it lacks the intervals that Consul's JSON format needs.

mod distribution;
mod process;
mod render;
mod series;
mod service_counts;
mod sink;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use futures::stream::{self, Stream};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tokio::sync::watch;
use tracing::warn;
use tribune_core::state::ServiceOutline;

pub use render::{render_json, render_prometheus, render_text};
pub use sink::{MetricsSender, MetricsSink, SinkProtocol};

use series::{MetricKind, MetricSeries, SeriesSummary};

/// Length of an interval, the same as in Consul.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of series, so that labels derived from user input (paths, node names) cannot exhaust memory. Further
/// series are not recorded.
const SERIES_MAX: usize = 2_000;

/// Unlabeled gauges that describe a lasting state and are written only when it may have changed. They are refreshed in
/// every interval, because idle series expire. Their writers must reset them when the state ends.
const STATE_GAUGES: [&str; 7] = [
    "raft.recovering",
    "server.isLeader",
    "tribune.acl.secret_erasure_failing",
    "tribune.client.verified_servers",
    "tribune.leader.mass_failure_guard",
    "tribune.members.stalled",
    "tribune.members.unverified",
];

/// Settings for exporting metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TelemetrySettings {
    /// Prefix of every metric name.
    pub prefix: String,
    /// The node's name, which some metrics have as a label.
    pub node_name: String,
    /// The node's datacenter, which some metrics have as a label.
    pub datacenter: String,
    /// Hostname included in gauge names, unless disabled.
    pub host_name: Option<String>,
    /// How long an idle metric is still exported to Prometheus. `None` disables the Prometheus format.
    pub prometheus_retention: Option<Duration>,
    /// Name prefixes, and whether matching metrics are included.
    pub filter: Vec<MetricPrefixRule>,
    /// Whether to include metrics that match no prefix.
    pub filter_default: bool,
    /// The sinks that receive each interval.
    pub sinks: Vec<MetricsSink>,
}

/// A rule of `telemetry.prefix_filter`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricPrefixRule {
    /// The start of the metric names to which the rule applies.
    pub prefix: String,
    /// Whether these metrics are exported.
    pub is_included: bool,
}

impl Default for TelemetrySettings {
    fn default() -> Self {
        Self {
            prefix: "consul".to_owned(),
            node_name: String::new(),
            datacenter: String::new(),
            host_name: None,
            prometheus_retention: None,
            filter: Vec::new(),
            filter_default: true,
            sinks: Vec::new(),
        }
    }
}

type Table = HashMap<Key, Arc<MetricSeries>>;

/// All series of this process.
#[derive(Debug, Default)]
pub struct MetricsRegistry {
    series: ArcSwap<Table>,
    service_counts: ArcSwap<Vec<ServiceOutline>>,
    last: ArcSwap<Option<ClosedInterval>>,
    interval_closed: watch::Sender<()>,
    is_full: AtomicBool,
}

#[derive(Debug, Clone)]
struct ClosedInterval {
    end: SystemTime,
    summaries: HashMap<Key, SeriesSummary>,
}

/// Returns the process-wide registry. The first call installs it as the global recorder.
pub fn metrics() -> &'static MetricsRegistry {
    static METRICS: OnceLock<&'static MetricsRegistry> = OnceLock::new();
    METRICS.get_or_init(|| {
        process::process_start();
        let metrics: &'static MetricsRegistry = Box::leak(Box::default());
        if metrics::set_global_recorder(metrics).is_err() {
            warn!("another metrics recorder is already installed; the agent's metrics will be empty");
        }
        metrics
    })
}

impl MetricsRegistry {
    /// Closes the current interval and makes it the one that is reported.
    pub fn close_interval(&self, now: SystemTime) {
        process::record_usage();
        let series = self.series.load();
        for name in STATE_GAUGES {
            if let Some(gauge) = series.get(&Key::from_name(name)) {
                gauge.refresh_gauge();
            }
        }
        let summaries = series.iter().map(|(key, series)| (key.clone(), series.finish_interval())).collect();
        self.last.store(Arc::new(Some(ClosedInterval { end: now, summaries })));
        self.interval_closed.send_replace(());
    }

    /// Returns a stream that yields whenever an interval has been closed. A slow reader misses intervals.
    pub(crate) fn closed_intervals(&self) -> impl Stream<Item = ()> + use<> {
        stream::unfold(self.interval_closed.subscribe(), |mut closed| async move {
            closed.changed().await.ok()?;
            Some(((), closed))
        })
    }

    fn find_or_add_series(&self, key: &Key, kind: MetricKind) -> Option<Arc<MetricSeries>> {
        let known = self.series.load().get(key).cloned().or_else(|| self.add_series(key, kind));
        known.filter(|series| series.kind() == kind)
    }

    fn add_series(&self, key: &Key, kind: MetricKind) -> Option<Arc<MetricSeries>> {
        if self.series.load().len() >= SERIES_MAX {
            if !self.is_full.swap(true, Ordering::Relaxed) {
                warn!(limit = SERIES_MAX, "metric series limit reached; new series are not recorded");
            }
            return None;
        }
        let series = Arc::new(MetricSeries::new(kind));
        self.series.rcu(|table| {
            let mut larger = Table::clone(table);
            // Another thread may have added it meanwhile.
            larger.entry(key.clone()).or_insert_with(|| series.clone());
            larger
        });
        self.series.load().get(key).cloned()
    }
}

impl Recorder for &'static MetricsRegistry {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.find_or_add_series(key, MetricKind::Counter).map_or_else(Counter::noop, |series| Counter::from_arc(series))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.find_or_add_series(key, MetricKind::Gauge).map_or_else(Gauge::noop, |series| Gauge::from_arc(series))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.find_or_add_series(key, MetricKind::Sample)
            .map_or_else(Histogram::noop, |series| Histogram::from_arc(series))
    }
}
