//! The presentation of instances and checks, and the times at which checks started failing.

use std::collections::{BTreeMap, HashMap, HashSet};

use jiff::Timestamp;
use maud::{Html, html};
use tribune_api::failure_cause::{FailureCause, is_maintenance_check, maintenance_reason};
use tribune_api::health::{DEFAULT_PRIORITY, HealthCheck, HealthEntry};
use tribune_api::history::StatusSinceBody;

use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::components::{Condition, StatusCounts, shortened};

/// ID of the check that reports whether a node's agent is reachable.
pub(crate) const LIVENESS_CHECK: &str = "serfHealth";
/// ID of the check that is critical in its place while a failed host keeps its locks. That one then only warns.
const FAILED_HOLDER_CHECK: &str = "tribune-unreachable:";

/// Returns the condition that a check with this ID and status stands for.
pub(crate) fn check_condition(check_id: &str, status: &str) -> Condition {
    match Condition::of_status(status) {
        Condition::Critical if is_maintenance_check(check_id) => Condition::Maintenance,
        other => other,
    }
}

/// Returns the condition of an instance or node from those of its checks. During maintenance, failures are expected.
pub(crate) fn combined_condition(checks: impl Iterator<Item = Condition>) -> Condition {
    checks.max_by_key(|it| (*it == Condition::Maintenance, *it)).unwrap_or(Condition::Passing)
}

/// Renders a check's output on one line: the cause first, then what was probed.
pub(crate) fn cause_line(cause: &FailureCause) -> Html {
    html! { code.output { (shortened(&cause.cause)) @if !cause.target.is_empty() { " " span.muted { (shortened(&cause.target)) } } } }
}

/// The presentation of a check.
pub(crate) trait HealthCheckExt {
    fn condition(&self) -> Condition;

    /// Returns the display name. Built-in checks get a descriptive one.
    fn title(&self) -> &str;

    /// Returns the check's output or maintenance reason.
    fn details(&self) -> &str;

    /// Returns the reason for the status, or the check's title if it has no output.
    fn cause(&self) -> FailureCause;

    /// Renders the status with the time for which it has lasted.
    fn state(&self, since: &FailingSince, now: Timestamp) -> Html;

    /// Returns whether this is the agent liveness check, or the one that fails in its place.
    fn is_liveness(&self) -> bool;

    /// Returns whether this check holds its node or instance in maintenance.
    fn is_maintenance(&self) -> bool;
}

impl HealthCheckExt for HealthCheck {
    fn condition(&self) -> Condition {
        check_condition(&self.check_id, &self.status)
    }

    fn title(&self) -> &str {
        match (self.is_liveness(), self.condition()) {
            (true, Condition::Passing) => "Agent is reachable",
            (true, _) => "Agent is unreachable",
            (_, Condition::Maintenance) => "In maintenance",
            _ => &self.name,
        }
    }

    fn details(&self) -> &str {
        if self.is_liveness() {
            ""
        } else if self.is_maintenance() {
            maintenance_reason(&self.notes)
        } else {
            self.output.trim()
        }
    }

    fn cause(&self) -> FailureCause {
        match FailureCause::of(self.details()) {
            it if it.cause.is_empty() && self.is_maintenance() => {
                FailureCause { cause: "no reason given".to_owned(), ..it }
            }
            it if it.cause.is_empty() => FailureCause { cause: self.title().to_owned(), ..it },
            it => it,
        }
    }

    fn state(&self, since: &FailingSince, now: Timestamp) -> Html {
        let condition = self.condition();
        let label = if self.is_liveness() && condition.is_failure() { "unreachable" } else { condition.status_text() };
        condition.since(label, since.of(self), now)
    }

    fn is_liveness(&self) -> bool {
        self.check_id == LIVENESS_CHECK || self.check_id == FAILED_HOLDER_CHECK
    }

    fn is_maintenance(&self) -> bool {
        self.condition() == Condition::Maintenance
    }
}

