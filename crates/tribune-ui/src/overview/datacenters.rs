//! The datacenters on the overview page: the state of each link, and the problems of the federation.

use std::time::Duration;

use jiff::Timestamp;
use maud::{Markup, html};
use tribune_api::federation::{DatacenterBody, DatacenterDetails, FederationBody};

use super::Trouble;
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, counted, lasting};
use crate::duration_text::duration_text;
use crate::page_request::PageRequest;

/// The federation as the agent's own datacenter sees it.
pub(super) struct FederationOverview {
    body: FederationBody,
    /// The reason the body could not be read.
    failure: Option<ApiFailure>,
    has_leader: bool,
}

impl FederationOverview {
    pub(super) async fn load(visit: &PageRequest) -> Self {
        let own = visit.own_api();
        let (answer, has_leader) =
            tokio::join!(own.get::<FederationBody>(ApiTarget::new("/v1/tribune/datacenters")), own.ask_leader());
        match answer {
            Ok(answer) => Self { body: answer.value, failure: None, has_leader },
            Err(failure) => Self { body: FederationBody::default(), failure: Some(failure), has_leader },
        }
    }

    /// Returns a short text that changes when a link, a server or the number of problems does.
    pub(super) fn version(&self) -> String {
        let state = |it: &DatacenterBody| format!("{}{}", it.state.replace(' ', "-"), it.servers_alive);
        let states: Vec<_> = self.body.datacenters.iter().map(state).collect();
        format!("{}/{}/{}", states.join(","), self.body.problems.len(), self.has_leader)
    }

    /// Summarizes the problems for the headline. The section lists them in full.
    pub(super) fn troubles(&self, visit: &PageRequest) -> Vec<Trouble> {
        let leaderless = self.body.datacenters.iter().filter(|it| self.lacks_leader(it));
        let leaderless = leaderless
            .map(|it| Trouble { condition: Condition::Critical, words: html! { (it.name) " has no leader" } });
        let cut_off: Vec<_> = self.body.datacenters.iter().filter(|it| it.is_cut_off()).collect();
        let words = match cut_off[..] {
            [] if self.body.problems.is_empty() => None,
            [] => Some(html! { "The federation needs attention" }),
            [one] => Some(html! { (one.name) " " (state_and_duration(one, visit.now)) }),
            _ => Some(html! { (cut_off.len()) " datacenters cannot be reached" }),
        };
        leaderless.chain(words.map(|words| Trouble { condition: Condition::Warning, words })).collect()
    }

    /// Renders the problems and one row per datacenter. A single datacenter without problems has no section.
    pub(super) fn section(&self, visit: &PageRequest) -> Markup {
        let FederationBody { datacenters, problems } = &self.body;
        html! {
            @if datacenters.len() > 1 || !problems.is_empty() || self.failure.is_some() {
                section {
                    h2 { "Datacenters" }
                    @if let Some(failure) = &self.failure {
                        p.muted { "Their state is unknown: " (explain(failure)) "." }
                    }
                    @for problem in problems { p.notice.warn { (problem) } }
                    ul.map { @for datacenter in datacenters { (self.row(visit, datacenter)) } }
                }
            }
        }
    }

    fn row(&self, visit: &PageRequest, datacenter: &DatacenterBody) -> Markup {
        let condition = self.condition(datacenter);
        html! {
            li.(condition.class()) data-key={ "datacenter " (datacenter.name) } {
                (condition.sign())
                a href=(visit.link_in(&datacenter.name, &[])) { (datacenter.name) }
                span.line aria-hidden="true" {}
                span.distance { (self.distance(datacenter)) }
                span.muted {
                    @if datacenter.servers_alive < datacenter.servers { (datacenter.servers_alive) " of " }
                    (counted(datacenter.servers, "server", "servers"))
                }
                div.link-facts {
                    (state_and_duration(datacenter, visit.now))
                    @if let Some(details) = &datacenter.details { (facts(details)) }
                }
            }
        }
    }

    fn lacks_leader(&self, datacenter: &DatacenterBody) -> bool {
        datacenter.is_local() && !self.has_leader
    }

    fn condition(&self, datacenter: &DatacenterBody) -> Condition {
        if datacenter.is_cut_off() || self.lacks_leader(datacenter) {
            Condition::Critical
        } else if datacenter.removed || datacenter.servers_alive < datacenter.servers {
            Condition::Warning
        } else {
            Condition::Passing
        }
    }

    fn distance(&self, datacenter: &DatacenterBody) -> String {
        match datacenter.round_trip.filter(|_| !datacenter.is_local()).map(|seconds| seconds * 1000.0) {
            None if self.lacks_leader(datacenter) => "no leader".to_owned(),
            None => datacenter.state.clone(),
            Some(millis) if millis < 10.0 => format!("{millis:.1} ms"),
            Some(millis) => format!("{millis:.0} ms"),
        }
    }
}

fn explain(failure: &ApiFailure) -> &str {
    if failure.status == http::StatusCode::NOT_FOUND { "the server is too old to report it" } else { &failure.text }
}

fn state_and_duration(datacenter: &DatacenterBody, now: Timestamp) -> Markup {
    html! {
        (datacenter.state)
        @if let Ok(since) = datacenter.since.parse::<Timestamp>() { " for " (lasting(since, now)) }
    }
}

/// Renders the fields that have a value, to follow the state.
fn facts(details: &DatacenterDetails) -> Markup {
    let certificate_end = details.certificate_expires.as_deref().and_then(|end| end.parse::<Timestamp>().ok());
    let cache_age = details.cache_age.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    html! {
        @if !details.primary.is_empty() { " · primary " (details.primary) }
        @if !details.version.is_empty() { " · version " (details.version) }
        @if let Some(end) = certificate_end { " · certificate until " (end.strftime("%Y-%m-%d").to_string()) }
        @if let Some(age) = cache_age { " · cache " (duration_text(age)) " old" }
        @if !details.reason.is_empty() { div { (details.reason) } }
    }
}
