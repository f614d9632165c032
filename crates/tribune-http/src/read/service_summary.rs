//! Summarizes the health of a service's instances for overviews.

use std::time::SystemTime;

use tribune_api::summary::ServiceSummary;
use tribune_api::timestamp::format_rfc3339;
use tribune_core::check::is_maintenance_check;
use tribune_core::state::{ServiceView, View};
use tribune_core::{Check, HealthStatus, NodeName, Timestamp, Versioned};
use tribune_history::History;

/// Counts the instances of a service by status.
pub(crate) fn summarize_service(view: View<'_>, service: &ServiceView<'_>, history: &History) -> ServiceSummary {
    let tags = service.tags().map(ToString::to_string).collect();
    let mut summary = ServiceSummary { name: service.name().to_string(), tags, ..ServiceSummary::default() };
    let mut failing = None;
    let mut planned = None;
    for instance in view.instances(service.name().as_str()) {
        let checks = || instance.node_checks().chain(instance.own_checks());
        let (count, since, is_planned) = match instance.status() {
            HealthStatus::Passing => {
                summary.passing += 1;
                continue;
            }
            HealthStatus::Warning => (&mut summary.warning, &mut failing, false),
            HealthStatus::Critical if checks().any(is_maintenance) => (&mut summary.maintenance, &mut planned, true),
            HealthStatus::Critical => (&mut summary.critical, &mut failing, false),
        };
        let causes = checks().filter(|check| is_maintenance(check) == is_planned);
        *count += 1;
        *since = since.take().into_iter().chain(failing_since(causes, &instance.node.value.name, history)).min();
    }

    summary.since = if summary.warning + summary.critical > 0 { failing } else { planned }.map(format_rfc3339);
    summary
}

/// Returns whether a check currently holds its node or instance in maintenance.
pub(crate) fn is_maintenance(check: &Versioned<Check>) -> bool {
    check.value.status == HealthStatus::Critical && is_maintenance_check(check.value.id.as_str())
}

/// Returns the earliest time at which one of the non-passing checks entered its status.
pub(crate) fn failing_since<'a>(
    checks: impl Iterator<Item = &'a Versioned<Check>>,
    node: &NodeName,
    history: &History,
) -> Option<Timestamp> {
    let now = SystemTime::now().into();
    let failing = checks.filter(|check| check.value.status != HealthStatus::Passing);
    failing.filter_map(|check| history.since(node, check, now).exact()).min()
}
