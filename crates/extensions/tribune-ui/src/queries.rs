//! The prepared queries page. A query's own token is never shown.

use axum::response::Response;
use maud::{Markup, html};
use tribune_api::prepared_query::{PreparedQueryJson, QueryFailoverJson, ServiceQueryJson};

use crate::api::{ApiFailure, ApiTarget, FOLLOW_WAIT};
use crate::components::{Pages, counted, tag_list};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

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
    let mut queries = response.value;
    queries.sort_by(|a, b| a.name.cmp(&b.name));
    let pages = Pages::of(request, queries.len(), PAGE_LINES);

    let body = html! {
        div.heading { h1 { "Prepared queries" } p.muted { (counted(queries.len(), "query", "queries")) " visible to your token" } }
        section.panel {
            @if queries.is_empty() { p.note { "A prepared query gives a DNS name to a filtered lookup with failover. Create one with " code { "POST /v1/query" } "." } } @else {
                table.list.stacked {
                    thead { tr { th { "DNS name" } th { "Service" } th { "Instances" } th { "Fails over to" } } }
                    tbody { @for query in &queries[pages.range()] { (line(request, query)) } }
                }
            }
        }
        (pages.links(request))
    };
    Ok(Content::new(Tab::Queries, "Prepared queries", body).following(response.index, response.age))
}

fn line(request: &PageRequest, query: &PreparedQueryJson) -> Markup {
    let selection = &query.service;
    let is_template = !query.template.kind.is_empty();
    let name = if query.name.is_empty() && !is_template { &query.id } else { &query.name };
    html! {
        tr data-key={ "query " (query.id) } {
            td { code { strong { (name) @if is_template { "*" } } span.muted { ".query." (request.site.config.dns_domain) } } }
            td { @if is_template { code { (selection.service) } } @else { a.row-link href=(request.link(&["services", &selection.service])) { (selection.service) } } }
            td { @if selection.only_passing { "passing" } @else { "passing or warning" } " " (tag_list(&selection.tags)) }
            td.fill { (failover_text(selection)) }
        }
    }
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
