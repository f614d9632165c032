//! The node list: unhealthy nodes with their failing checks, and a compact grid of all nodes.

mod agents;

use std::collections::HashMap;

use axum::response::Response;
use maud::{Html, html};
use tribune_api::health::HealthCheck;
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::summary::NodeSummary;

use self::agents::{EXTERNAL, NodeAgents};
use crate::api::{ApiFailure, ApiSession, ApiTarget, FOLLOW_WAIT};
use crate::components::{Condition, Pages, counted, filter_field, grouped, panel};
use crate::federation::refresh_period;
use crate::health::{FailingSince, HealthCheckExt, cause_line, failing_checks};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;
use crate::permissions::HiddenEntries;

/// Number of grid cells per page.
const PAGE_CELLS: usize = 2000;
/// Maximum number of table rows. With more nodes than this, the page also shows a grid.
const LINES_MAX: usize = 60;
/// Maximum number of cells labeled with node names. Larger grids show names on hover.
const NAMED_MAX: usize = 400;

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let path = ApiTarget::new("/v1/tribune/nodes");
    let response = request.api.follow::<Vec<NodeSummary>>(path, request.known.as_deref(), FOLLOW_WAIT).await?;
    if let Some(unchanged) = request.unchanged(response.index, response.age).await {
        return Ok(unchanged);
    }

    let (problems, agents) = tokio::join!(NodeProblems::load(&request.api), NodeAgents::load(&request.api));
    let hidden = HiddenEntries::find(request, response.is_filtered, &["node", "service"]).await;
    let all = response.value.len();
    let mut nodes = response.value;
    let search_term = request.query.get("filter").unwrap_or_default().trim().to_lowercase();
    nodes.retain(|node| {
        let details = [agents.role(node), node.zone.as_deref(), agents.version(node)].into_iter().flatten();
        details.chain([node.node.as_str(), &node.address]).any(|text| text.to_lowercase().contains(&search_term))
    });

    let mut lines: Vec<&NodeSummary> = nodes.iter().collect();
    lines.sort_by_key(|node| std::cmp::Reverse((condition_of(node), problems.worst(node).map(CauseRank::of))));
    let unhealthy = lines.iter().take_while(|node| condition_of(node) != Condition::Passing).count();
    let failing = lines.iter().take_while(|node| condition_of(node).is_failure()).count();
    let has_cells = nodes.len() > LINES_MAX;
    lines.truncate(if has_cells { unhealthy.min(LINES_MAX) } else { LINES_MAX });
    let pages = Pages::of(request, nodes.len(), PAGE_CELLS);

    let body = html! {
        div.heading {
            h1 { "Nodes" }
            p.muted {
                @if nodes.len() < all { (grouped(nodes.len())) " of " }
                (hidden.count(all, "node", "nodes"))
                @if failing > 0 { ", of which " (counted(failing, "needs attention", "need attention")) }
            }
        }
        @if all > 0 { (hidden.catalog_notice("nodes or their instances")) }
        form.filters { (filter_field(request, "Filter by name, zone, role…", &[])) }
        @if nodes.is_empty() { (nothing(request, all, hidden)) }
        @if !lines.is_empty() { (table(request, &lines, &problems, &agents)) }
        @if unhealthy > LINES_MAX && has_cells { p.muted { (unhealthy - LINES_MAX) " more are highlighted below." } }
        @if has_cells { (cells(request, &nodes[pages.range()])) (pages.links(request)) }
    };
    // An upgraded agent changes nothing in the catalog, so no blocking query reports the progress of an upgrade.
    let period = if agents.versions_differ() { format!("/{}", refresh_period()) } else { String::new() };
    Ok(Content::new(Tab::Nodes, "Nodes", body).following(format!("{}{period}", response.index), response.age))
}

fn condition_of(node: &NodeSummary) -> Condition {
    Condition::of_status(&node.status)
}

