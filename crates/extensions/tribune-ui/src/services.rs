//! The service list, unhealthy services first.

use std::collections::HashMap;

use axum::response::Response;
use maud::{Html, html};
use tribune_api::summary::{DIGEST_PARAMETER, ServiceDigest, ServiceSummary};

use crate::api::{ApiFailure, ApiTarget, DecodedResponse, FOLLOW_WAIT};
use crate::clients::{self, rate_text};
use crate::components::{
    Condition, Pages, StatusCounts, choice, copyable, counted, estimate_note, filter_field, grouped, panel, tag_list,
    tag_list_matching,
};
use crate::federation::count_services_in;
use crate::layout::{self, Content, Tab};
use crate::page_request::{PageRequest, with_parameters};
use crate::permissions::HiddenEntries;

/// Number of rows per page, small enough to scan and to load quickly.
const PAGE_LINES: usize = 100;
/// Number of healthy services that an overview reads. It is that of the first page, so that the cached response of
/// either serves both in an outage.
pub(crate) const OVERVIEW_HEALTHY: Option<usize> = Some(PAGE_LINES);
/// Number of rows on the overview, which leaves room for the servers on the first screen.
const SECTION_LINES: usize = 8;

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

/// Returns the services of the page's datacenter, with at least `healthy_limit` of the healthy ones, or with all. If it
/// is unreachable, returns whatever the agent has cached, which may be only names without instances.
pub(crate) async fn load(
    request: &PageRequest,
    known: Option<&str>,
    healthy_limit: Option<usize>,
) -> Result<DecodedResponse<ServiceDigest>, ApiFailure> {
    let failure = match request.api.follow(target(healthy_limit), known, FOLLOW_WAIT).await {
        Err(failure) if request.api.is_remote && failure.status.is_server_error() => failure,
        response => return response,
    };
    count_services_in(&request.api, healthy_limit).await.map_err(|_| failure)
}

/// Returns the request for the services, with `healthy_limit` of the healthy ones or with all.
pub(crate) fn target(healthy_limit: Option<usize>) -> ApiTarget {
    let all = ApiTarget::new("/v1/tribune/services");
    match healthy_limit {
        Some(limit) => all.parameter(DIGEST_PARAMETER, &limit.to_string()),
        None => all,
    }
}

/// Returns how many healthy services the requested page can show, or `None` if any of them may be on it.
fn healthy_limit(request: &PageRequest) -> Option<usize> {
    let is_by_severity = request.query.get_non_empty("sort").is_none() && search_term(request).is_empty();
    let shows_only_healthy = request.query.get("status") == Some(Condition::Passing.name());
    (is_by_severity && !shows_only_healthy).then(|| Pages::requested(request).saturating_mul(PAGE_LINES))
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let response = load(request, request.known.as_deref(), healthy_limit(request)).await?;
    if let Some(unchanged) = request.unchanged(response.index, response.age).await {
        return Ok(unchanged);
    }

    let rates = clients::rates(&request.api).await;
    let all = response.value.service_count;
    if all == 0
        && let Some(body) = layout::unreadable(request).await
    {
        return Ok(Content::new(Tab::Services, "Services", body).following(response.index, response.age));
    }

    let hidden = HiddenEntries::find(request, response.is_filtered, &["service", "node"]).await;
    let status = request.query.get("status").unwrap_or_default();
    let omitted = if status.is_empty() { response.value.omitted() } else { 0 };
    let mut services = response.value.services;
    let search_term = search_term(request);
    services.retain(|service| is_selected(service, &search_term, status));
    sort(&mut services, request.query.get("sort").unwrap_or_default());
    let selected = services.len() + omitted;
    let pages = Pages::of(request, selected, PAGE_LINES);
    // Another datacenter may have sent fewer services than it has counted.
    let shown = services.get(pages.range()).unwrap_or_default();

    let body = html! {
        div.heading {
            h1 { "Services" }
            p.muted {
                @if selected < all { (grouped(selected)) " of " }
                (hidden.count(all, "service", "services"))
            }
        }
        (hidden.catalog_notice("services or instances"))
        (filters(request))
        @if services.is_empty() {
            (nothing(request, all))
        } @else {
            section.panel { (table(request, shown, &rates)) }
            (pages.links(request))
        }
    };

    // The cached short form has no index to wait on.
    Ok(Content::new(Tab::Services, "Services", body)
        .following(response.index, response.age)
        .polled_if(response.index == 0))
}

/// Returns the URL of a service that a search has found. If it was found by a tag, its page is filtered by that.
pub(crate) fn link_to_match(
    request: &PageRequest,
    datacenter: &str,
    service: &ServiceSummary,
    search_term: &str,
) -> String {
    let link = request.link_in(datacenter, &["services", &service.name]);
    if service.name.to_lowercase().contains(&search_term.to_lowercase()) {
        return link;
    }
    with_parameters(&link, &[("filter", search_term)])
}

fn search_term(request: &PageRequest) -> String {
    request.query.get("filter").unwrap_or_default().trim().to_lowercase()
}

fn condition_of(service: &ServiceSummary) -> Condition {
    StatusCounts::of(service).condition()
}

