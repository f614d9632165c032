//! The headline of the overview: each current problem in a few words, worst first. Maintenance and drains are
//! planned, so they are not problems.

use maud::{Markup, html};
use tribune_api::operator::AutopilotState;
use tribune_api::summary::ServiceSummary;

use super::OverviewData;
use super::causes::{Causes, UnhealthyNode};
use crate::api::ApiTarget;
use crate::components::{Condition, StatusCounts, counted, grouped};
use crate::federation::datacenters::link_state;
use crate::freshness::DataFreshness;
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
    let mut problems: Vec<HeadlineProblem> = Vec::new();
    if overview.freshness.is_current() {
        let servers = failed_servers(request, &overview.causes).await;
        problems.extend(servers);
        problems.extend(services_in(Condition::Critical, unhealthy));
        problems.extend(services_in(Condition::Warning, unhealthy));
        problems.extend(failed_nodes(&overview.causes));
    } else {
        // The notice above the headline gives the reason.
        problems.push((Condition::Critical, html! { "The health of " (request.api.datacenter) " is unknown" }));
    }
    problems.extend(of_federation(request, overview));
    problems.sort_by_key(|(condition, _)| std::cmp::Reverse(*condition));
    let is_unknown = overview.services.is_empty() || overview.services.iter().any(|service| service.instances() == 0);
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

/// Returns what qualifies the headline without being a failure: drains, and datacenters that the user may not read.
fn remarks(overview: &OverviewData<'_>) -> Vec<Markup> {
    let mut remarks = Vec::new();
    let members = overview.signals.federation.members();
    let drained: Vec<_> = members.filter(|it| it.drained).map(|it| it.name.as_str()).collect();
    if !drained.is_empty() {
        remarks.push(html! { (Condition::Maintenance.sign()) (drained.join(", ")) " drained for maintenance" });
    }

    let hidden = overview.datacenters.iter().filter(|it| !it.is_current() && !it.is_loading() && it.outage().is_none());
    let hidden: Vec<_> = hidden.map(|it| it.link.name.as_str()).collect();
    if !hidden.is_empty() {
        remarks.push(html! { (Condition::optional_sign(None)) "No access to the health of " (hidden.join(", ")) });
    }
    remarks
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
    if request.api.is_remote && federation.own_freshness == DataFreshness::NoLeader {
        problems.push((Condition::Critical, html! { (request.site.config.datacenter) " has no leader" }));
    }

    let cut_off: Vec<_> = federation.members().filter(|it| it.is_cut_off()).collect();
    let links = match cut_off[..] {
        [] if federation.unplanned_problems().is_empty() => None,
        [] => Some(html! { "The federation needs attention" }),
        [one] => Some(html! { (one.name) " " (link_state(one, request.now)) }),
        _ => Some(html! { (cut_off.len()) " datacenters cannot be reached" }),
    };
    problems.extend(links.map(|label| (Condition::Warning, label)));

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
