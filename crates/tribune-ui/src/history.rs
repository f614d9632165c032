//! The change history, newest first, optionally filtered by service, node or key.

use axum::response::Response;
use futures::future::join_all;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::Deserialize;

use crate::api::{ApiFailure, ApiSession, ApiTarget, FOLLOW_WAIT};
use crate::components::{Condition, shortened};
use crate::health::{LIVENESS_CHECK, is_maintenance_check};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// Number of rows per page.
const PAGE_LINES: usize = 100;
/// Number of rows in the history section of other pages.
const RECENT_LINES: usize = 12;
/// Maximum number of nodes whose history is merged into that of a service.
const NODES_MAX: usize = 8;
/// Number of changes per node that are scanned for node-level changes.
const NODE_LINES: usize = 50;

/// One page of the history.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct PastChanges {
    /// Cursor from which to continue.
    pub(crate) cursor: String,
    /// Cursor for older changes, if there may be any.
    older: Option<String>,
    pub(crate) changes: Vec<ChangeEntry>,
}

/// One change. Fields that do not apply are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ChangeEntry {
    pub(crate) cursor: String,
    pub(crate) time: Option<Timestamp>,
    kind: String,
    pub(crate) what: String,
    node: String,
    service: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
    check_name: String,
    address: String,
    port: u16,
    from: String,
    to: String,
    output: String,
    pub(crate) key: String,
    /// Base64-encoded.
    pub(crate) value: Option<String>,
    session_name: String,
    session: String,
    reason: String,
    datacenter: String,
}

pub(crate) async fn show(visit: PageRequest) -> Response {
    let content = content(&visit).await;
    visit.respond(content).await
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    const FILTERS: [&str; 6] = ["service", "node", "key", "prefix", "kind", "since"];
    let chosen: Vec<_> = FILTERS.iter().filter_map(|name| Some((*name, visit.query.get_non_empty(name)?))).collect();
    let older = visit.query.get_non_empty("before");
    if let Some(known) = &visit.known
        && older.is_none()
    {
        wait_for_change(&visit.api, known, &chosen, FOLLOW_WAIT).await?;
    }
    let path = with_filters(newest(PAGE_LINES), &chosen);
    let path = older.map_or_else(|| path.clone(), |cursor| path.clone().parameter("before", cursor));
    let answer = visit.api.get::<PastChanges>(path).await?;
    let page = answer.value;
    let body = html! {
        div.heading { h1 { "History" } }
        (filters(visit))
        @if page.changes.is_empty() {
            section.empty { h2 { "No changes" } p.muted { "The retained history has no matching changes." } }
        } @else {
            (change_list(visit, &page.changes))
        }
        nav.pages aria-label="Pages" {
            @if older.is_some() { a href=(visit.link_with("before", "")) { "Newest" } }
            @if let Some(older) = &page.older { a rel="next" href=(visit.link_with("before", older)) { "Older" } }
        }
    };
    let content = Content::new(Tab::History, "History", body);
    Ok(if older.is_some() { content } else { content.following(page.cursor, answer.age) })
}

/// Blocks until there is a change after the cursor `known`, or until `wait` elapses.
pub(crate) async fn wait_for_change(
    api: &ApiSession,
    known: &str,
    chosen: &[(&str, &str)],
    wait: &str,
) -> Result<(), ApiFailure> {
    let path = ApiTarget::new("/v1/tribune/history").parameter("after", known).parameter("limit", "1");
    // Stale, so that pages stay live while there is no leader.
    let path = with_filters(path, chosen).parameter("wait", wait).parameter("stale", "");
    let waited = api.turn.pause(api.get::<PastChanges>(path)).await;
    // An expired cursor should not prevent rendering the current state.
    waited.map(drop).or_else(|failure| if failure.status == http::StatusCode::GONE { Ok(()) } else { Err(failure) })
}

fn newest(limit: usize) -> ApiTarget {
    ApiTarget::new("/v1/tribune/history").parameter("reverse", "").parameter("limit", &limit.to_string())
}

fn with_filters(path: ApiTarget, chosen: &[(&str, &str)]) -> ApiTarget {
    chosen.iter().fold(path, |path, (name, value)| path.parameter(name, value))
}

/// Returns the most recent matching changes, or an empty list if the request fails.
pub(crate) async fn recent(visit: &PageRequest, chosen: &[(&str, &str)]) -> Vec<ChangeEntry> {
    let page: PastChanges = visit.api.get_or_default(with_filters(newest(RECENT_LINES), chosen)).await;
    page.changes
}

