//! The headline of the overview: each current problem in a few words, worst first. Maintenance is not a problem.

use maud::{Markup, html};
use tribune_api::operator::AutopilotState;
use tribune_api::summary::ServiceSummary;

use super::OverviewData;
use super::causes::{Causes, UnhealthyNode};
use crate::api::ApiTarget;
use crate::components::{Condition, StatusCounts, counted, grouped};
use crate::federation::datacenters::link_state;
use crate::health::HealthCheckExt;
use crate::page_request::PageRequest;

/// A problem's severity and its description.
type HeadlineProblem = (Condition, Markup);

/// Renders the headline. `unhealthy` are the services that are not explained by their nodes.
pub(super) async fn render(
    request: &PageRequest,
    overview: &OverviewData<'_>,
    unhealthy: &[&ServiceSummary],
) -> Markup {
    let mut problems = Vec::from_iter(failed_servers(request, &overview.causes).await);
    problems.extend([Condition::Critical, Condition::Warning].into_iter().filter_map(|it| services_in(it, unhealthy)));
    problems.extend(failed_nodes(&overview.causes));
    problems.extend(of_federation(request, overview));
    problems.sort_by_key(|(condition, _)| std::cmp::Reverse(*condition));
    let is_unknown = overview.services.iter().any(|service| service.instances() == 0);

    html! {
        @match &problems[..] {
            [] if is_unknown => h1 { "The health of the services is unknown" },
            [] if !overview.causes.planned.is_empty() => h1 { (Condition::Passing.sign()) "No service is failing" },
            [] => h1 { (Condition::Passing.sign()) "All services are healthy" },
            [(condition, label), others @ ..] => {
                h1 { (condition.sign()) span { (label) } }
                @if !others.is_empty() { ul.also { @for (condition, label) in others { li { (condition.sign()) span { (label) } } } } }
            },
        }
    }
}

fn is_failed_server(node: &UnhealthyNode) -> bool {
    node.is_gone() && node.is_server
}

async fn failed_servers(request: &PageRequest, causes: &Causes) -> Option<HeadlineProblem> {
    let names: Vec<_> = causes.nodes.iter().filter(|node| is_failed_server(node)).map(UnhealthyNode::node).collect();
    let (subject, verb) = match names.len() {
        0 => return None,
        1 => ("Server", "is"),
        _ => ("Servers", "are"),
    };
    let state: AutopilotState = request.api.get_or_default(ApiTarget::new("/v1/operator/autopilot/state")).await;
    let (condition, rest) = match (!state.servers.is_empty()).then_some(state.failure_tolerance) {
        None => (Condition::Critical, String::new()),
        Some(0) => (Condition::Critical, ": the cluster cannot tolerate another failure".to_owned()),
        Some(more) => (Condition::Warning, format!(": the cluster can tolerate {more} more")),
    };
    Some((condition, html! { (subject) " " (names.join(", ")) " " (verb) " down" (rest) }))
}

fn services_in(condition: Condition, services: &[&ServiceSummary]) -> Option<HeadlineProblem> {
    let matching: Vec<_> = services.iter().filter(|it| StatusCounts::of(it).condition() == condition).collect();
    let label = StatusCounts::of(matching.first()?).status_text();
    Some((
        condition,
        html! {
            @if let [service] = matching[..] { (service.name) " is " } @else { (grouped(matching.len())) " services are " }
            (label)
        },
    ))
}

fn failed_nodes(causes: &Causes) -> Option<HeadlineProblem> {
    let nodes: Vec<_> = causes.nodes.iter().filter(|node| !is_failed_server(node)).collect();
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
    let federation = &overview.signals.federation;
    let mut problems = Vec::new();
    if !overview.signals.has_leader {
        problems.push((Condition::Critical, html! { (request.site.config.datacenter) " has no leader" }));
    }

    let cut_off: Vec<_> = federation.members().filter(|it| it.is_cut_off()).collect();
    let drained: Vec<_> = federation.members().filter(|it| it.drained).map(|it| it.name.as_str()).collect();
    if !drained.is_empty() {
        problems.push((Condition::Maintenance, html! { (drained.join(", ")) " drained for maintenance" }));
    }
    let links = match cut_off[..] {
        // Each drain comes with one warning.
        [] if federation.body.problems.len() <= drained.len() => None,
        [] => Some(html! { "The federation needs attention" }),
        [one] => Some(html! { (one.name) " " (link_state(one, request.now)) }),
        _ => Some(html! { (cut_off.len()) " datacenters cannot be reached" }),
    };
    problems.extend(links.map(|label| (Condition::Warning, label)));

    let others = overview.datacenters.iter().filter(|it| it.link.name != request.api.datacenter && it.is_current());
    let outages: usize = others.map(|it| it.count(Condition::Critical)).sum();
    if outages > 0 {
        let label = counted(outages, "outage", "outages");
        problems.push((
            Condition::Warning,
            html! { a href=(request.link(&["federation"])) { (label) " in other datacenters" } },
        ));
    }
    problems
}
