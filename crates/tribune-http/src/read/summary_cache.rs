//! A cache of service summaries that recomputes only those of changed services.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use tribune_api::summary::ServiceSummary;
use tribune_api::timestamp::format_rfc3339;
use tribune_core::state::{ServiceView, View};
use tribune_core::{Authority, Check, FoldedName, HealthStatus, Index, NodeName, Timestamp, Topic, Versioned};
use tribune_history::History;

/// The summaries of all services, each with the index at which it was computed.
#[derive(Default)]
pub(crate) struct SummaryCache(ArcSwap<Vec<(Index, Arc<ServiceSummary>)>>);

impl SummaryCache {
    /// Returns the summaries that are visible in `view`, in service order.
    pub(crate) fn summarize(&self, view: View<'_>, history: &History) -> Arc<Vec<(Index, Arc<ServiceSummary>)>> {
        // A caller with a token may see less than others, so its summaries are not shared.
        let is_shared = matches!(view.authority(), Authority::Unrestricted | Authority::Anonymous);
        let last = if is_shared { self.0.load_full() } else { Arc::default() };
        let mut known = last.iter().peekable();
        let summaries = view.services().map(|service| {
            let name = service.name();
            let index = view.state().index_of(&Topic::Service(name.folded()));
            // Both lists have the same order.
            while known.next_if(|(_, old)| FoldedName::new(&old.name) < name.folded()).is_some() {}
            match known.peek() {
                Some((at, old)) if *at == index && old.name == name.as_str() => (index, old.clone()),
                _ => (index, Arc::new(summarize_service(view, &service, history))),
            }
        });
        let summaries = Arc::new(summaries.collect::<Vec<_>>());
        if is_shared {
            self.0.store(summaries.clone());
        }
        summaries
    }
}

fn summarize_service(view: View<'_>, service: &ServiceView<'_>, history: &History) -> ServiceSummary {
    let tags = service.tags().map(ToString::to_string).collect();
    let mut summary = ServiceSummary { name: service.name().to_string(), tags, ..ServiceSummary::default() };
    let mut since: Option<Timestamp> = None;
    for instance in view.instances(service.name().as_str()) {
        match instance.status() {
            HealthStatus::Passing => {
                summary.passing += 1;
                continue;
            }
            HealthStatus::Warning => summary.warning += 1,
            HealthStatus::Critical => summary.critical += 1,
        }
        let checks = instance.node_checks().chain(instance.own_checks());
        since = since.into_iter().chain(failing_since(checks, &instance.node.value.name, history)).min();
    }
    summary.since = since.map(format_rfc3339);
    summary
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
