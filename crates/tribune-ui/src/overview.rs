//! The overview page: current problems, connectivity to other datacenters, and recent changes.

mod causes;
mod datacenters;

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use tribune_api::operator::AutopilotState;
use tribune_api::summary::ServiceSummary;

use crate::Site;
use crate::api::{ApiFailure, ApiTarget, escape};
use crate::components::{Condition, counted, grouped, lasting};
use crate::health::CheckEntry;
use crate::history;
use crate::layout::{self, Content, Tab};
use crate::page_request::{PageRequest, see_other};
use crate::services;

use causes::{Causes, UnhealthyNode};
use datacenters::FederationOverview;

/// Maximum number of unhealthy services shown. The services page lists the rest.
const UNHEALTHY_MAX: usize = 10;
/// Number of one-second polls for changes before the browser must send a new request.
const LOOKS_MAX: usize = 45;

/// The top-level pages of a datacenter.
const SECTIONS: [&str; 6] = ["services", "nodes", "kv", "history", "servers", "access"];

/// Redirects to the agent's own datacenter.
pub(crate) async fn redirect_home(State(site): State<Arc<Site>>) -> Response {
    see_other(&format!("{}{}", site.config.content_path, escape(&site.config.datacenter)))
}

pub(crate) async fn show(visit: PageRequest) -> Response {
    // A hand-typed URL may omit the datacenter.
    let named = &visit.api.datacenter;
    if SECTIONS.contains(&named.as_str()) && !visit.datacenters().await.contains(named) {
        return see_other(&visit.link_in(&visit.site.config.datacenter, &[named]));
    }
    let content = content(&visit).await;
    visit.respond(content).await
}

/// The data used to detect changes. It is small, so that an open page costs almost nothing.
struct Signs {
    federation: FederationOverview,
    changes: Vec<history::ChangeEntry>,
    version: String,
}

impl Signs {
    async fn read(visit: &PageRequest) -> Self {
        let (federation, changes) = tokio::join!(FederationOverview::load(visit), history::recent(visit, &[]));
        let version = format!("{}/{}", last_cursor(&changes), federation.version());
        Self { federation, changes, version }
    }
}

fn last_cursor(changes: &[history::ChangeEntry]) -> &str {
    changes.first().map_or("", |change| change.cursor.as_str())
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let is_known = |signs: &Signs| visit.known.as_deref() == Some(signs.version.as_str());
    let mut signs = Signs::read(visit).await;
    // A network partition does not change the catalog, so poll.
    for _ in 0..LOOKS_MAX {
        if !is_known(&signs) {
            break;
        }
        history::wait_for_change(&visit.api, last_cursor(&signs.changes), &[], "1s").await?;
        signs = Signs::read(visit).await;
    }
    let version = signs.version.clone();
    if is_known(&signs) {
        return Ok(Content::new(Tab::Overview, "Overview", html! {}).following(version, None));
    }
    let services = visit.api.get::<Vec<ServiceSummary>>(ApiTarget::new("/v1/tribune/services")).await?;
    let unreadable = if services.value.is_empty() { layout::unreadable(visit).await } else { None };
    let body = match unreadable {
        Some(body) => body,
        None => page(visit, services.value, signs).await,
    };
    Ok(Content::new(Tab::Overview, "Overview", body).following(version, services.age))
}

async fn page(visit: &PageRequest, mut services: Vec<ServiceSummary>, signs: Signs) -> Markup {
    let Signs { federation, changes, .. } = signs;
    let causes = Causes::load(&visit.api).await;
    let tolerance = failure_tolerance(visit, &causes).await;
    services::sort(&mut services, "");
    let all_unhealthy = services.iter().filter(|it| services::condition_of(it) != Condition::Passing);
    let unhealthy: Vec<_> = all_unhealthy.filter(|it| causes.is_own_trouble(it)).collect();
    let instances: usize = services.iter().map(ServiceSummary::instances).sum();
    html! {
        div.heading {
            (headline(&troubles(visit, &unhealthy, &causes, tolerance, &federation)))
            p.muted {
                a href=(visit.link(&["services"])) { (counted(services.len(), "service", "services")) }
                " with " (counted(instances, "instance", "instances"))
            }
        }
        div.columns.wide-left {
            div {
                @if !unhealthy.is_empty() || !causes.nodes.is_empty() { (unhealthy_list(visit, &unhealthy, &causes, &services)) }
                @if services.is_empty() { (services::nothing(visit, 0)) }
                (federation.section(visit))
            }
            div { (history::section(visit, &changes, &[])) }
        }
    }
}

/// A short description of one problem.
struct Trouble {
    condition: Condition,
    words: Markup,
}

