//! `tribune health SERVICE`: one row per instance with its status, since when it has had it, and why.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use serde::Serialize;
use tribune_api::diagnosis::format_age;
use tribune_api::failure_cause::{FailureCause, is_maintenance_check, maintenance_reason};
use tribune_api::health::DEFAULT_PRIORITY;
use tribune_api::summary::MAINTENANCE;
use tribune_client::health::{self, HealthCheck, HealthEntry, ServiceSummary};
use tribune_client::{Client, catalog, history};

use super::{ServiceVerdict, check_current};
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{OutputFormat, format_table, note_missing_results, printable};
use crate::cli::unknown;

/// The statuses of an instance, in the order in which they are listed.
const STATUSES: [&str; 4] = ["critical", "warning", MAINTENANCE, "passing"];

/// Timeout for asking a datacenter when its checks changed. The instances are worth showing without that.
const SINCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time at which each check entered its status, by datacenter, node and check ID.
type FederatedCheckTimes = BTreeMap<(String, String, String), Timestamp>;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct InstanceWithVerdict {
    datacenter: String,
    node: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    address: String,
    port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<String>,
    /// `None` stands for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u16>,
    /// One of [`STATUSES`].
    status: &'static str,
    /// Whether its datacenter is unreachable, so that this is the last known state.
    cached: bool,
    /// The checks that cause the status, the first failure first.
    causes: Vec<InstanceCause>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct InstanceCause {
    #[serde(rename = "CheckID")]
    check_id: String,
    /// `None` if the responding server does not know.
    since: Option<Timestamp>,
    /// The cause of a failure, or the reason for maintenance.
    cause: String,
}

/// Prints the instances of a service, and returns its state.
pub(super) fn show(
    service: &str,
    is_federated: bool,
    format: &OutputFormat,
    scope: &ScopeArguments,
) -> anyhow::Result<ServiceVerdict> {
    let failure = format!("Error listing the instances of {service}");
    let query = if is_federated { health::service(service).fallbacks() } else { health::service(service) };
    let response = scope.query_response(&failure, query)?;
    let is_current = check_current(&response, scope)?;
    let entries = response.value;
    let unreachable = response.unreachable;
    for name in &unreachable {
        eprintln!("Datacenter {name} is unreachable, so its instances are cached or missing. See tribune federation.");
    }
    if entries.is_empty() {
        anyhow::ensure!(unreachable.is_empty(), "No instance of {service} was found in the reachable datacenters.");
        anyhow::ensure!(is_current, "No instance of {service} was found in the cached response.");
        let known = scope.query(&failure, catalog::services()).unwrap_or_default();
        return Err(unknown::no_such("service", service, known.keys().map(String::as_str).filter(|it| *it != service)));
    }

    note_missing_results("instances", entries.len(), response.is_filtered);
    let verdict = print_entries(entries, &unreachable, is_federated, format, scope)?;
    Ok(if is_current { verdict } else { ServiceVerdict::Degraded })
}

/// Prints these instances, and returns their state as a whole.
pub(super) fn print_entries(
    entries: Vec<HealthEntry>,
    unreachable: &[String],
    is_federated: bool,
    format: &OutputFormat,
    scope: &ScopeArguments,
) -> anyhow::Result<ServiceVerdict> {
    let failure = "Error reading when the checks changed";
    let failing = entries.iter().filter(|entry| status_of(&entry.checks) != "passing");
    let datacenters = failing.map(|entry| &entry.node.datacenter).filter(|name| !unreachable.contains(name)).collect();
    let times = scope.connection.send(failure, async |client| Ok(query_times(&client, datacenters).await))?;
    let mut instances: Vec<_> = entries.into_iter().map(|entry| evaluate(entry, &times, unreachable)).collect();
    instances.sort_by_key(|instance| STATUSES.iter().position(|status| *status == instance.status));
    format.write(&instances, |instances| format_instances(instances, is_federated, Timestamp::now()))?;

    let [critical, warning, maintenance, passing] =
        STATUSES.map(|status| instances.iter().filter(|it| it.status == status).count());
    Ok(ServiceVerdict::of(&ServiceSummary { passing, warning, critical, maintenance, ..Default::default() }))
}

/// Asks each datacenter when its failing checks changed. Omits the datacenters that do not respond.
async fn query_times(client: &Client, datacenters: BTreeSet<&String>) -> FederatedCheckTimes {
    let send_query = async |datacenter: &String| {
        let query = history::status_since(None).datacenter(datacenter);
        let response = tokio::time::timeout(SINCE_TIMEOUT, client.query(&query)).await.ok()?.ok()?;
        let checks = response.value.into_iter();
        let times = checks.filter_map(|it| Some(((datacenter.clone(), it.node, it.check_id), it.since?.parse().ok()?)));
        Some(times.collect::<Vec<_>>())
    };
    join_all(datacenters.into_iter().map(send_query)).await.into_iter().flatten().flatten().collect()
}

/// Returns the status that a check gives to an instance. A passing maintenance check is about to be removed.
pub(super) fn effect_of(check: &HealthCheck) -> &str {
    if is_maintenance_check(&check.check_id) && check.status != "passing" { MAINTENANCE } else { &check.status }
}

fn status_of(checks: &[HealthCheck]) -> &'static str {
    let applies = |status: &&str| checks.iter().any(|check| effect_of(check) == *status);
    [MAINTENANCE, "critical", "warning"].into_iter().find(applies).unwrap_or("passing")
}

