//! The datacenters page: the map, and one row per datacenter with the state of its link.

use axum::response::Response;
use jiff::Timestamp;
use maud::{Html, html};
use tribune_api::duration_text::DurationPrecision::TwoUnits;
use tribune_api::duration_text::format_duration;
use tribune_api::federation::{DatacenterBody, DatacenterState};

use super::{
    CERTIFICATE_VALIDITY_MIN, DatacenterHealth, FederationState, certificate_end, is_primary, map, round_trip_text,
};
use crate::components::{Condition, counted, elapsed, lasting, panel};
use crate::freshness::DataFreshness;
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;
use crate::problems;
use crate::services;

pub(crate) async fn show(request: PageRequest) -> Response {
    let federation = FederationState::load(&request).await;
    let datacenters = federation.count_services(&request, services::OVERVIEW_HEALTHY).await;
    let removed = federation.body.datacenters.iter().filter(|it| it.removed);

    let body = html! {
        div.heading {
            h1 { "Datacenters" }
            p.muted { (counted(datacenters.len(), "datacenter", "datacenters")) ", as seen from " (request.site.config.datacenter) }
        }
        // Without its servers, the notice above the page has the reason.
        @if let Some(failure) = &federation.failure && federation.own_freshness != DataFreshness::NoServers {
            p.notice { "The state of the links is unknown: " (failure.text) }
        }
        (problems::render(&federation.body.problems))
        (panel("Map", html! {}, map::render(&request, &datacenters)))
        section.panel {
            table.list.stacked {
                thead { tr {
                    th { "Datacenter" } th { "Services" } th { "Link" } th.wide.number { "Round trip" } th.wide.number { "Servers" }
                    th.wide { "Version" } th.wide { "Certificate expires" }
                } }
                tbody { @for datacenter in &datacenters { (line(&request, datacenter)) } }
            }
            @for datacenter in removed { p.note { (datacenter.name) " has been removed from the federation." } }
        }
    };
    request.respond(Ok(Content::new(Tab::Datacenters, "Datacenters", body).polled())).await
}

/// Renders a link's state with the time for which it has lasted.
pub(crate) fn link_state(link: &DatacenterBody, now: Timestamp) -> Html {
    let since = if link.is_local() { None } else { link.since.parse().ok() };
    html! { (link.state) @if let Some(since) = since { " for " (lasting(since, now)) } }
}

/// Renders the time until a certificate expires.
pub(crate) fn expiry(end: Timestamp, now: Timestamp) -> Html {
    html! {
        @if end < now { span.bad { "expired " (lasting(end, now)) " ago" } } @else {
            span.warn[end.duration_since(now) < CERTIFICATE_VALIDITY_MIN] title=(end) { "in " (format_duration(elapsed(now, end), TwoUnits)) }
        }
    }
}

fn line(request: &PageRequest, datacenter: &DatacenterHealth<'_>) -> Html {
    let link = datacenter.link;
    let details = datacenter.link.details.as_ref();
    html! {
        tr data-key={ "datacenter " (link.name) } {
            td.name {
                (Condition::optional_sign(datacenter.condition()))
                a.row-link href=(request.link_in(&link.name, &[])) { (link.name) }
                @if is_primary(link) { " " span.tag { "primary" } }
                @if link.drained { " " span.tag { "drained" } }
            }
            td.one-piece {
                (datacenter.summary())
                @if let Some(age) = datacenter.cache_age() { div.muted.small { "cached " (format_duration(age, TwoUnits)) " ago" } }
            }
            td.fill {
                span.bad[link.is_cut_off()] { (link_state(link, request.now)) }
                @if let Some(details) = details.filter(|it| !it.reason.is_empty()) { div.muted.small { (details.reason) } }
            }
            td.wide.number { (round_trip_text(link)) }
            td.wide.number {
                @if link.servers_alive < link.servers { (link.servers_alive) " of " }
                @if link.state == DatacenterState::Unknown { "?" } @else { (link.servers) }
            }
            td.wide { @if let Some(details) = details { (details.version) } }
            td.wide.one-piece { @if let Some(end) = certificate_end(link) { (expiry(end, request.now)) } }
        }
    }
}