/// Returns the most recent changes to a service and to its current and former nodes, because node failures affect it.
pub(crate) async fn recent_of_service(visit: &PageRequest, name: &str, nodes: &[&str]) -> Vec<ChangeEntry> {
    let mut changes = recent(visit, &[("service", name)]).await;
    let mut known: Vec<&str> = Vec::new();
    for node in nodes.iter().copied().chain(changes.iter().map(|change| change.node.as_str())) {
        if !node.is_empty() && !known.contains(&node) && known.len() < NODES_MAX {
            known.push(node);
        }
    }
    let of_nodes = join_all(known.into_iter().map(|node| {
        let path = with_filters(newest(NODE_LINES), &[("node", node), ("kind", "check,node")]);
        visit.api.get_or_default::<PastChanges>(path)
    }));
    let of_nodes = of_nodes.await.into_iter().flat_map(|page| page.changes);
    changes.extend(of_nodes.filter(ChangeEntry::concerns_whole_node));
    changes.sort_by_key(|change| std::cmp::Reverse(change.time));
    changes.truncate(RECENT_LINES);
    changes
}

/// Renders the history section of a page, with a link to the full history.
pub(crate) fn section(visit: &PageRequest, changes: &[ChangeEntry], chosen: &[(&str, &str)]) -> Markup {
    let parameters: Vec<_> =
        chosen.iter().map(|(name, value)| format!("{name}={}", crate::api::escape(value))).collect();
    html! {
        section {
            h2 { "History" }
            @if changes.is_empty() {
                p.muted { "No changes in the retained history." }
            } @else {
                (change_list(visit, changes))
                p { a href={ (visit.link(&["history"])) "?" (parameters.join("&")) } { "View all" } }
            }
        }
    }
}

fn filters(visit: &PageRequest) -> Markup {
    const KINDS: [(&str, &str); 8] = [
        ("", "Everything"),
        ("check", "Checks"),
        ("instance", "Instances"),
        ("node", "Nodes"),
        ("key", "Keys"),
        ("session", "Sessions"),
        ("leader", "Leaders"),
        ("datacenter", "Datacenters"),
    ];
    let chosen = visit.query.get("kind").unwrap_or_default();
    html! {
        form.filters {
            // Key pages link here with `key`. Otherwise, filtering by prefix is more useful.
            @let keys: &[&str] = if visit.query.get_non_empty("key").is_some() { &["key"] } else { &["prefix"] };
            @for name in ["service", "node"].iter().chain(keys).copied() {
                input type="search" name=(name) value=[visit.query.get(name)] spellcheck="false"
                    placeholder={ @if name == "prefix" { "Key prefix" } @else { "Filter by " (name) } }
                    aria-label={ @if name == "prefix" { "Key prefix" } @else { "Filter by " (name) } };
            }
            @if !chosen.is_empty() { input type="hidden" name="kind" value=(chosen); }
            button.hidden { "Filter" }
            div.choice role="group" aria-label="Kind" {
                @for (kind, name) in KINDS {
                    a href=(visit.link_with("kind", kind)) aria-current=[(kind == chosen).then_some("true")] { (name) }
                }
            }
        }
    }
}

/// Renders changes with their times, grouped by day.
pub(crate) fn change_list(visit: &PageRequest, changes: &[ChangeEntry]) -> Markup {
    let day_of = |time: Timestamp| time.strftime("%A, %-d %B").to_string();
    let today = day_of(visit.now);
    let mut last = String::new();
    html! {
        ol.changes {
            @for change in changes {
                @if let Some(day) = change.time.map(day_of).filter(|day| *day != last) {
                    li.day {
                        @if day == today { "Today" } @else { (day) }
                        @if last.is_empty() { ", UTC" }
                    }
                    ({ last = day; "" })
                }
                li data-key={ "change " (change.cursor) } {
                    @if let Some(time) = change.time {
                        span.clock title=(time.strftime("%Y-%m-%d %H:%M:%S%.3f UTC")) { (time.strftime("%H:%M:%S")) }
                    }
                    (change.condition().sign())
                    span.what { (change.sentence(visit)) }
                }
            }
        }
    }
}

impl ChangeEntry {
    /// Returns whether the change affects every instance on a node: the node was removed or a node-level check changed.
    fn concerns_whole_node(&self) -> bool {
        match self.kind.as_str() {
            "node" => self.what == "removed",
            "check" if !self.service.is_empty() => false,
            "check" => match self.what.as_str() {
                "added" => self.to != "passing",
                "removed" => self.is_maintenance(),
                _ => true,
            },
            _ => false,
        }
    }