fn nothing(request: &PageRequest, all: usize, hidden: HiddenEntries) -> Html {
    html! {
        section.empty {
            @if all > 0 {
                h2 { "No matching nodes" }
                p { a.button href=(request.link(&["nodes"])) { "View all" } }
            } @else if hidden.any() {
                h2 { "The nodes are hidden from your token" }
                p { "A node is visible only with " code { "node:read" } " on it." }
                p { a.button.primary href=(request.login_link()) { "Log in" } }
            } @else {
                h2 { "No nodes" }
                p.muted { "No nodes are visible to your token." }
            }
        }
    }
}

fn table(request: &PageRequest, nodes: &[&NodeSummary], problems: &NodeProblems, agents: &NodeAgents) -> Html {
    let has_zones = nodes.iter().any(|node| node.zone.is_some());
    let or_unknown =
        |text: Option<&str>| html! { @if let Some(text) = text { (text) } @else { span.muted { "unknown" } } };
    html! {
        section.panel { table.list.stacked {
            thead { tr {
                th { "Node" } th { "Address" } th { "Role" } @if has_zones { th { "Zone" } } th { "Version" }
                th.wide.number { "Instances" } th { "Status" }
            } }
            tbody { @for node in nodes {
                tr data-key={ "node " (node.node) } {
                    td.name { (condition_of(node).sign()) a.row-link href=(request.link(&["nodes", &node.node])) { (node.node) } }
                    td.one-piece { code.muted { (node.address) } }
                    td.one-piece data-label="Role" { (or_unknown(agents.role(node))) }
                    @if has_zones { td.one-piece data-label="Zone" { (node.zone.as_deref().unwrap_or_default()) } }
                    td.one-piece data-label="Version" { @if agents.role(node) != Some(EXTERNAL) { (or_unknown(agents.version(node))) } }
                    td.wide.number { (node.instances) }
                    td.fill { (problems.of(request, node)) }
                }
            } }
        } }
    }
}

fn cells(request: &PageRequest, nodes: &[NodeSummary]) -> Html {
    let base = request.link(&["nodes"]);
    let grid = html! {
        div.padded.cells.dense[nodes.len() > NAMED_MAX] {
            @for node in nodes {
                // Only a problem is named, because the stylesheet cannot correct a label on a stale page.
                @let about = if condition_of(node) == Condition::Passing { node.node.clone() } else { format!("{}, {}", node.node, node.status) };
                a.(condition_of(node).class()) href={ (base) "/" (PercentEncoded(&node.node)) } title=(about) aria-label=(about) { (node.node) }
            }
        }
    };
    panel("All nodes", html! {}, grid)
}

/// Failing checks, keyed by node name.
struct NodeProblems {
    checks: HashMap<String, Vec<HealthCheck>>,
    since: FailingSince,
}

/// The rank of a check as the cause of a node's status: liveness before node checks before service checks.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CauseRank {
    is_liveness: bool,
    is_node_check: bool,
}

impl CauseRank {
    fn of(check: &HealthCheck) -> Self {
        Self { is_liveness: check.is_liveness(), is_node_check: check.service_id.is_empty() }
    }
}

impl NodeProblems {
    async fn load(api: &ApiSession) -> Self {
        let (failing, since) = tokio::join!(failing_checks(api), FailingSince::load(api));
        let mut checks: HashMap<String, Vec<HealthCheck>> = HashMap::new();
        for check in failing {
            checks.entry(check.node.clone()).or_default().push(check);
        }
        Self { checks, since }
    }

    fn worst(&self, node: &NodeSummary) -> Option<&HealthCheck> {
        let causes = self.checks.get(&node.node)?.iter().filter(|check| check.condition() == condition_of(node));
        causes.max_by_key(|check| CauseRank::of(check))
    }

    fn of(&self, request: &PageRequest, node: &NodeSummary) -> Html {
        let Some(worst) = self.worst(node) else { return html! {} };
        let subject = if worst.service_id.is_empty() { &worst.name } else { &worst.service_id };
        let others = self.checks.get(&node.node).map_or(0, Vec::len) - 1;
        html! {
            (worst.state(&self.since, request.now))
            // The output of the liveness check adds no information.
            @if !worst.is_liveness() {
                " " span.muted { (subject) @if others > 0 { ", and " (others) " more" } }
                div.one-line { (cause_line(&worst.cause())) }
            }
        }
    }
}
