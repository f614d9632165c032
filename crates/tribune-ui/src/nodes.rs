//! The node list: unhealthy nodes with their failing checks, and a compact grid of all nodes.

use std::collections::HashMap;

use axum::response::Response;
use maud::{Markup, html};
use tribune_api::summary::NodeSummary;

use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::components::{Condition, Pages, counted};
use crate::health::LIVENESS_CHECK;
use crate::health::{CheckEntry, FailingSince};
use crate::layout::{Content, Tab};
use crate::node::trouble;
use crate::page_request::PageRequest;

/// Number of grid cells per page.
const PAGE_CELLS: usize = 2000;
/// Maximum number of table rows. With more nodes than this, the page also shows a grid.
const LINES_MAX: usize = 60;
/// Maximum number of cells labeled with node names. Larger grids show names on hover.
const NAMED_MAX: usize = 400;

pub(crate) async fn show(visit: PageRequest) -> Response {
    let content = content(&visit).await;
    visit.respond(content).await
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let path = ApiTarget::new("/v1/tribune/nodes");
    let answer = visit.api.follow::<Vec<NodeSummary>>(path, visit.known.as_deref()).await?;
    let troubles = NodeTroubles::load(&visit.api).await;
    let all = answer.value.len();
    let mut nodes = answer.value;
    let wanted = visit.query.get("filter").unwrap_or_default().to_lowercase();
    nodes.retain(|node| node.node.to_lowercase().contains(&wanted) || node.address.contains(&wanted));
    let mut lines: Vec<&NodeSummary> = nodes.iter().collect();
    lines.sort_by_key(|node| std::cmp::Reverse((condition_of(node), troubles.worst(&node.node).map(weight))));
    let unhealthy = lines.iter().take_while(|node| condition_of(node) != Condition::Passing).count();
    let has_cells = nodes.len() > LINES_MAX;
    lines.truncate(if has_cells { unhealthy.min(LINES_MAX) } else { LINES_MAX });
    let pages = Pages::of(visit, nodes.len(), PAGE_CELLS);
    let body = html! {
        div.heading {
            h1 { "Nodes" }
            p.muted {
                (counted(all, "node", "nodes"))
                @if unhealthy > 0 { ", of which " (counted(unhealthy, "needs attention", "need attention")) }
            }
        }
        form.filters {
            input type="search" name="filter" value=[visit.query.get("filter")] placeholder="Name or address"
                aria-label="Filter by name or address" spellcheck="false" data-live;
        }
        @if nodes.is_empty() { (nothing(visit, all)) }
        @if !lines.is_empty() { (table(visit, &lines, &troubles)) }
        @if unhealthy > LINES_MAX && has_cells { p.muted { (unhealthy - LINES_MAX) " more are highlighted below." } }
        @if has_cells { (cells(visit, &nodes[pages.range()])) (pages.links(visit)) }
    };
    Ok(Content::new(Tab::Nodes, "Nodes", body).following(answer.index, answer.age))
}

fn condition_of(node: &NodeSummary) -> Condition {
    Condition::of_status(&node.status)
}

fn nothing(visit: &PageRequest, all: usize) -> Markup {
    html! {
        section.empty {
            @if all == 0 { h2 { "No nodes" } p.muted { "No nodes are visible to your token." } }
            @else { h2 { "No matching nodes" } p { a href=(visit.link(&["nodes"])) { "Show all nodes" } } }
        }
    }
}

pub(crate) fn table(visit: &PageRequest, nodes: &[&NodeSummary], troubles: &NodeTroubles) -> Markup {
    html! {
        table.list.stacked {
            thead { tr {
                th.sign-column { span.hidden { "Status" } }
                th { "Node" }
                th { "Address" }
                th.wide { "Instances" }
                th.fill { "Problem" }
            } }
            tbody { @for node in nodes { (line(visit, node, &troubles.of(visit, &node.node))) } }
        }
    }
}

fn line(visit: &PageRequest, node: &NodeSummary, wrong: &Markup) -> Markup {
    html! {
        tr data-key={ "node " (node.node) } {
            td.sign-column { (condition_of(node).sign()) }
            td { a.row-link href=(visit.link(&["nodes", &node.node])) { (node.node) } }
            td.one-piece { code { (node.address) } }
            td.wide { (node.instances) }
            td.fill { (wrong) }
        }
    }
}

fn cells(visit: &PageRequest, nodes: &[NodeSummary]) -> Markup {
    let base = visit.link(&["nodes"]);
    html! {
        section {
            h2 { "All nodes" }
            div.cells.dense[nodes.len() > NAMED_MAX] {
                @for node in nodes {
                    @let about = format!("{}, {}", node.node, node.status);
                    a.(condition_of(node).class()) href={ (base) "/" (crate::api::escape(&node.node)) } title=(about)
                        aria-label=(about) { (node.node) }
                }
            }
        }
    }
}

/// Failing checks, keyed by node name.
pub(crate) struct NodeTroubles {
    checks: HashMap<String, Vec<CheckEntry>>,
    since: FailingSince,
}

/// Ranks a check as the cause of a node's failure: by status, then liveness before node checks before service checks.
fn weight(check: &CheckEntry) -> (Condition, bool, bool) {
    (check.condition(), check.check_id == LIVENESS_CHECK, check.service_id.is_empty())
}

impl NodeTroubles {
    pub(crate) async fn load(api: &ApiSession) -> Self {
        let of_status =
            |status| api.get_or_default::<Vec<CheckEntry>>(ApiTarget::new("/v1/health/state").segment(status));
        let (critical, warning, since) =
            tokio::join!(of_status("critical"), of_status("warning"), FailingSince::load(api));
        let mut checks: HashMap<String, Vec<CheckEntry>> = HashMap::new();
        for check in critical.into_iter().chain(warning) {
            checks.entry(check.node.clone()).or_default().push(check);
        }
        Self { checks, since }
    }

    fn worst(&self, node: &str) -> Option<&CheckEntry> {
        self.checks.get(node)?.iter().max_by_key(|check| weight(check))
    }

    fn of(&self, visit: &PageRequest, node: &str) -> Markup {
        let Some(worst) = self.worst(node) else { return html! {} };
        let subject = if worst.service_id.is_empty() { &worst.name } else { &worst.service_id };
        let others = self.checks.get(node).map_or(0, Vec::len) - 1;
        html! {
            (trouble(visit, worst, &self.since, subject))
            @if others > 0 && worst.check_id != LIVENESS_CHECK { span.muted { ", and " (others) " more" } }
        }
    }
}
