//! Renders metrics as Consul's JSON and in the Prometheus text format.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::SystemTime;

use jiff::Timestamp;
use metrics::Key;
use tribune_api::agent::{AgentMetrics as Body, GaugeValue, SampledValue};

use super::distribution::quantile;
use super::process::render_process_metrics;
use super::series::{MetricKind, MetricSeries, SeriesSummary};
use super::service_counts::{SERVICE_INSTANCES, counts_by_status};
use super::{INTERVAL, MetricsRegistry, TelemetrySettings};

/// The quantiles exported to Prometheus, the same as in Consul.
const QUANTILES: [(&str, f64); 3] = [("0.5", 0.5), ("0.9", 0.9), ("0.99", 0.99)];

/// Name prefixes of the metrics that have a `node` label.
const PREFIXES_WITH_NODE: [&str; 3] = ["client.api.", "dns.domain_query", "dns.ptr_query"];

/// Name prefixes of the metrics that have a `datacenter` label.
const PREFIXES_WITH_DATACENTER: [&str; 2] = ["members.", "state."];

/// A series prepared for export.
#[derive(Debug, Clone)]
pub(super) struct VisibleSeries {
    pub(super) name: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) kind: MetricKind,
    pub(super) summary: SeriesSummary,
}

impl VisibleSeries {
    /// Returns the name with label values appended, for sinks without labels. It omits `network=lan`, because
    /// there is no other gossip pool.
    pub(super) fn flat_name(&self) -> String {
        let labels = self.labels.iter().filter(|(name, value)| (name.as_str(), value.as_str()) != ("network", "lan"));
        labels.fold(self.name.clone(), |name, (_, value)| name + "." + value)
    }

    /// Returns a series of one Raft peer with the peer's ID in its name. Consul exports both forms.
    fn named_after_peer(&self) -> Option<Self> {
        let name = format!("{}.{}", self.name, self.labels.get("peer_id")?);
        Some(Self { name, labels: BTreeMap::new(), ..self.clone() })
    }
}

/// The last interval in the form of `/v1/agent/metrics`.
pub fn render_json(metrics: &MetricsRegistry, settings: &TelemetrySettings) -> Body {
    let last = metrics.last.load();
    let end = last.as_ref().as_ref().map_or_else(SystemTime::now, |closed| closed.end);
    let mut body = Body { timestamp: format_interval_start(end), ..Body::default() };
    for visible in visible_series(metrics, settings) {
        match visible.kind {
            MetricKind::Gauge => body.gauges.push(GaugeValue {
                name: visible.name,
                value: visible.summary.total,
                labels: visible.labels,
            }),
            MetricKind::Counter if visible.summary.count > 0 => body.counters.push(to_sample(visible)),
            MetricKind::Sample if visible.summary.count > 0 => body.samples.push(to_sample(visible)),
            MetricKind::Counter | MetricKind::Sample => {}
        }
    }
    body
}

/// Renders all series for Prometheus, with current totals and the quantiles of the last interval. Returns `None` if the
/// Prometheus format is disabled.
pub fn render_prometheus(metrics: &MetricsRegistry, settings: &TelemetrySettings) -> Option<String> {
    let retention = settings.prometheus_retention?;
    let idle_max = (retention.as_secs() / INTERVAL.as_secs()).max(1);
    let last = metrics.last.load();
    let summary = |key: &Key, series: &MetricSeries| {
        let mut summary = series.current_summary();
        if let Some(closed) = last.as_ref() {
            summary.values = closed.summaries.get(key).map(|closed| closed.values.clone()).unwrap_or_default();
        }
        Some(summary)
    };

    let mut all = select_series(metrics, settings, summary);
    all.extend(service_series(metrics, settings));
    let mut text = String::new();
    let mut last_name = String::new();
    for visible in all.iter().filter(|visible| visible.summary.idle <= idle_max) {
        let name = prometheus_name(&visible.name);
        if name != last_name {
            let kind = match visible.kind {
                MetricKind::Counter => "counter",
                MetricKind::Gauge => "gauge",
                MetricKind::Sample => "summary",
            };
            let _ = writeln!(text, "# HELP {name} {name}\n# TYPE {name} {kind}");
            last_name.clone_from(&name);
        }
        write_series(&mut text, &name, visible);
    }
    render_process_metrics(&mut text);
    Some(text)
}

