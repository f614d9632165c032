//! Whether the data of a datacenter shows its present state, and the notice on every page for which it does not.
//!
//! Pages use stale and cached reads, so that they load during an outage. Those succeed with the last known state, which
//! is usually healthy. The layout therefore marks such a page, and the stylesheet removes its green.

use std::time::Duration;

use http::StatusCode;
use maud::{Html, html};
use tribune_api::diagnosis::{Problem, ProblemKind};
use tribune_api::duration_text::DurationPrecision::TwoUnits;
use tribune_api::duration_text::format_duration;
use tribune_api::federation::DatacenterBody;

use crate::api::{ApiSession, ApiTarget, CURRENT_AGE_MAX};
use crate::components::{Condition, lasting};
use crate::federation::{FederationState, count_services_in, two_round_trips};
use crate::layout::{Content, LayoutContext, Tab};
use crate::page_request::PageRequest;
use crate::problems::with_commands;
use crate::services;

/// The time that another datacenter has to name its leader, in addition to two round trips, and the limit of that sum.
/// After that, the age of its data decides.
const LEADER_WAIT: Duration = Duration::from_secs(1);
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);
/// The problems that come with every loss of the quorum or of all servers.
const QUORUM_LOSS_KINDS: [ProblemKind; 5] = [
    ProblemKind::ProvisionalCatalog,
    ProblemKind::ServerFailed,
    ProblemKind::ServerUnhealthy,
    ProblemKind::AgentsStalled,
    ProblemKind::QueryFailed,
];

/// Whether data is current, or else why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataFreshness {
    Current,
    /// The datacenter responds, but cannot commit the results of health checks.
    NoLeader,
    /// The datacenter does not respond, so the data comes from a cache.
    Cached,
    /// This client agent reaches none of its servers, and therefore no datacenter at all.
    NoServers,
}

/// The problems that describe why data is not current. They are one incident, and so belong in one notice.
#[derive(Debug, Default)]
pub(crate) struct OutageDiagnosis {
    /// The outage itself, with its remedy.
    cause: Option<Problem>,
    related: Vec<Problem>,
}

impl DataFreshness {
    /// Assesses the agent's own datacenter.
    pub(crate) async fn of_own(own: &ApiSession) -> Self {
        match own.get::<String>(ApiTarget::new("/v1/status/leader")).await {
            Ok(leader) if leader.value.is_empty() => Self::NoLeader,
            Err(failure) if failure.status.is_server_error() => Self::NoServers,
            // A refusal concerns the user, and the page's own requests report it.
            _ => Self::Current,
        }
    }

    /// Assesses the datacenter of a page.
    pub(crate) async fn of_page(request: &PageRequest, federation: &FederationState) -> Self {
        // The page's own session stops waiting once it gets old data, which is also what a lost leader causes.
        let api = request.api_in(&request.api.datacenter);
        if !api.is_remote || federation.own_freshness == Self::NoServers {
            return federation.own_freshness;
        }
        let link = federation.datacenter(&api.datacenter);
        if link.is_some_and(DatacenterBody::is_cut_off) {
            return Self::Cached;
        }

        let limit = LEADER_WAIT.saturating_add(link.map_or(Duration::ZERO, two_round_trips)).min(LEADER_WAIT_MAX);
        match api.within(limit, api.get::<String>(ApiTarget::new("/v1/status/leader"))).await {
            Ok(leader) if leader.value.is_empty() => Self::NoLeader,
            Ok(_) => Self::Current,
            // A server without a leader still answers the page's stale reads, so only the local copy shows an age.
            Err(lookup) => match count_services_in(&api, services::OVERVIEW_HEALTHY).await {
                Ok(copy) => Self::Current.with_age(copy.age),
                // A restricted datacenter may never ask for the leader, so the age of the page's own data decides.
                Err(_) if lookup.status == StatusCode::FORBIDDEN => Self::Current,
                // A mistyped name is not an outage.
                Err(_) if link.is_none() && federation.failure.is_none() => Self::Current,
                Err(_) => Self::Cached,
            },
        }
    }