fn evaluate(entry: HealthEntry, times: &FederatedCheckTimes, unreachable: &[String]) -> InstanceWithVerdict {
    let zone = entry.zone().map(str::to_owned);
    let priority = entry.priority();
    let HealthEntry { node, service, checks, .. } = entry;
    let status = status_of(&checks);
    let since =
        |check: &HealthCheck| times.get(&(node.datacenter.clone(), node.node.clone(), check.check_id.clone())).copied();
    let mut failing: Vec<_> = checks.iter().filter(|it| status != "passing" && effect_of(it) == status).collect();
    // An unknown time predates the known ones. If both are unknown, the instance's own check failed first, because a
    // dead node reports no changes.
    failing.sort_by_key(|check| (since(check), check.service_id.is_empty()));

    let explain =
        |it: &HealthCheck| InstanceCause { check_id: it.check_id.clone(), since: since(it), cause: cause_of(it) };
    InstanceWithVerdict {
        causes: failing.into_iter().map(explain).collect(),
        cached: unreachable.contains(&node.datacenter),
        datacenter: node.datacenter,
        node: node.node,
        service_id: service.id,
        address: if service.address.is_empty() { node.address } else { service.address },
        port: service.port,
        zone,
        priority,
        status,
    }
}

/// Returns the cause, followed by what was probed or else by the check's name.
pub(super) fn cause_of(check: &HealthCheck) -> String {
    if is_maintenance_check(&check.check_id) {
        let reason = Some(maintenance_reason(&check.notes)).filter(|reason| !reason.is_empty());
        let extent = if check.service_id.is_empty() { " (whole node)" } else { "" };
        return format!("{}{extent}", reason.unwrap_or("no reason given"));
    }
    let FailureCause { cause, target } = FailureCause::of(&check.output);
    let cause = if cause.is_empty() { "no output".to_owned() } else { printable(&cause) };
    format!("{cause} ({})", if target.is_empty() { &check.name } else { &target })
}