fn service_series(metrics: &MetricsRegistry, settings: &TelemetrySettings) -> Vec<VisibleSeries> {
    let name = full_name(SERVICE_INSTANCES, MetricKind::Gauge, settings);
    let mut series = Vec::new();
    if !passes_filter(&name, settings) {
        return series;
    }
    let services = metrics.service_counts.load_full();
    for service in services.iter() {
        for (status, count) in counts_by_status(service.counts) {
            let labels = [("service".into(), service.name.to_string()), ("status".into(), status.into())].into();
            let summary = SeriesSummary { total: count.into(), ..SeriesSummary::default() };
            series.push(VisibleSeries { name: name.clone(), labels, kind: MetricKind::Gauge, summary });
        }
    }
    series
}

fn write_series(text: &mut String, name: &str, visible: &VisibleSeries) {
    let labels = label_text(&visible.labels);
    let total = prometheus_number(visible.summary.total);
    if visible.kind != MetricKind::Sample {
        let _ = writeln!(text, "{name}{labels} {total}");
        return;
    }
    let mut with_quantile = visible.labels.clone();
    for (label, fraction) in QUANTILES {
        with_quantile.insert("quantile".to_owned(), label.to_owned());
        let value = prometheus_number(quantile(&visible.summary.values, fraction));
        let _ = writeln!(text, "{name}{} {value}", label_text(&with_quantile));
    }
    let _ = writeln!(text, "{name}_sum{labels} {total}\n{name}_count{labels} {}", visible.summary.total_count);
}

/// Renders the last interval in the human-readable format that SIGUSR1 prints.
pub fn render_text(metrics: &MetricsRegistry, settings: &TelemetrySettings) -> String {
    let last = metrics.last.load();
    let time = format_interval_start(last.as_ref().as_ref().map_or_else(SystemTime::now, |closed| closed.end));
    let mut visible = visible_series(metrics, settings);
    visible.retain(|series| series.kind == MetricKind::Gauge || series.summary.count > 0);
    visible.sort_by_key(|series| series.kind);

    let mut text = String::new();
    for series in visible {
        let name = series.flat_name();
        let it = &series.summary;
        let _ = match series.kind {
            MetricKind::Gauge => writeln!(text, "[{time}][G] '{name}': {:.3}", it.total),
            MetricKind::Counter => writeln!(text, "[{time}][C] '{name}': {}", describe_summary(it)),
            MetricKind::Sample => writeln!(text, "[{time}][S] '{name}': {}", describe_summary(it)),
        };
    }
    text
}

fn describe_summary(it: &SeriesSummary) -> String {
    let mean = it.mean();
    let stddev = it.stddev();
    if stddev == 0.0 {
        return format!("Count: {} Sum: {:.3}", it.count, it.sum);
    }
    format!(
        "Count: {} Min: {:.3} Mean: {mean:.3} Max: {:.3} Stddev: {stddev:.3} Sum: {:.3}",
        it.count, it.min, it.max, it.sum
    )
}

/// Returns the last interval of every series that passes the filter, sorted by name and labels.
pub(super) fn visible_series(metrics: &MetricsRegistry, settings: &TelemetrySettings) -> Vec<VisibleSeries> {
    let last = metrics.last.load();
    select_series(metrics, settings, |key, series| match last.as_ref() {
        Some(closed) => closed.summaries.get(key).cloned(),
        None => Some(series.current_summary()),
    })
}

/// Like `visible_series`, but takes the values from `summary` and skips series for which it returns `None`.
fn select_series(
    metrics: &MetricsRegistry,
    settings: &TelemetrySettings,
    summary: impl Fn(&Key, &MetricSeries) -> Option<SeriesSummary>,
) -> Vec<VisibleSeries> {
    let mut visible = Vec::new();
    for (key, series) in metrics.series.load().iter() {
        // A series is registered before its first write.
        let Some(summary) = summary(key, series).filter(|summary| summary.total_count > 0) else { continue };
        let mut labels: BTreeMap<_, _> = key.labels().map(|it| (it.key().to_owned(), it.value().to_owned())).collect();
        if PREFIXES_WITH_NODE.iter().any(|prefix| key.name().starts_with(prefix)) {
            labels.insert("node".to_owned(), settings.node_name.clone());
        }
        if PREFIXES_WITH_DATACENTER.iter().any(|prefix| key.name().starts_with(prefix)) {
            labels.insert("datacenter".to_owned(), settings.datacenter.clone());
        }
        let name = full_name(key.name(), series.kind(), settings);
        let series = VisibleSeries { name, labels, kind: series.kind(), summary };
        visible.extend(series.named_after_peer());
        visible.push(series);
    }

    visible.retain(|series| passes_filter(&series.name, settings));
    visible.sort_by(|a, b| (&a.name, &a.labels).cmp(&(&b.name, &b.labels)));
    visible
}