    /// Takes the age of a response into account.
    pub(crate) fn with_age(self, age: Option<Duration>) -> Self {
        if self.is_current() && age > Some(CURRENT_AGE_MAX) { Self::Cached } else { self }
    }

    pub(crate) fn is_current(self) -> bool {
        self == Self::Current
    }
}

impl OutageDiagnosis {
    /// Selects those among the problems of a page about `datacenter` that belong to its outage.
    pub(crate) fn of(problems: &[Problem], freshness: DataFreshness, datacenter: &str) -> Self {
        match freshness {
            DataFreshness::Current => Self::default(),
            DataFreshness::Cached => {
                let is_cause =
                    |it: &&Problem| it.kind == ProblemKind::DatacenterUnreachable && it.subject == datacenter;
                Self { cause: problems.iter().find(is_cause).cloned(), related: Vec::new() }
            }
            DataFreshness::NoLeader | DataFreshness::NoServers => Self {
                cause: problems.iter().find(|it| it.kind == ProblemKind::NoLeader).cloned(),
                related: problems.iter().filter(|it| QUORUM_LOSS_KINDS.contains(&it.kind)).cloned().collect(),
            },
        }
    }

    pub(crate) fn includes(&self, problem: &Problem) -> bool {
        self.cause.as_ref() == Some(problem) || self.related.contains(problem)
    }
}

/// Says why a page may not show the present state. Renders nothing if it does.
pub(crate) fn notice(request: &PageRequest, content: &Content, context: &LayoutContext) -> Html {
    let name = if content.tab.is_about_all() { &request.site.config.datacenter } else { &request.api.datacenter };
    let cut_off = context.federation.datacenter(name).filter(|it| it.is_cut_off());
    let OutageDiagnosis { cause, related } = &content.outage;
    let reason = match (context.freshness, cause) {
        (DataFreshness::Current, _) => return html! {},
        (DataFreshness::NoServers, _) => html! {
            strong { "This agent cannot reach the servers of " (request.site.config.datacenter) ". " }
        },
        (DataFreshness::Cached, Some(problem)) => html! { strong { (with_commands(&problem.what)) " " } },
        (DataFreshness::Cached, None) => html! {
            strong {
                (name) " "
                @match cut_off.and_then(|it| Some((it, it.since.parse().ok()?))) {
                    Some((it, since)) => { "has been " (it.state) " for " (lasting(since, request.now)) ". " },
                    None => "is not responding. ",
                }
            }
        },
        (DataFreshness::NoLeader, _) => html! {
            strong { (name) " has no leader. " }
            "Writes fail until a majority of its servers can reach each other. "
            @if !context.provisional.is_empty() {
                "Until then, agents report to a provisional catalog on " (context.provisional.join(", "))
                ", which keeps DNS working but may be incomplete. "
            }
        },
    };
    let shows_health = matches!(content.tab, Tab::Overview | Tab::Services | Tab::Nodes | Tab::Servers);
    // Without a leader, even a response that was cached a moment ago has old data.
    let age = if context.freshness == DataFreshness::NoLeader { None } else { content.age };

    html! {
        div.notice.bad.outage role="status" {
            p {
                (Condition::Critical.sign()) (reason)
                @if let Some(age) = age { "Showing cached data from " (format_duration(age, TwoUnits)) " ago. " }
                @if shows_health { "Statuses are the last known ones, so passing is shown in gray." }
            }
            @if let Some(problem) = cause { p { (with_commands(&problem.next)) } }
            @if !related.is_empty() {
                details {
                    summary { "Details" }
                    @for problem in related { p { strong { (with_commands(&problem.what)) } " " (with_commands(&problem.next)) } }
                }
            }
        }
    }
}