    fn is_maintenance(&self) -> bool {
        is_maintenance_check(&self.check_id)
    }

    /// Color only indicates whether the change is an improvement or a degradation.
    fn condition(&self) -> Sign {
        match (self.kind.as_str(), self.what.as_str()) {
            ("check", "removed") if self.is_maintenance() => Sign::Of(Condition::Passing),
            ("check", _) if self.is_maintenance() => Sign::Of(Condition::Warning),
            ("check", "removed") => Sign::Neutral,
            ("check", _) => Sign::Of(Condition::of_status(&self.to)),
            ("gap", _) => Sign::Of(Condition::Warning),
            ("datacenter", "unreachable") => Sign::Of(Condition::Critical),
            ("datacenter", _) => Sign::Of(Condition::Passing),
            _ => Sign::Neutral,
        }
    }

    fn sentence(&self, visit: &PageRequest) -> Markup {
        let node = || html! { a href=(visit.link(&["nodes", &self.node])) { (self.node) } };
        match self.kind.as_str() {
            "check" => self.check_sentence(visit),
            "instance" => html! {
                (self.subject(visit)) " " (verb(&self.what)) " on " (node())
                @if self.what != "removed" && !self.address.is_empty() {
                    " " code { (self.address) @if self.port > 0 { ":" (self.port) } }
                }
            },
            "node" => html! { "Node " (node()) " " (verb(&self.what)) },
            "key" => html! {
                "Key " a href=(visit.link_below("kv", &self.key)) { (self.key) } " was " (self.what)
            },
            "session" => html! {
                "Session " @if self.session_name.is_empty() { code { (self.session) } } @else { (self.session_name) }
                " " (self.what) " on " (node())
                @if !self.reason.is_empty() { ": " (self.reason) }
            },
            "leader" => html! { (node()) " became leader" },
            "datacenter" => html! {
                "Datacenter " a href=(visit.link_in(&self.datacenter, &[])) { (self.datacenter) } " became " (self.what)
            },
            _ => html! { "Gap in the history: earlier changes are unavailable" },
        }
    }

    fn check_sentence(&self, visit: &PageRequest) -> Markup {
        let subject = self.subject(visit);
        if self.is_maintenance() {
            let became = if self.to.is_empty() { "left maintenance" } else { "entered maintenance" };
            return html! { (subject) " " (became) };
        }
        if self.check_id == LIVENESS_CHECK {
            return html! { "Agent on " (subject) " " (liveness_words(&self.from, &self.to)) };
        }
        html! {
            (subject) " "
            @if self.service.is_empty() && !self.to.is_empty() { (self.check_name) ": " }
            @match (self.from.is_empty(), self.to.is_empty()) {
                (_, true) => { "check removed: " (self.check_name) },
                (true, _) => { "is " strong.(Condition::of_status(&self.to).class()) { (self.to) } },
                _ => { (self.from) " → " strong.(Condition::of_status(&self.to).class()) { (self.to) } },
            }
            // A recovery needs no output.
            @if let Some(line) = self.output.lines().map(str::trim).find(|line| !line.is_empty())
                && !["", "passing"].contains(&self.to.as_str())
            { " " span.output { (shortened(line)) } }
        }
    }

    /// Links to the instance, or to the node for a node-level change.
    fn subject(&self, visit: &PageRequest) -> Markup {
        html! {
            @if self.service.is_empty() {
                a href=(visit.link(&["nodes", &self.node])) { (self.node) }
            } @else {
                a href=(visit.link(&["services", &self.service])) { (self.service_id) }
            }
        }
    }
}

/// The status icon in front of a change.
enum Sign {
    Neutral,
    Of(Condition),
}

impl Sign {
    fn sign(&self) -> Markup {
        match self {
            Self::Neutral => html! { span.sign aria-hidden="true" {} },
            Self::Of(condition) => condition.sign(),
        }
    }
}

fn verb(what: &str) -> &'static str {
    match what {
        "added" => "was registered",
        "removed" => "was deregistered",
        // The catalog records that a registration changed, but not which fields.
        _ => "was updated",
    }
}

/// Describes a transition of the agent liveness check.
fn liveness_words(from: &str, to: &str) -> &'static str {
    match (from, to) {
        (_, "") => "is no longer monitored",
        ("", "passing") => "is reachable",
        (_, "passing") => "is reachable again",
        _ => "is unreachable",
    }
}
