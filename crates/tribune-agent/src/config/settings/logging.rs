//! Logging and telemetry settings.

use std::path::PathBuf;
use std::time::Duration;

use super::IdentitySettings;
use crate::config::Config;
use crate::logging::{LogFileSettings, LogFormat, LoggingSettings, SyslogFacility};
use crate::telemetry::{MetricPrefixRule, MetricsSink, SinkProtocol, TelemetrySettings};

/// Age at which the log file is rotated by default.
const LOG_ROTATE_DEFAULT: Duration = Duration::from_secs(24 * 3600);

pub(super) fn resolve_logging(config: &mut Config) -> LoggingSettings {
    let default = if config.is_dev { "debug" } else { "info" };
    let description = "minimum log level: trace, debug, info, warn or error";
    let level = config.get("log_level", default.to_owned(), description);
    let level = tribune_http::parse_log_level(&level).unwrap_or_else(|| {
        let reason = format!("is invalid: unknown log level {level:?}: use trace, debug, info, warn or error");
        config.refuse("log_level", &reason);
        tracing::Level::INFO
    });

    let is_json = config.get("log_json", false, "write the log as JSON");
    let description = "also write the log to this file; a path ending in `/` means `consul.log` in that directory";
    let path = config.get("log_file", String::new(), description);
    let bytes = config.get("log_rotate_bytes", 0_u64, "rotate the log file after this many bytes; 0 means no limit");
    let mut files_kept = 0_i64;
    let description = "number of rotated log files to keep: 0 keeps all, -1 none";
    config.read_within("log_rotate_max_files", -1..=i64::MAX, &mut files_kept, description);

    let duration = config.get("log_rotate_duration", LOG_ROTATE_DEFAULT, "rotate the log file after this time");
    let file = LogFileSettings {
        path: if path.ends_with('/') { PathBuf::from(&path).join("consul.log") } else { path.clone().into() },
        duration: if duration.is_zero() { LOG_ROTATE_DEFAULT } else { duration },
        bytes: Some(bytes).filter(|bytes| *bytes > 0),
        files_max: (files_kept != 0).then(|| usize::try_from(files_kept).unwrap_or(0)),
    };

    let uses_syslog = config.get("enable_syslog", false, "also write the log to syslog");
    let facility = resolve_syslog_facility(config);
    LoggingSettings {
        level,
        form: if is_json { LogFormat::Json } else { LogFormat::Text },
        file: (!path.is_empty()).then_some(file),
        syslog: uses_syslog.then_some(facility),
    }
}

fn resolve_syslog_facility(config: &mut Config) -> SyslogFacility {
    let facility = config.get("syslog_facility", "LOCAL0".to_owned(), "syslog facility");
    if facility.is_empty() {
        return SyslogFacility::default();
    }
    facility.parse().unwrap_or_else(|reason: String| {
        config.refuse("syslog_facility", &reason);
        SyslogFacility::default()
    })
}

pub(super) fn resolve_telemetry(
    config: &mut Config,
    identity: &IdentitySettings,
    datacenter: &str,
) -> TelemetrySettings {
    let mut filter = Vec::new();
    let description = "`+prefix` includes and `-prefix` excludes metrics; the longest matching prefix wins";
    for rule in config.get("telemetry.prefix_filter", Vec::new(), description) {
        match (rule.strip_prefix('+'), rule.strip_prefix('-')) {
            (Some(prefix), _) => filter.push(MetricPrefixRule { prefix: prefix.to_owned(), is_included: true }),
            (_, Some(prefix)) => filter.push(MetricPrefixRule { prefix: prefix.to_owned(), is_included: false }),
            _ if rule.is_empty() => {}
            _ => config
                .warn("telemetry.prefix_filter", &format!("has a rule without a leading + or -: {rule:?} is ignored")),
        }
    }

    config.rename("statsite_prefix", "telemetry.metrics_prefix", std::convert::identity);
    let hides_host = config.get("telemetry.disable_hostname", false, "omit the hostname from gauge names");
    let description = "how long an idle metric is still exported to Prometheus; 0s disables the Prometheus format";
    let retention = config.get("telemetry.prometheus_retention_time", Duration::ZERO, description);
    let default = TelemetrySettings::default();
    TelemetrySettings {
        prefix: config.get("telemetry.metrics_prefix", default.prefix, "prefix of every metric name"),
        node_name: identity.name.to_string(),
        datacenter: datacenter.to_owned(),
        host_name: (!hides_host).then(|| identity.host_name.clone()),
        prometheus_retention: Some(retention).filter(|span| !span.is_zero()),
        filter,
        filter_default: config.get(
            "telemetry.filter_default",
            default.filter_default,
            "whether to include metrics that match no prefix",
        ),
        sinks: resolve_sinks(config),
    }
}

/// Resolves the metrics sinks. An empty address disables a sink.
fn resolve_sinks(config: &mut Config) -> Vec<MetricsSink> {
    for (old, key) in [
        ("statsd_addr", "telemetry.statsd_address"),
        ("statsite_addr", "telemetry.statsite_address"),
        ("dogstatsd_addr", "telemetry.dogstatsd_addr"),
        ("dogstatsd_tags", "telemetry.dogstatsd_tags"),
    ] {
        config.rename(old, key, std::convert::identity);
    }

    let tags = config.get("telemetry.dogstatsd_tags", Vec::new(), "tags added to all metrics sent to DogStatsD");
    let sinks = [
        (
            "telemetry.statsd_address",
            SinkProtocol::Statsd,
            "host:port of a statsd server that receives metrics over UDP",
        ),
        (
            "telemetry.statsite_address",
            SinkProtocol::Statsite,
            "host:port of a statsite server that receives metrics over TCP",
        ),
        (
            "telemetry.dogstatsd_addr",
            SinkProtocol::Dogstatsd(tags),
            "host:port of a DogStatsD server that receives tagged metrics over UDP, or its socket as unix:///path",
        ),
    ];
    let read = sinks.map(|(key, protocol, description)| MetricsSink {
        protocol,
        address: config.get(key, String::new(), description),
    });
    read.into_iter().filter(|sink| !sink.address.is_empty()).collect()
}
