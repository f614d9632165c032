//! Metrics: kept in memory in intervals of ten seconds, shown as Consul's JSON or as Prometheus' text, and sent to
//! statsd, statsite or DogStatsD.
//!
//! The rest of the program writes through the `metrics` crate under names without prefix (`api.http`); prefix,
//! filter and host name come on when they are shown. One recorder serves the whole process.

mod distribution;
mod process;
mod render;
mod series;
mod sink;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tracing::warn;

pub use process::ProcessUsage;
pub use render::{render_json, render_prometheus, render_text};
pub use sink::{MetricsSender, MetricsSink, SinkProtocol};

use series::{MetricKind, MetricSeries, SeriesSummary};

/// Length of an interval, which is Consul's.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// How many series are kept. Labels made of user input (paths, node names) must not eat the memory; what comes
/// beyond is not recorded.
const SERIES_MAX: usize = 2_000;

/// How metrics are shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TelemetrySettings {
    /// First word of every name.
    pub prefix: String,
    /// The node's name, which some metrics have as a label.
    pub node_name: String,
    /// The host's name in gauges, unless it is left out.
    pub host_name: Option<String>,
    /// How long Prometheus is shown a metric that is no longer written; `None` refuses Prometheus.
    pub prometheus_retention: Option<Duration>,
    /// Prefixes of names, and whether they are shown.
    pub filter: Vec<(String, bool)>,
    /// Whether names that no prefix fits are shown.
    pub filter_default: bool,
    /// Whether series that have labels are also shown under the names they had without, as Consul 1.8 shows them.
    pub has_older_names: bool,
    /// Who is sent each interval.
    pub sinks: Vec<MetricsSink>,
}

impl Default for TelemetrySettings {
    fn default() -> Self {
        Self {
            prefix: "consul".to_owned(),
            node_name: String::new(),
            host_name: None,
            prometheus_retention: None,
            filter: Vec::new(),
            filter_default: true,
            has_older_names: true,
            sinks: Vec::new(),
        }
    }
}

type Table = HashMap<Key, Arc<MetricSeries>>;

/// All series of this process.
#[derive(Debug, Default)]
pub struct MetricsRegistry {
    series: ArcSwap<Table>,
    last: ArcSwap<Option<ClosedInterval>>,
    is_full: AtomicBool,
}

#[derive(Debug, Clone)]
struct ClosedInterval {
    end: SystemTime,
    summaries: HashMap<Key, SeriesSummary>,
}

/// The process's metrics; the first call makes them the place where all code writes to.
pub fn metrics() -> &'static MetricsRegistry {
    static METRICS: OnceLock<&'static MetricsRegistry> = OnceLock::new();
    METRICS.get_or_init(|| {
        process::process_start();
        let metrics: &'static MetricsRegistry = Box::leak(Box::default());
        if metrics::set_global_recorder(metrics).is_err() {
            warn!("another recorder of metrics is installed; this program's metrics stay empty");
        }
        metrics
    })
}

impl MetricsRegistry {
    /// Ends the interval: what was written in it becomes what is shown.
    pub fn close_interval(&self, now: SystemTime) {
        process::record_usage();
        let series = self.series.load();
        let summaries = series.iter().map(|(key, series)| (key.clone(), series.finish_interval())).collect();
        self.last.store(Arc::new(Some(ClosedInterval { end: now, summaries })));
    }

    fn find_or_add_series(&self, key: &Key, kind: MetricKind) -> Option<Arc<MetricSeries>> {
        let known = self.series.load().get(key).cloned().or_else(|| self.add_series(key, kind));
        known.filter(|series| series.kind() == kind)
    }

    fn add_series(&self, key: &Key, kind: MetricKind) -> Option<Arc<MetricSeries>> {
        if self.series.load().len() >= SERIES_MAX {
            if !self.is_full.swap(true, Ordering::Relaxed) {
                warn!(limit = SERIES_MAX, "there are too many series of metrics; new ones are not recorded");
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
        self.find_or_add_series(key, MetricKind::Counter).map_or_else(Counter::noop, Counter::from_arc)
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.find_or_add_series(key, MetricKind::Gauge).map_or_else(Gauge::noop, Gauge::from_arc)
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.find_or_add_series(key, MetricKind::Sample).map_or_else(Histogram::noop, Histogram::from_arc)
    }
}
