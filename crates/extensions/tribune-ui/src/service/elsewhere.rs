//! A service's health in all datacenters.

use maud::{Html, html};
use tribune_api::duration_text::DurationPrecision::TwoUnits;
use tribune_api::duration_text::format_duration;

use crate::components::{Condition, StatusCounts, panel};
use crate::federation::{DatacenterHealth, FederationState, round_trip_text};
use crate::page_request::PageRequest;

/// The datacenters that have the service or may have it, nearest first. Empty without a federation.
pub(super) struct OtherDatacenters<'a>(Vec<(DatacenterHealth<'a>, Option<StatusCounts>)>);

impl<'a> OtherDatacenters<'a> {
    pub(super) async fn load(request: &PageRequest, federation: &'a FederationState) -> Self {
        let all = if federation.is_federated() {
            federation.count_service(request, request.name()).await
        } else {
            Vec::new()
        };
        let with_counts = |datacenter: DatacenterHealth<'a>| {
            let found = datacenter.services().find(|(name, _)| name.eq_ignore_ascii_case(request.name()));
            let counts = found.map(|(_, counts)| counts);
            (counts.is_some() || !datacenter.is_current()).then_some((datacenter, counts))
        };
        let mut found: Vec<_> = all.into_iter().filter_map(with_counts).collect();
        let distance =
            |it: &DatacenterHealth<'_>| if it.link.is_local() { 0.0 } else { it.link.round_trip.unwrap_or(f64::MAX) };
        found.sort_by(|a, b| distance(&a.0).total_cmp(&distance(&b.0)));
        Self(found)
    }

    pub(super) fn may_have_instances(&self) -> bool {
        self.is_loading() || self.0.iter().any(|(_, counts)| counts.is_some())
    }

    pub(super) fn is_loading(&self) -> bool {
        self.0.iter().any(|(datacenter, _)| datacenter.is_loading())
    }

    /// Names the nearest other datacenter with passing instances, as the continuation of a sentence.
    pub(super) fn best_alternative(&self, request: &PageRequest) -> Html {
        let others = self.0.iter().filter(|(it, _)| it.is_current() && it.link.name != request.api.datacenter);
        let mut healthy = others.filter_map(|(it, counts)| Some((&it.link.name, counts.filter(|it| it.passing > 0)?)));
        html! {
            @if let Some((name, counts)) = healthy.next() {
                " · " a href=(request.link_elsewhere(name)) { (counts.passing) " healthy in " (name) }
            }
        }
    }

    pub(super) fn section(&self, request: &PageRequest) -> Html {
        let table = html! {
            table.list.elsewhere {
                thead { tr { th { "Datacenter" } th { "Passing" } th.number { "Round trip" } } }
                tbody { @for (datacenter, counts) in &self.0 { (line(request, datacenter, *counts)) } }
            }
        };
        html! { @if !self.0.is_empty() { (panel("Datacenters", html! {}, table)) } }
    }
}

fn line(request: &PageRequest, datacenter: &DatacenterHealth<'_>, counts: Option<StatusCounts>) -> Html {
    let link = datacenter.link;
    let counts = counts.filter(|counts| counts.total() > 0);
    let condition = if datacenter.is_current() { counts.map(StatusCounts::condition) } else { None };

    html! {
        tr data-key={ "datacenter " (link.name) } aria-current=[(link.name == request.api.datacenter).then_some("true")] {
            td.name { (Condition::optional_sign(condition)) a href=(request.link_elsewhere(&link.name)) { (link.name) } }
            td.one-piece {
                @match (counts, datacenter.cache_age()) {
                    (Some(counts), None) if condition.is_none() => span.muted { "last known: " (counts.passing) " of " (counts.total()) },
                    (Some(counts), None) => { (counts.bar()) (counts.passing) " of " (counts.total()) },
                    (Some(counts), Some(age)) => span.muted { (counts.passing) " of " (counts.total()) ", " (format_duration(age, TwoUnits)) " ago" },
                    // The next cell names the outage.
                    (None, _) if datacenter.outage().is_some() => span.muted { "unknown" },
                    (None, _) => span.muted { (datacenter.unknown_reason().unwrap_or("unknown")) },
                }
            }
            td.number {
                @if let Some(outage) = datacenter.outage() { span.bad { (outage) } } @else if link.is_local() { "local" } @else { (round_trip_text(link)) }
            }
        }
    }
}