/// Formats one row per instance. Further causes follow the first in the same cell.
fn format_instances(instances: &[InstanceWithVerdict], is_federated: bool, now: Timestamp) -> String {
    let headings = ["Datacenter", "Instance", "Node", "Address", "Zone", "Priority", "Status", "Since", "Cause"];
    let is_shown = headings.map(|heading| match heading {
        "Datacenter" => is_federated,
        "Zone" => instances.iter().any(|it| it.zone.is_some()),
        "Priority" => instances.iter().any(|it| it.priority.is_some()),
        _ => true,
    });
    let rows = instances.iter().map(|it| {
        let address = match it.port {
            0 => it.address.clone(),
            port if it.address.contains(':') => format!("[{}]:{port}", it.address),
            port => format!("{}:{port}", it.address),
        };
        let status = format!("{}{}", it.status, if it.cached { " (cached)" } else { "" });
        let age = |first: &InstanceCause| first.since.map_or_else(|| "unknown".to_owned(), |at| format_age(at, now));
        let since = it.causes.first().map(age).unwrap_or_default();
        let causes = it.causes.iter().map(|it| it.cause.as_str()).collect::<Vec<_>>().join("; also ");
        let zone = printable(it.zone.as_deref().unwrap_or_default());
        let priority = it.priority.unwrap_or(DEFAULT_PRIORITY).to_string();
        let names = [it.datacenter.clone(), it.service_id.clone(), it.node.clone()];
        let cells = names.into_iter().chain([address, zone, priority, status, since, causes]);
        cells.zip(is_shown).filter_map(|(cell, is_shown)| is_shown.then_some(cell)).collect()
    });
    let shown = headings.into_iter().zip(is_shown).filter_map(|(heading, is_shown)| is_shown.then_some(heading));
    format_table(&shown.collect::<Vec<_>>(), rows)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the status, age and cause of an instance whose check `own` has failed for an hour, and whose node has
    /// been dead for a minute.
    fn describe(checks: &[Value], unreachable: &[String]) -> String {
        let node = json!({"Node": "n1", "Address": "::1", "Datacenter": "dc1"});
        let entry = json!({"Node": node, "Service": {"ID": "web", "Port": 80}, "Checks": checks});
        let at = |id: &str, second| (("dc1".into(), "n1".into(), id.into()), Timestamp::from_second(second).unwrap());
        let times = [at("own", 0), at("serfHealth", 3540)].into();
        let instance = evaluate(serde_json::from_value(entry).unwrap(), &times, unreachable);
        let table = format_instances(&[instance], false, Timestamp::from_second(3600).unwrap());
        table.split_once("[::1]:80").unwrap().1.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_first_failure_is_the_cause() {
        let dead = json!({"CheckID": "serfHealth", "Name": "Serf", "Status": "critical", "Output": "Agent not live"});
        let output = "HTTP GET http://a/: 503 Service Unavailable Output: busy";
        let own = json!({"CheckID": "own", "ServiceID": "web", "Status": "critical", "Output": output});
        let both = "critical 1 h 503: busy (GET http://a/); also Agent not live (Serf)";
        assert_eq!(describe(&[dead.clone(), own], &[]), both);
        assert_eq!(describe(&[dead], &[]), "critical 1 min Agent not live (Serf)");
    }

    #[test]
    fn maintenance_overrides_failures_until_it_has_ended() {
        let planned = |status| json!({"CheckID": "_node_maintenance", "Status": status, "Notes": "disk"});
        let own = json!({"CheckID": "own", "ServiceID": "web", "Status": "critical"});
        assert_eq!(describe(&[own, planned("critical")], &[]), "maintenance unknown disk (whole node)");
        assert_eq!(describe(&[planned("passing")], &[]), "passing - -");
    }

    #[test]
    fn zones_and_priorities_have_columns_only_where_an_instance_has_one() {
        let table = |metas: [Value; 2]| {
            let instances = metas.map(|meta| {
                let entry = json!({"Node": {"Node": "n", "Address": "h"}, "Service": {"ID": "db", "Meta": meta}});
                evaluate(serde_json::from_value(entry).unwrap(), &BTreeMap::new(), &[])
            });
            format_instances(&instances, false, Timestamp::UNIX_EPOCH).split_whitespace().collect::<Vec<_>>().join(" ")
        };
        assert!(table([json!({}), json!({})]).starts_with("Instance Node Address Status Since Cause db n h passing"));
        assert_eq!(
            table([json!({"zone": "a"}), json!({"tribune-priority": "2"})]),
            "Instance Node Address Zone Priority Status Since Cause db n h a 1 passing - - db n h - 2 passing - -"
        );
    }

    #[test]
    fn instances_of_an_unreachable_datacenter_are_marked() {
        assert_eq!(describe(&[], &["dc1".to_owned()]), "passing (cached) - -");
    }
}
