//! The service list, unhealthy services first.

use std::collections::HashMap;

use axum::response::Response;
use maud::{Markup, html};
use tribune_api::summary::ServiceSummary;

use crate::api::{ApiFailure, ApiTarget};
use crate::clients::{self, rate_text};
use crate::components::{Condition, Pages, counted, grouped, lasting, share_bar, tag_list};
use crate::layout::{self, Content, Tab};
use crate::page_request::PageRequest;

/// Number of rows per page, small enough to scan and to load quickly.
const PAGE_LINES: usize = 100;

pub(crate) async fn show(visit: PageRequest) -> Response {
    let content = content(&visit).await;
    visit.respond(content).await
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let path = ApiTarget::new("/v1/tribune/services");
    let answer = visit.api.follow::<Vec<ServiceSummary>>(path, visit.known.as_deref()).await?;
    let rates = clients::rates(&visit.api).await;
    let all = answer.value.len();
    if all == 0
        && let Some(body) = layout::unreadable(visit).await
    {
        return Ok(Content::new(Tab::Services, "Services", body).following(answer.index, answer.age));
    }
    let mut services = answer.value;
    let wanted = visit.query.get("filter").unwrap_or_default().to_lowercase();
    services.retain(|service| is_selected(service, &wanted, visit.query.get("status").unwrap_or_default()));
    sort(&mut services, visit.query.get("sort").unwrap_or_default());
    let pages = Pages::of(visit, services.len(), PAGE_LINES);
    let body = html! {
        div.heading {
            h1 { "Services" }
            p.muted {
                @if services.len() < all { (grouped(services.len())) " of " }
                (counted(all, "service", "services"))
            }
        }
        (filters(visit))
        @if services.is_empty() {
            (nothing(visit, all))
        } @else {
            (table(visit, &services[pages.range()], &rates))
            (pages.links(visit))
        }
    };
    Ok(Content::new(Tab::Services, "Services", body).following(answer.index, answer.age))
}

/// Returns the status of the service's worst instance.
pub(crate) fn condition_of(service: &ServiceSummary) -> Condition {
    match (service.critical, service.warning) {
        (0, 0) => Condition::Passing,
        (0, _) => Condition::Warning,
        _ => Condition::Critical,
    }
}

fn is_selected(service: &ServiceSummary, wanted: &str, status: &str) -> bool {
    let is_named = |text: &str| text.to_lowercase().contains(wanted);
    let has_status = match status {
        "" => true,
        "unhealthy" => condition_of(service) != Condition::Passing,
        status => condition_of(service).name() == status,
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

fn filters(visit: &PageRequest) -> Markup {
    const STATUSES: [(&str, &str); 3] = [("", "All"), ("unhealthy", "Need attention"), ("passing", "Passing")];
    let chosen = visit.query.get("status").unwrap_or_default();
    html! {
        form.filters {
            input type="search" name="filter" value=[visit.query.get("filter")] placeholder="Filter by name or tag"
                aria-label="Filter by name or tag" spellcheck="false" data-live;
            @if !chosen.is_empty() { input type="hidden" name="status" value=(chosen); }
            div.choice role="group" aria-label="Status" {
                @for (status, name) in STATUSES {
                    a href=(visit.link_with("status", status)) aria-current=[(status == chosen).then_some("true")] { (name) }
                }
            }
        }
    }
}

pub(crate) fn nothing(visit: &PageRequest, all: usize) -> Markup {
    html! {
        section.empty {
            @if all == 0 {
                h2 { "No services yet" }
                p { "Register one, and it appears here within a second:" }
                (crate::components::copyable("tribune services register -name=web -port=8080"))
            } @else {
                h2 { "No matching services" }
                p { a href=(visit.link(&["services"])) { "Show all services" } }
            }
        }
    }
}

fn table(visit: &PageRequest, services: &[ServiceSummary], rates: &HashMap<String, f64>) -> Markup {
    let heading = |order: &str, name: &str| {
        let chosen = visit.query.get("sort").unwrap_or_default() == order;
        html! { a href=(visit.link_with("sort", order)) aria-current=[chosen.then_some("true")] { (name) } }
    };
    html! {
        table.list {
            thead { tr {
                th.sign-column { (heading("", "")) span.hidden { "Status" } }
                th { (heading("name", "Service")) }
                th { (heading("instances", "Instances")) }
                th.wide { "Since" }
                th.wide { "Queries" }
                th.wide.fill { "Tags" }
            } }
            tbody {
                @for service in services {
                    @let rate = rates.get(&service.name.to_lowercase()).copied().unwrap_or_default();
                    (line(visit, service, &html! { td.wide { (rate_text(rate)) } }))
                }
            }
        }
    }
}

/// Renders a service row: status, passing instances, time unhealthy, the cells in `more`, and tags.
pub(crate) fn line(visit: &PageRequest, service: &ServiceSummary, more: &Markup) -> Markup {
    let condition = condition_of(service);
    let since = service.since.as_deref().and_then(|since| since.parse().ok());
    html! {
        tr data-key={ "service " (service.name) } {
            td.sign-column { (condition.sign()) }
            td { a.row-link href=(visit.link(&["services", &service.name])) { (service.name) } }
            td.share-column {
                (share_bar(service.passing, service.warning, service.critical))
                span { (instances_text(service)) }
            }
            td.wide {
                @if let Some(since) = since { span.(condition.class()) { (lasting(since, visit.now)) } }
            }
            (more)
            td.wide.fill { (tag_list(&service.tags)) }
        }
    }
}

fn instances_text(service: &ServiceSummary) -> String {
    match service.instances() {
        all if all == service.passing => all.to_string(),
        all => format!("{} of {all}", service.passing),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(name: &str, passing: usize, warning: usize, critical: usize) -> ServiceSummary {
        ServiceSummary { name: name.to_owned(), passing, warning, critical, ..ServiceSummary::default() }
    }

    #[test]
    fn the_service_that_is_worst_off_comes_first() {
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