/// Gauges carry the host's name, as Consul's do, unless that is turned off.
fn full_name(name: &str, shape: MetricKind, settings: &TelemetrySettings) -> String {
    let prefix = &settings.prefix;
    match (&settings.host_name, shape) {
        (Some(host), MetricKind::Gauge) => format!("{prefix}.{host}.{name}"),
        _ => format!("{prefix}.{name}"),
    }
}

/// The longest matching prefix wins.
fn passes_filter(name: &str, settings: &TelemetrySettings) -> bool {
    let fitting = settings.filter.iter().filter(|rule| name.starts_with(rule.prefix.as_str()));
    fitting.max_by_key(|rule| rule.prefix.len()).map_or(settings.filter_default, |rule| rule.is_included)
}

fn to_sample(visible: VisibleSeries) -> SampledValue {
    let summary = visible.summary;
    SampledValue {
        name: visible.name,
        count: summary.count,
        rate: summary.sum / INTERVAL.as_secs_f64(),
        sum: summary.sum,
        min: summary.min,
        max: summary.max,
        mean: summary.mean(),
        stddev: summary.stddev(),
        labels: visible.labels,
    }
}

fn format_interval_start(time: SystemTime) -> String {
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let started = seconds - seconds % INTERVAL.as_secs();
    let time = Timestamp::from_second(i64::try_from(started).unwrap_or(0)).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC").to_string()
}

fn prometheus_name(name: &str) -> String {
    let keeps = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    name.chars().map(|c| if keeps(c) { c } else { '_' }).collect()
}

fn label_text(labels: &BTreeMap<String, String>) -> String {
    if labels.is_empty() {
        return String::new();
    }
    let escape = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let pairs: Vec<String> =
        labels.iter().map(|(name, value)| format!("{}=\"{}\"", prometheus_name(name), escape(value))).collect();
    format!("{{{}}}", pairs.join(","))
}

