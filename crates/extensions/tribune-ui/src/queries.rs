//! The prepared queries page. A query's own token is never shown.

use std::collections::BTreeMap;

use axum::response::Response;
use maud::{Html, html};
use tribune_api::prepared_query::{PreparedQueryJson, QueryFailoverJson, ServiceQueryJson};

use crate::api::{ApiFailure, ApiTarget, FOLLOW_WAIT};
use crate::components::{Pages, counted};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;
use crate::permissions::HiddenEntries;

/// Number of rows per page.
const PAGE_LINES: usize = 100;

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let response = request
        .api
        .follow::<Vec<PreparedQueryJson>>(ApiTarget::new("/v1/query"), request.known.as_deref(), FOLLOW_WAIT)
        .await?;
    let hidden = HiddenEntries::find(request, response.is_filtered, &["query"]).await;
    let mut queries = response.value;
    queries.sort_by(|a, b| a.name.cmp(&b.name));
    let pages = Pages::of(request, queries.len(), PAGE_LINES);

    let body = html! {
        div.heading { h1 { "Prepared queries" } p.muted { (counted(queries.len(), "query", "queries")) " visible to your token" } }
        (hidden.notice("queries", html! { "It needs " code { "query:read" } " on their names." }))
        section.panel {
            @if queries.is_empty() { p.note { "A prepared query gives a DNS name to a filtered lookup with failover. Create one with " code { "POST /v1/query" } "." } } @else {
                table.list.stacked.queries {
                    thead { tr { th { "DNS name" } th { "Service" } th { "Selection" } th { "Fails over to" } } }
                    tbody { @for query in &queries[pages.range()] { (line(request, query)) } }
                }
            }
        }
        (pages.links(request))
    };
    Ok(Content::new(Tab::Queries, "Prepared queries", body).following(response.index, response.age))
}

fn line(request: &PageRequest, query: &PreparedQueryJson) -> Html {
    let selection = &query.service;
    let is_template = !query.template.kind.is_empty();
    let name = if query.name.is_empty() && !is_template { &query.id } else { &query.name };
    // Without its datacenter, the name would be that of a query in the agent's own.
    let datacenter = if request.api.is_remote { format!("{}.", request.api.datacenter) } else { String::new() };
    html! {
        tr data-key={ "query " (query.id) } {
            td.name { code { strong { (name) @if is_template { "*" } } span.muted { ".query." (datacenter) (request.site.config.dns_domain) } } }
            td.one-piece { @if is_template { code { (selection.service) } } @else { a.row-link href=(request.link(&["services", &selection.service])) { (selection.service) } } }
            td.fill { dl.pairs { (criteria(selection)) (options(query)) } }
            td data-label="Fails over to" { (failover_text(selection)) }
        }
    }
}

/// Renders the conditions that an instance must meet, and the order of those that do.
fn criteria(selection: &ServiceQueryJson) -> Html {
    // Every field is named, so that a new one cannot be overlooked. Those with `_` have a column of their own.
    let ServiceQueryJson {
        service: _,
        sameness_group: _,
        failover: _,
        peer: _,
        only_passing,
        ignore_check_ids,
        near,
        tags,
        node_meta,
        service_meta,
        connect,
    } = selection;
    let required = tags.iter().filter(|tag| !tag.starts_with('!')).cloned().collect();
    let forbidden = tags.iter().filter_map(|tag| tag.strip_prefix('!')).map(str::to_owned).collect();
    let assignments =
        |meta: &BTreeMap<String, String>| meta.iter().map(|(key, value)| format!("{key}={value}")).collect();

    html! {
        dt { "Health" } dd { @if *only_passing { "passing" } @else { "passing or warning" } }
        (values("Ignored checks", ignore_check_ids.clone()))
        (values("With tags", required))
        (values("Without tags", forbidden))
        (values("Service metadata", assignments(service_meta)))
        (values("Node metadata", assignments(node_meta)))
        @if *connect { dt { "Service mesh" } dd { "only native instances" } }
        @if !near.is_empty() {
            dt { "Nearest first" }
            dd { "from " @match near.as_str() { "_agent" => "the queried agent", "_ip" => "the client", node => { "node " (node) } } }
        }
    }
}

/// Renders the settings of the query itself that affect its result.
fn options(query: &PreparedQueryJson) -> Html {
    let template = &query.template;
    html! {
        // The settings of a template have no effect without its type.
        @if !template.kind.is_empty() {
            @if !template.regexp.is_empty() { dt { "Name pattern" } dd { code { (template.regexp) } } }
            @if template.remove_empty_tags { dt { "Empty tags" } dd { "ignored" } }
        }
        @if !query.token.is_empty() { dt { "Permissions" } dd { "those of the query's own token" } }
        @if !query.dns.ttl.is_empty() { dt { "DNS TTL" } dd { (query.dns.ttl) } }
        @if !query.session.is_empty() { dt { "Ends with session" } dd { code { (query.session) } } }
    }
}

/// Renders a term with all of its values, or nothing if it has none.
fn values(term: &str, values: Vec<String>) -> Html {
    html! { @if !values.is_empty() { dt { (term) } dd { span.tags { @for value in &values { span.tag { (value) } } } } } }
}

fn failover_text(selection: &ServiceQueryJson) -> String {
    let QueryFailoverJson { nearest_n, datacenters, targets } = &selection.failover;
    let group = (!selection.sameness_group.is_empty()).then(|| format!("sameness group {}", selection.sameness_group));
    let nearest = (*nearest_n > 0).then(|| format!("the nearest {}", counted(*nearest_n, "datacenter", "datacenters")));
    let targets = targets.iter().map(|target| format!("{}{}", target.peer, target.datacenter));
    let peer = (!selection.peer.is_empty()).then(|| format!("starts at {}", selection.peer));
    peer.into_iter()
        .chain(group)
        .chain(nearest)
        .chain(datacenters.iter().cloned())
        .chain(targets)
        .collect::<Vec<_>>()
        .join(", then ")
}
