//! A cache of service summaries that recomputes only those of changed services.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use tribune_api::summary::ServiceSummary;
use tribune_api::timestamp::format_rfc3339;
use tribune_core::check::is_maintenance_check;
use tribune_core::state::{ServiceView, View};
use tribune_core::{Authority, Check, FoldedName, HealthStatus, NodeName, Timestamp, Topic, Versioned};
use tribune_history::History;

/// The summaries of all services, each with the version at which it was computed.
#[derive(Default)]
pub(crate) struct SummaryCache(ArcSwap<Vec<(u64, Arc<ServiceSummary>)>>);

impl SummaryCache {
    /// Returns the summaries that are visible in `view`, in service order.
    pub(crate) fn summarize(&self, view: View<'_>, history: &History) -> Arc<Vec<(u64, Arc<ServiceSummary>)>> {
        // A caller with a token may see less than others, so its summaries are not shared.
        let is_shared = matches!(view.authority(), Authority::Unrestricted | Authority::Anonymous);
        let last = if is_shared { self.0.load_full() } else { Arc::default() };
        let mut known = last.iter().peekable();
        let summaries = view.services().map(|service| {
            let name = service.name();
            let version = view.state().cache_version(view.state().index_of(&Topic::Service(name.folded())));
            // Both lists have the same order.
            while known.next_if(|(_, old)| FoldedName::new(&old.name) < name.folded()).is_some() {}
            match known.peek() {
                Some((at, old)) if *at == version && old.name == name.as_str() => (version, old.clone()),
                _ => (version, Arc::new(summarize_service(view, &service, history))),
            }
        });
        let summaries = Arc::new(summaries.collect::<Vec<_>>());
        if is_shared {
            self.0.store(summaries.clone());
        }
        summaries
    }
}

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