/// Formats a number, using Prometheus's spelling of NaN and infinity.
fn prometheus_number(value: f64) -> String {
    match value {
        v if v.is_nan() => "NaN".to_owned(),
        v if v == f64::INFINITY => "+Inf".to_owned(),
        v if v == f64::NEG_INFINITY => "-Inf".to_owned(),
        v => v.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metrics::{Label, Metadata, Recorder};

    use super::*;
    use crate::telemetry::{MetricPrefixRule, SERIES_MAX};

    const METADATA: Metadata<'static> = Metadata::new("test", metrics::Level::INFO, None);

    fn settings() -> TelemetrySettings {
        let prometheus_retention = Some(Duration::from_secs(60));
        TelemetrySettings { host_name: Some("box".to_owned()), prometheus_retention, ..TelemetrySettings::default() }
    }

    fn filled() -> &'static MetricsRegistry {
        let metrics: &'static MetricsRegistry = Box::leak(Box::default());
        let timer = Key::from_parts("api.http", vec![Label::new("method", "GET"), Label::new("path", "v1_a\"b_")]);
        for value in [1.0, 2.0, 3.0] {
            metrics.register_histogram(&timer, &METADATA).record(value);
        }
        metrics.register_counter(&Key::from_name("rpc.query"), &METADATA).increment(5);
        metrics.register_gauge(&Key::from_name("runtime.alloc_bytes"), &METADATA).set(7.0);
        metrics
    }

    #[test]
    fn json_shows_the_last_interval() {
        let metrics = filled();
        metrics.close_interval(SystemTime::UNIX_EPOCH + Duration::from_secs(25));
        let body = render_json(metrics, &settings());
        assert_eq!(body.timestamp, "1970-01-01 00:00:20 +0000 UTC");
        let timer = &body.samples[0];
        assert_eq!((timer.name.as_str(), timer.count, timer.sum), ("consul.api.http", 3, 6.0));
        assert_eq!((timer.min, timer.max, timer.mean, timer.stddev), (1.0, 3.0, 2.0, 1.0));
        assert_eq!(timer.rate, 0.6);
        assert_eq!(body.counters[0].sum, 5.0);
        assert_eq!(body.gauges[0].name, "consul.box.runtime.alloc_bytes");
        metrics.close_interval(SystemTime::UNIX_EPOCH + Duration::from_secs(35));
        let quiet = render_json(metrics, &settings());
        assert!(quiet.samples.is_empty() && quiet.counters.is_empty());
        assert_eq!(quiet.gauges.len(), 1, "a gauge keeps its value");
    }

    #[test]
    fn prometheus_shows_totals_until_they_are_too_old() {
        let metrics = filled();
        let now = SystemTime::UNIX_EPOCH;
        metrics.close_interval(now);
        let settings = settings();
        let text = render_prometheus(metrics, &settings).unwrap();
        assert!(text.contains("# TYPE consul_rpc_query counter\nconsul_rpc_query 5\n"), "{text}");
        assert!(text.contains("consul_box_runtime_alloc_bytes 7\n"), "{text}");

        let labels = "method=\"GET\",path=\"v1_a\\\"b_\"";
        for (quantile, value) in [("0.5", 2.0), ("0.9", 3.0), ("0.99", 3.0)] {
            let line = text
                .lines()
                .find_map(|line| line.strip_prefix(&format!("consul_api_http{{{labels},quantile=\"{quantile}\"}} ")));
            let visible: f64 = line.unwrap().parse().unwrap();
            assert!((visible - value).abs() < value / 30.0, "{quantile}: {visible}");
        }
        assert!(text.contains(&format!("consul_api_http_sum{{{labels}}} 6\n")), "{text}");
        assert!(text.contains(&format!("consul_api_http_count{{{labels}}} 3\n")), "{text}");
        assert!(text.contains("# TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total "), "{text}");

        (0..7).for_each(|_| metrics.close_interval(now));
        assert!(!render_prometheus(metrics, &settings).unwrap().contains("rpc_query"));
        assert_eq!(render_prometheus(metrics, &TelemetrySettings { prometheus_retention: None, ..settings }), None);
    }

    #[test]
    fn state_gauges_outlast_the_retention_time() {
        let metrics = filled();
        metrics.register_gauge(&Key::from_name("server.isLeader"), &METADATA).set(1.0);
        (0..8).for_each(|_| metrics.close_interval(SystemTime::UNIX_EPOCH));
        let text = render_prometheus(metrics, &settings()).unwrap();
        assert!(text.contains("consul_box_server_isLeader 1\n"), "{text}");
        assert!(!text.contains("runtime_alloc_bytes"), "other gauges expire: {text}");
        assert!(!text.contains("raft_recovering"), "a gauge that was never written is absent: {text}");
    }

    #[test]
    fn only_series_of_peers_get_a_second_name() {
        let metrics: &'static MetricsRegistry = Box::leak(Box::default());
        let by_peer = Key::from_parts("raft.replication.heartbeat", vec![Label::new("peer_id", "4f-1a")]);
        metrics.register_histogram(&by_peer, &METADATA).record(1.0);
        for (method, path) in [("GET", "v1_agent_self"), ("PUT", "v1_kv_")] {
            let by_path = Key::from_parts("api.http", vec![Label::new("method", method), Label::new("path", path)]);
            metrics.register_histogram(&by_path, &METADATA).record(1.0);
        }

        let names: Vec<_> = visible_series(metrics, &settings()).into_iter().map(|series| series.name).collect();
        assert_eq!(names[..2], ["consul.api.http"; 2]);
        assert_eq!(names[2..], ["consul.raft.replication.heartbeat", "consul.raft.replication.heartbeat.4f-1a"]);
    }

    #[test]
    fn text_dump_matches_consuls_sigusr1_format() {
        let metrics = filled();
        metrics.close_interval(SystemTime::UNIX_EPOCH + Duration::from_secs(25));
        let text = render_text(metrics, &settings());
        let time = "[1970-01-01 00:00:20 +0000 UTC]";
        let expected = format!(
            "{time}[G] 'consul.box.runtime.alloc_bytes': 7.000\n\
             {time}[C] 'consul.rpc.query': Count: 1 Sum: 5.000\n\
             {time}[S] 'consul.api.http.GET.v1_a\"b_': Count: 3 Min: 1.000 Mean: 2.000 Max: 3.000 Stddev: 1.000 Sum: 6.000\n"
        );
        assert_eq!(text, expected);
    }

    #[test]
    fn longest_filter_prefix_wins() {
        let rules = vec![
            MetricPrefixRule { prefix: "consul.api".to_owned(), is_included: false },
            MetricPrefixRule { prefix: "consul.api.http".to_owned(), is_included: true },
        ];
        let filtered = TelemetrySettings { filter: rules, ..settings() };
        assert!(passes_filter("consul.api.http", &filtered));
        assert!(!passes_filter("consul.api.other", &filtered));
        assert!(passes_filter("consul.rpc", &filtered));
        assert!(!passes_filter("consul.rpc", &TelemetrySettings { filter_default: false, ..filtered }));
    }

    #[test]
    fn series_are_bounded() {
        let metrics: &'static MetricsRegistry = Box::leak(Box::default());
        for number in 0..SERIES_MAX + 5 {
            metrics.find_or_add_series(&Key::from_name(format!("n{number}")), MetricKind::Counter);
        }
        assert_eq!(metrics.series.load().len(), SERIES_MAX);
        assert!(
            metrics.find_or_add_series(&Key::from_name("n1"), MetricKind::Gauge).is_none(),
            "another shape under a name"
        );
    }
}