/// Returns all current problems, worst first.
fn troubles(
    visit: &PageRequest,
    unhealthy: &[&ServiceSummary],
    causes: &Causes,
    tolerance: Option<usize>,
    federation: &FederationOverview,
) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    let mut add = |condition, words| troubles.push(Trouble { condition, words });
    let (servers, nodes): (Vec<_>, Vec<_>) = causes.nodes.iter().partition(|node| node.is_gone() && node.is_server());
    if !servers.is_empty() {
        let names: Vec<_> = servers.iter().map(|node| node.node()).collect();
        let (subject, verb) = if names.len() == 1 { ("Server", "is") } else { ("Servers", "are") };
        let condition = if tolerance.is_some_and(|more| more > 0) { Condition::Warning } else { Condition::Critical };
        let rest = match tolerance {
            None => String::new(),
            Some(0) => ": the cluster cannot tolerate another failure".to_owned(),
            Some(more) => format!(": the cluster can tolerate {more} more"),
        };
        add(condition, html! { (subject) " " (names.join(", ")) " " (verb) " down" (rest) });
    }
    let critical: Vec<_> = unhealthy.iter().filter(|it| causes.urgency_of(it) == Condition::Critical).collect();
    match (&critical[..], unhealthy) {
        ([], []) => {}
        ([], [service]) => add(Condition::Warning, html! { (service.name) " needs attention" }),
        ([], _) => add(Condition::Warning, html! { (grouped(unhealthy.len())) " services need attention" }),
        ([service], _) => add(Condition::Critical, html! { (service.name) " has critical instances" }),
        _ => add(Condition::Critical, html! { (grouped(critical.len())) " services have critical instances" }),
    }
    let worst = nodes.iter().map(|node| node.check.urgency()).max().unwrap_or(Condition::Warning);
    match (&nodes[..], nodes.len() + causes.nodes_left_out) {
        ([], _) => {}
        ([node], 1) if node.is_gone() => add(worst, html! { "Node " (node.node()) " is unreachable" }),
        ([node], 1) => add(worst, html! { "Node " (node.node()) " needs attention" }),
        (_, all) => add(worst, html! { (grouped(all)) " nodes need attention" }),
    }
    troubles.extend(federation.troubles(visit));
    troubles.sort_by_key(|trouble| std::cmp::Reverse(trouble.condition));
    troubles
}

fn headline(troubles: &[Trouble]) -> Markup {
    html! {
        @match troubles {
            [] => h1 { (Condition::Passing.sign()) "All services are healthy" },
            [first, others @ ..] => {
                h1 { (first.condition.sign()) span { (first.words) } }
                @for other in others { p.also { (other.condition.sign()) span { (other.words) } } }
            },
        }
    }
}

/// Returns how many more server failures the cluster tolerates, if a server is down and the user can read that.
async fn failure_tolerance(visit: &PageRequest, causes: &Causes) -> Option<usize> {
    if !causes.nodes.iter().any(|node| node.is_gone() && node.is_server()) {
        return None;
    }
    let state = visit.api.get::<AutopilotState>(ApiTarget::new("/v1/operator/autopilot/state")).await.ok()?.value;
    (!state.servers.is_empty()).then_some(state.failure_tolerance)
}

/// Renders the services with failing checks of their own, then the unhealthy nodes and the services they affect.
fn unhealthy_list(
    visit: &PageRequest,
    unhealthy: &[&ServiceSummary],
    causes: &Causes,
    services: &[ServiceSummary],
) -> Markup {
    html! {
        ul.unhealthy {
            @for service in unhealthy.iter().take(UNHEALTHY_MAX) {
                @let condition = causes.urgency_of(service);
                @let check = causes.own.get(&service.name);
                li data-key={ "service " (service.name) } {
                    (condition.sign())
                    div {
                        a.row-link href=(visit.link(&["services", &service.name])) { (service.name) }
                        " " (service.passing) " of " (service.instances()) " passing"
                        @if let Some(since) = service.since.as_deref().and_then(|since| since.parse().ok()) {
                            ", " span.(condition.class()) {
                                (check.map_or(condition.name(), CheckEntry::state_words)) " for " (lasting(since, visit.now))
                            }
                        }
                        @if let Some(check) = check { div.output.one-line { (check.reason()) } }
                    }
                }
            }
            @if unhealthy.len() > UNHEALTHY_MAX {
                li { span {} a href={ (visit.link(&["services"])) "?status=unhealthy" } { "All " (unhealthy.len()) " services" } }
            }
            @for node in &causes.nodes { (unhealthy_node(visit, node, services)) }
            @if causes.nodes_left_out > 0 {
                li { span {} a href=(visit.link(&["nodes"])) { (grouped(causes.nodes_left_out)) " more nodes" } }
            }
        }
    }
}

/// Renders an unhealthy node, the services it affects, and those left without a healthy instance.
fn unhealthy_node(visit: &PageRequest, node: &UnhealthyNode, services: &[ServiceSummary]) -> Markup {
    const NAMED_MAX: usize = 5;
    let is_lost = |it: &&ServiceSummary| it.passing + it.warning == 0 && node.services.contains(&it.name);
    let lost: Vec<_> = services.iter().filter(is_lost).collect();
    let condition = node.check.urgency();
    let affected = node.affected();
    html! {
        li data-key={ "node " (node.node()) } {
            (condition.sign())
            div {
                a.row-link href=(visit.link(&["nodes", node.node()])) { (node.node()) }
                " " span.(condition.class()) {
                    @if node.is_gone() { "unreachable" } @else { (node.check.state_words()) }
                    @if let Some(since) = node.since { " for " (lasting(since, visit.now)) }
                }
                @match affected[..] {
                    [] => "",
                    [service] => { ", affects " (service) },
                    _ => { ", affects " (affected.len()) " services" },
                }
                @if !node.is_gone() { div.output.one-line { (node.check.reason()) } }
                @if !lost.is_empty() {
                    div {
                        "No healthy instances of "
                        @for (at, service) in lost.iter().take(NAMED_MAX).enumerate() {
                            @if at > 0 { ", " }
                            a href=(visit.link(&["services", &service.name])) { (service.name) }
                        }
                        @if lost.len() > NAMED_MAX { " and " (lost.len() - NAMED_MAX) " more" }
                    }
                }
            }
        }
    }
}