/// Groups equal causes, ignoring what was probed, and returns them with their counts, most frequent first.
pub(crate) fn group_causes<'a>(checks: impl Iterator<Item = &'a HealthCheck>) -> Vec<(FailureCause, usize)> {
    let mut groups: BTreeMap<String, (FailureCause, usize)> = BTreeMap::new();
    for cause in checks.map(HealthCheck::cause) {
        let (known, count) = groups.entry(cause.cause.clone()).or_insert_with(|| (cause.clone(), 0));
        *count += 1;
        if known.target != cause.target {
            known.target.clear();
        }
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    groups
}

/// Counts instances by their condition.
pub(crate) fn count_instances(instances: &[HealthEntry]) -> StatusCounts {
    let count = |expected| instances.iter().filter(|instance| instance.condition() == expected).count();
    StatusCounts {
        passing: count(Condition::Passing),
        warning: count(Condition::Warning),
        critical: count(Condition::Critical),
        maintenance: count(Condition::Maintenance),
    }
}

/// The columns for the zone and the priority in a table of instances. Each is shown only if an instance has one.
pub(crate) struct RankColumns {
    has_zone: bool,
    has_priority: bool,
}

impl RankColumns {
    pub(crate) fn of(instances: &[HealthEntry]) -> Self {
        Self {
            has_zone: instances.iter().any(|it| it.zone().is_some()),
            has_priority: instances.iter().any(|it| it.priority().is_some()),
        }
    }

    pub(crate) fn headings(&self) -> Html {
        html! {
            @if self.has_zone { th { "Zone" } }
            @if self.has_priority { th.number title="Lower is preferred" { "Priority" } }
        }
    }

    /// A narrow screen has no headings, and shows the labels instead.
    pub(crate) fn cells(&self, instance: &HealthEntry) -> Html {
        html! {
            @if self.has_zone { td.one-piece data-label="Zone" { (instance.zone().unwrap_or_default()) } }
            @if self.has_priority { td.number data-label="Priority" { (instance.priority().unwrap_or(DEFAULT_PRIORITY)) } }
        }
    }
}

/// The presentation of an instance.
pub(crate) trait HealthEntryExt {
    fn condition(&self) -> Condition;

    /// Returns the check that best explains why the instance is not passing. Of several, it is the one that failed
    /// first: a node that dies later is not the cause.
    fn worst_check(&self, since: &FailingSince) -> Option<&HealthCheck>;

    /// Returns the instance's address, falling back to the node's.
    fn address_without_port(&self) -> &str;

    /// Returns the address that clients connect to, including the port if there is one.
    fn address(&self) -> String;
}

impl HealthEntryExt for HealthEntry {
    fn condition(&self) -> Condition {
        combined_condition(self.checks.iter().map(HealthCheck::condition))
    }

    fn worst_check(&self, since: &FailingSince) -> Option<&HealthCheck> {
        let condition = Some(self.condition()).filter(|it| *it != Condition::Passing)?;
        let worst = self.checks.iter().filter(|check| check.condition() == condition);
        worst.min_by_key(|check| (since.of(check), !check.is_liveness(), check.output.is_empty()))
    }

    fn address_without_port(&self) -> &str {
        if self.service.address.is_empty() { &self.node.address } else { &self.service.address }
    }

    fn address(&self) -> String {
        host_and_port(self.address_without_port(), self.service.port)
    }
}

/// Formats an address with its port, if it has one.
pub(crate) fn host_and_port(host: &str, port: u16) -> String {
    match (port, host.contains(':')) {
        (0, _) => host.to_owned(),
        (port, true) => format!("[{host}]:{port}"),
        (port, false) => format!("{host}:{port}"),
    }
}

/// Like [`read_failing_checks`], for a page that shows the statuses without them. Returns none if they are unknown.
pub(crate) async fn failing_checks(api: &ApiSession) -> Vec<HealthCheck> {
    read_failing_checks(api).await.unwrap_or_default()
}

/// Returns the warning and critical checks of a datacenter, critical ones first, with the start of their outputs.
pub(crate) async fn read_failing_checks(api: &ApiSession) -> Result<Vec<HealthCheck>, ApiFailure> {
    let path = |status| ApiTarget::new("/v1/health/state").segment(status).parameter("brief", "");
    let state = |status| api.get::<Vec<HealthCheck>>(path(status));
    let (critical, warning) = tokio::join!(state("critical"), state("warning"));
    let mut checks = critical?.value;
    checks.extend(warning?.value);
    // A failed host that keeps its locks has two checks for one failure.
    let mut failed_hosts = HashSet::new();
    checks.retain(|check| !check.is_liveness() || failed_hosts.insert(check.node.clone()));
    Ok(checks)
}

const SINCE_ROUTE: &str = "/v1/tribune/since";

/// The time of each failing check's last status change, keyed by node and check ID.
#[derive(Debug, Default)]
pub(crate) struct FailingSince(HashMap<(String, String), Timestamp>);

impl FailingSince {
    pub(crate) async fn load(api: &ApiSession) -> Self {
        Self::read(api, ApiTarget::new(SINCE_ROUTE)).await
    }

    /// Reads the times of the checks on one node.
    pub(crate) async fn of_node(api: &ApiSession, node: &str) -> Self {
        Self::read(api, ApiTarget::new(SINCE_ROUTE).parameter("node", node)).await
    }

    async fn read(api: &ApiSession, path: ApiTarget) -> Self {
        let all: Vec<StatusSinceBody> = api.get_or_default(path).await;
        let failing = all.into_iter().filter(|it| it.status != "passing");
        Self(failing.filter_map(|it| Some(((it.node, it.check_id), it.since?.parse().ok()?))).collect())
    }

    pub(crate) fn of(&self, check: &HealthCheck) -> Option<Timestamp> {
        self.0.get(&(check.node.clone(), check.check_id.clone())).copied()
    }
}
