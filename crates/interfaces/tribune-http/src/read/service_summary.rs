//! Summarizes the health of a service's instances for overviews.

use std::time::SystemTime;

use tribune_api::summary::{ServiceDigest, ServiceSummary};
use tribune_api::timestamp::{format_rfc3339, format_rfc3339_millis};
use tribune_core::acl::{Access, Resource};
use tribune_core::check::is_maintenance_check;
use tribune_core::state::{CatalogCounts, InstanceView, ServiceView, View};
use tribune_core::{Authority, Check, FoldedName, HealthStatus, NodeName, Timestamp, Versioned};
use tribune_history::{History, StatusSince};

/// Summarizes all services that are not healthy, and the first `healthy_limit` of the others. Unless ACLs hide a large
/// part of the catalog, this visits only the listed services, and only the instances of those that fail or are
/// restricted.
pub(crate) fn summarize_services(view: View<'_>, healthy_limit: usize, history: &History) -> ServiceDigest {
    let summarize = |service: ServiceView<'_>| summarize_service(view, &service, history);
    let Some(restricted) = view.restricted_services() else {
        return ServiceDigest::new(view.services().map(summarize), healthy_limit);
    };

    let CatalogCounts { services: mut service_count, instances: mut instance_count, .. } =
        view.state().catalog_counts();
    let everything = view.state().view(&Authority::Unrestricted);
    for name in restricted.iter().map(FoldedName::as_str) {
        service_count -= usize::from(view.service(name).is_none());
        instance_count -= everything.instances(name).count() - view.instances(name).count();
    }

    // No node may be visited, but `tribune acl status` must learn that the caller relies on reading them.
    view.authority().allows(Resource::Node, "", Access::Read);
    let mut to_count = view.state().failing_services();
    to_count.extend(restricted);
    let mut services = Vec::new();
    let mut healthy = 0;
    for service in view.services() {
        if healthy == healthy_limit {
            break;
        }
        let summary = if to_count.remove(&service.name().folded()) {
            summarize(service)
        } else {
            ServiceSummary { passing: service.instance_count(), ..without_instances(&service) }
        };
        healthy += usize::from(summary.is_healthy());
        services.push(summary);
    }
    let remaining = to_count.iter().filter_map(|name| view.service(name.as_str())).map(summarize);
    services.extend(remaining.filter(|summary| !summary.is_healthy()));
    ServiceDigest { services, service_count, instance_count }
}

fn without_instances(service: &ServiceView<'_>) -> ServiceSummary {
    let tags = service.tags().map(ToString::to_string).collect();
    ServiceSummary { name: service.name().to_string(), tags, ..ServiceSummary::default() }
}

/// Counts the instances of a service by status.
pub(crate) fn summarize_service(view: View<'_>, service: &ServiceView<'_>, history: &History) -> ServiceSummary {
    let mut summary = without_instances(service);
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
    if summary.is_down() {
        add_outage(&mut summary, view, history);
    }
    summary
}

/// Summarizes one service. One without instances has a summary for as long as the start of its outage is known.
pub(crate) fn summarize_named_service(view: View<'_>, name: &str, history: &History) -> Option<ServiceSummary> {
    if let Some(service) = view.service(name) {
        return Some(summarize_service(view, &service, history));
    }

    // Rules match the exact spelling, so a service that exists may be hidden from a caller that can read `name`.
    let exists = view.state().view(&Authority::Unrestricted).service(name).is_some();
    let caller = view.authority();
    if exists || !caller.allows(Resource::Service, name, Access::Read) || !caller.may_read_some(Resource::Node) {
        return None;
    }
    let mut summary = ServiceSummary { name: name.to_owned(), ..ServiceSummary::default() };
    add_outage(&mut summary, view, history);
    summary.down_since.is_some().then_some(summary)
}

/// Adds the start of the outage to the summary of a service without a usable instance.
fn add_outage(summary: &mut ServiceSummary, view: View<'_>, history: &History) {
    let now = SystemTime::now().into();
    if let Some(start) = history.outage_start(view.state(), &FoldedName::new(&summary.name), now) {
        summary.down_since = Some(format_rfc3339_millis(start.time));
        summary.down_index = Some(start.index.0);
        return;
    }

    // This server has restarted since, or the caller cannot see the usable instances. The last failure has to do.
    let failures = view.instances(&summary.name).filter_map(|instance| critical_since(&instance, history, now));
    let last = failures.max_by_key(|since| since.time());
    summary.down_since = last.and_then(StatusSince::exact).map(format_rfc3339_millis);
}

/// Returns when the first of an instance's critical checks became critical.
fn critical_since(instance: &InstanceView<'_>, history: &History, now: Timestamp) -> Option<StatusSince> {
    let checks = instance.node_checks().chain(instance.own_checks());
    let critical = checks.filter(|check| check.value.status == HealthStatus::Critical);
    critical.map(|check| history.since(&instance.node.value.name, check, now)).min_by_key(|since| since.time())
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