fn is_selected(service: &ServiceSummary, search_term: &str, status: &str) -> bool {
    let is_named = |text: &str| text.to_lowercase().contains(search_term);
    let has_status = match status {
        "" => true,
        "unhealthy" => condition_of(service).is_failure(),
        status => service.instances() > 0 && condition_of(service).name() == status,
    };
    has_status && (is_named(&service.name) || service.tags.iter().any(|tag| is_named(tag)))
}

/// Sorts by severity, unless `order` selects name or instance count. Ties stay in name order.
pub(crate) fn sort(services: &mut [ServiceSummary], order: &str) {
    match order {
        "name" => {}
        "instances" => services.sort_by_key(|service| std::cmp::Reverse(service.instances())),
        // Within a status, the service with the smaller share of usable instances comes first.
        _ => services.sort_by(|a, b| {
            let left = |it: &ServiceSummary| (it.passing + it.warning) * 1000 / it.instances().max(1);
            condition_of(b).cmp(&condition_of(a)).then(left(a).cmp(&left(b)))
        }),
    }
}

fn filters(request: &PageRequest) -> Html {
    const STATUSES: [(&str, &str); 4] =
        [("", "All"), ("unhealthy", "Down or degraded"), ("maintenance", "In maintenance"), ("passing", "Passing")];
    html! {
        form.filters {
            (filter_field(request, "Filter by name or tag", &["status", "sort"]))
            (choice(request, "Status", "status", request.query.get("status").unwrap_or_default(), &STATUSES))
        }
    }
}

pub(crate) fn nothing(request: &PageRequest, all: usize) -> Html {
    html! {
        section.empty {
            @if all == 0 {
                h2 { "No services yet" }
                p { "Register one, and it appears here within a second:" }
                (copyable("tribune services register -name=web -port=8080"))
            } @else {
                h2 { "No matching services" }
                p { a.button href=(request.link(&["services"])) { "View all" } }
            }
        }
    }
}

/// Renders the first few of `services` for the overview. `omitted` is the number of further ones.
pub(crate) fn section(request: &PageRequest, title: &str, services: &[&ServiceSummary], omitted: usize) -> Html {
    let more = services.len().saturating_sub(SECTION_LINES).saturating_add(omitted);
    let all = request.link(&["services"]);
    let body = html! {
        table.list {
            thead { tr { th { "Service" } th { "Instances" } th.wide.fill { "Tags" } } }
            tbody { @for service in services.iter().take(SECTION_LINES) {
                tr data-key={ "service " (service.name) } { (name_and_counts(request, service)) td.wide.fill { (tag_list(&service.tags)) } }
            } }
        }
        @if more > 0 {
            p.note { a href=(all) { (counted(more, "more service", "more services")) } }
        }
    };
    panel(title, html! { a href=(all) { "View all" } }, body)
}

fn table(request: &PageRequest, services: &[ServiceSummary], rates: &HashMap<String, f64>) -> Html {
    let heading = |order: &str, name: &str| {
        let chosen = request.query.get("sort").unwrap_or_default() == order;
        html! { a href=(request.link_with("sort", order)) aria-current=[chosen.then_some("true")] { (name) } }
    };
    html! {
        table.list {
            thead { tr {
                th { (heading("name", "Service")) }
                th { (heading("instances", "Instances")) }
                th.wide { (heading("", "Status")) }
                th.wide.number { "Queries" }
                th.wide.fill { "Tags" }
            } }
            tbody {
                @for service in services {
                    (line(request, service, rates.get(&service.name.to_lowercase()).copied().unwrap_or_default()))
                }
            }
        }
    }
}

fn line(request: &PageRequest, service: &ServiceSummary, rate: f64) -> Html {
    let counts = StatusCounts::of(service);
    let since = service.status_since().and_then(|since| since.parse().ok());
    let condition = (counts.total() > 0).then(|| counts.condition());

    html! {
        tr data-key={ "service " (service.name) } {
            (name_and_counts(request, service))
            td.wide.one-piece {
                @if let Some(condition) = condition.filter(|it| *it != Condition::Passing) { (condition.since(counts.status_text(), since, request.now)) (estimate_note(service)) }
            }
            td.wide.number { (rate_text(rate)) }
            td.wide.fill { (tag_list_matching(&service.tags, &[search_term(request)])) }
        }
    }
}

fn name_and_counts(request: &PageRequest, service: &ServiceSummary) -> Html {
    let counts = StatusCounts::of(service);
    let condition = (counts.total() > 0).then(|| counts.condition());
    let link = link_to_match(request, &request.api.datacenter, service, &search_term(request));
    html! {
        td.name { (Condition::optional_sign(condition)) a.row-link href=(link) { (service.name) } }
        td.one-piece {
            @if condition.is_some() { (counts.bar()) (counts.passing) " of " (counts.total()) } @else { span.muted { "unknown" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(name: &str, passing: usize, warning: usize, critical: usize) -> ServiceSummary {
        ServiceSummary { name: name.to_owned(), passing, warning, critical, ..ServiceSummary::default() }
    }

    #[test]
    fn least_healthy_service_sorts_first() {
        let mut all = [
            service("a", 3, 0, 0),
            service("b", 1, 1, 0),
            service("c", 9, 0, 1),
            service("d", 0, 0, 2),
            service("e", 4, 0, 0),
        ];
        sort(&mut all, "");
        assert_eq!(all.map(|it| it.name), ["d", "c", "b", "a", "e"]);
    }
}
