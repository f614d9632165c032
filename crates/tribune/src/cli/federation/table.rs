//! The table of datacenters that `tribune federation` and `tribune status` print.

use std::time::Duration;

use jiff::Timestamp;
use tribune_api::diagnosis::format_age;
use tribune_api::duration_text::DurationPrecision::OneUnit;
use tribune_api::duration_text::format_duration;
use tribune_client::federation::DatacenterBody;

/// The column headings, most important first.
pub(in crate::cli) const HEADINGS: [&str; 10] =
    ["Datacenter", "State", "Since", "Servers", "RTT", "Primary", "Version", "TLS until", "Cache age", "Reason"];
/// The content of a cell without a value.
pub(in crate::cli) const NO_VALUE: &str = "-";

/// Returns a datacenter's cells in the order of [`HEADINGS`].
pub(in crate::cli) fn cells(datacenter: &DatacenterBody, now: Timestamp) -> Vec<String> {
    let details = datacenter.details.clone().unwrap_or_default();
    let certificate_end = details.certificate_expires.and_then(|end| end.parse::<Timestamp>().ok());
    let trust = datacenter.limited_trust().map(|trust| format!(" ({trust})")).unwrap_or_default();
    let drain = if datacenter.drained { " (drained)" } else { "" };
    let round_trip = if datacenter.is_local() { None } else { datacenter.round_trip };
    let cells = [
        Some(datacenter.name.clone()),
        Some(format!("{}{trust}{drain}", datacenter.state)),
        datacenter.since.parse().ok().map(|since| format_age(since, now)),
        (datacenter.servers > 0).then(|| format!("{} of {}", datacenter.servers_alive, datacenter.servers)),
        round_trip.map(|seconds| format!("{:.0} ms", seconds * 1000.0)),
        Some(details.primary),
        Some(details.version),
        certificate_end.map(|end| end.strftime("%Y-%m-%d").to_string()),
        details.cache_age.map(|seconds| format_duration(Duration::from_secs(seconds as u64), OneUnit)),
        Some(details.reason),
    ];
    cells.map(|cell| cell.filter(|text| !text.is_empty()).unwrap_or_else(|| NO_VALUE.to_owned())).into()
}
