//! The headline of the overview: the verdict of the diagnosis and the health of the services, in a few words each
//! and worst first. Maintenance is planned, so it is not a failure.

use maud::{Html, html};
use tribune_api::summary::ServiceSummary;

use super::OverviewData;
use super::failover::ServiceFailovers;
use crate::components::{Condition, StatusCounts, counted, grouped};
use crate::freshness::DataFreshness;
use crate::health::HealthCheckExt;
use crate::page_request::PageRequest;

/// A problem's severity and its description.
type HeadlineProblem = (Condition, Html);

/// Renders the headline. `unhealthy` are the services that are not explained by their nodes.
pub(super) fn render(request: &PageRequest, overview: &OverviewData<'_>, unhealthy: &[&ServiceSummary]) -> Html {
    let mut problems: Vec<HeadlineProblem> = Vec::new();
    if overview.freshness.is_current() {
        if let faults @ 1.. = overview.problems.iter().filter(|problem| problem.is_critical()).count() {
            let faults = counted(faults, "problem", "problems");
            problems.push((Condition::Critical, html! { (request.api.datacenter) " has " (faults) }));
        }
        problems.extend(services_in(Condition::Critical, unhealthy, &overview.failovers));
        problems.extend(services_in(Condition::Warning, unhealthy, &overview.failovers));
        problems.extend(failed_nodes(overview));
    } else {
        // The notice above the headline gives the reason.
        problems.push((Condition::Critical, html! { "The health of " (request.api.datacenter) " is unknown" }));
    }
    problems.extend(of_federation(request, overview));
    problems.sort_by_key(|(condition, _)| std::cmp::Reverse(*condition));
    let services = &overview.digest.services;
    let is_unknown = services.is_empty() || services.iter().any(|service| service.instances() == 0);
    let remarks = remarks(overview);
    // The token may not be allowed to read all services.
    let healthy =
        if overview.causes.planned.is_empty() { "All visible services are healthy" } else { "No service is failing" };

    html! {
        @match problems.first() {
            None if is_unknown => h1 { "The health of the services is unknown" },
            None => h1 { (Condition::Passing.sign()) span.present { (healthy) } },
            Some((condition, label)) => h1 { (condition.sign()) span { (label) } },
        }
        @if problems.len() > 1 || !remarks.is_empty() {
            ul.also {
                @for (condition, label) in problems.iter().skip(1) { li { (condition.sign()) span { (label) } } }
                @for remark in &remarks { li { (remark) } }
            }
        }
    }
}

/// Returns what qualifies the headline without being a failure: whatever the user may not read.
fn remarks(overview: &OverviewData<'_>) -> Vec<Html> {
    let mut remarks = Vec::new();
    if !overview.denied.is_empty() {
        let subjects: Vec<_> = overview.denied.iter().map(|problem| problem.subject.as_str()).collect();
        remarks.push(html! { (Condition::optional_sign(None)) "No access to " (subjects.join(" or ")) });
    }

    let hidden = overview.datacenters.iter().filter(|it| !it.is_current() && !it.is_loading() && it.outage().is_none());
    let hidden: Vec<_> = hidden.map(|it| it.link.name.as_str()).collect();
    if !hidden.is_empty() {
        remarks.push(html! { (Condition::optional_sign(None)) "No access to the health of " (hidden.join(", ")) });
    }
    remarks
}

fn services_in(
    condition: Condition,
    services: &[&ServiceSummary],
    failovers: &ServiceFailovers,
) -> Option<HeadlineProblem> {
    let matching: Vec<_> = services.iter().filter(|it| StatusCounts::of(it).condition() == condition).collect();
    let label = StatusCounts::of(matching.first()?).status_text();
    let [service] = matching[..] else {
        return Some((condition, html! { (grouped(matching.len())) " services are " (label) }));
    };
    // A failover that helps only some clients, or that may not work, is left to the row with its condition.
    let failover = failovers.of(&service.name).filter(|it| !it.is_cached && !it.is_by_query);
    Some((
        condition,
        html! {
            (service.name) " is " (label)
            @if let Some(failover) = failover { ", and served from " (failover.datacenter) }
        },
    ))
}

/// A failed server is left out, because it counts among the problems of the datacenter.
fn failed_nodes(overview: &OverviewData<'_>) -> Option<HeadlineProblem> {
    let causes = &overview.causes;
    let nodes: Vec<_> = causes.nodes.iter().filter(|node| !overview.is_failed_server(node)).collect();
    let worst = nodes.iter().map(|node| node.check.condition()).max()?;
    Some((
        worst,
        match (&nodes[..], nodes.len() + causes.nodes_left_out) {
            ([node], 1) if node.is_gone() => html! { "Node " (node.node()) " is unreachable" },
            ([node], 1) => html! { "Node " (node.node()) " needs attention" },
            (_, all) => html! { (grouped(all)) " nodes need attention" },
        },
    ))
}

fn of_federation(request: &PageRequest, overview: &OverviewData<'_>) -> Vec<HeadlineProblem> {
    let mut problems = Vec::new();
    if request.api.is_remote && overview.federation.own_freshness == DataFreshness::NoLeader {
        problems.push((Condition::Critical, html! { (request.site.config.datacenter) " has no leader" }));
    }

    // Services are expected to stop in a drained datacenter.
    let others = overview.datacenters.iter().filter(|it| it.link.name != request.api.datacenter && !it.link.drained);
    let unknown = others.clone().filter(|it| it.outage().is_some() && !it.link.is_cut_off() && !it.link.is_local());
    let unknown: Vec<_> = unknown.map(|it| it.link.name.as_str()).collect();
    if !unknown.is_empty() {
        problems.push((Condition::Warning, html! { "No current data from " (unknown.join(", ")) }));
    }

    let outages: usize = others.filter(|it| it.is_current()).map(|it| it.count(Condition::Critical)).sum();
    if outages > 0 {
        let label = counted(outages, "outage", "outages");
        problems.push((
            Condition::Warning,
            html! { a href=(request.link(&["federation"])) { (label) " in other datacenters" } },
        ));
    }
    problems
}
