//! The overview page: current problems, planned maintenance, the services, the servers, the other datacenters, and
//! recent changes.
//!
//! The headline sums up, and each incident is then described in one place: a fault of Tribune as a problem with its
//! remedy, and a failing service or node as a row with its cause.

mod causes;
mod failover;
mod headline;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::diagnosis::{ClusterStatus, Problem, ProblemKind};
use tribune_api::federation::DatacenterBody;
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::summary::{ServiceDigest, ServiceSummary};

use self::causes::{Causes, SERVERS, UnhealthyNode};
use self::failover::ServiceFailovers;
use crate::Site;
use crate::api::ApiFailure;
use crate::components::{Condition, StatusCounts, counted, estimate_note, grouped, panel, unavailable};
use crate::federation::{self, DatacenterHealth, FederationState, map};
use crate::freshness::{DataFreshness, OutageDiagnosis};
use crate::health::{HealthCheckExt, cause_line, group_causes};
use crate::history::{self, HistoryDigest};
use crate::layout::{self, Content, FEDERATION_SECTIONS, SECTIONS, Tab};
use crate::page_request::{PageRequest, see_other};
use crate::{problems, servers, services};

/// Maximum number of entries in each list. The services page lists the rest.
const LISTED_MAX: usize = 10;
/// Maximum number of services named in the row of a node that leaves them without a healthy instance.
const LOST_NAMED_MAX: usize = 5;
/// Maximum number of distinct causes shown for a service.
const CAUSES_MAX: usize = 2;
/// Number of one-second polls for changes before the browser must send a new request. Matches `FOLLOW_WAIT`.
const POLLS_MAX: usize = 10;
/// The problems that only count what the list of unhealthy services and nodes shows with its causes.
const LISTED_KINDS: [ProblemKind; 3] =
    [ProblemKind::ServicesDown, ProblemKind::ChecksCritical, ProblemKind::NodesUnreachable];

/// Redirects to the agent's own datacenter.
pub(crate) async fn redirect_home(State(site): State<Arc<Site>>) -> Response {
    see_other(&format!("{}{}", site.config.content_path, PercentEncoded(&site.config.datacenter)))
}

pub(crate) async fn show(request: PageRequest) -> Response {
    // A hand-typed URL may omit the datacenter.
    let named = request.api.datacenter.as_str();
    let is_section = SECTIONS.iter().chain(&FEDERATION_SECTIONS).any(|(_, _, path, _)| *path == [named]);
    if is_section && FederationState::load(&request).await.datacenter(named).is_none() {
        return see_other(&request.link_in(&request.site.config.datacenter, &[named]));
    }
    let content = content(&request).await;
    request.respond(content).await
}

/// The data used to detect changes. It is small, so that an open page costs little between two renders.
struct ChangeSignals {
    federation: FederationState,
    /// The cursor of the newest visible change.
    cursor: String,
    version: String,
}

impl ChangeSignals {
    async fn read(request: &PageRequest) -> Self {
        let (federation, newest) = tokio::join!(FederationState::load(request), history::read(&request.api, 1, &[]));
        let cursor =
            newest.ok().and_then(|mut page| page.changes.pop()).map(|change| change.cursor).unwrap_or_default();
        let state = |it: &DatacenterBody| format!("{}{}", it.state.to_string().replace(' ', "-"), it.servers_alive);
        let links: Vec<_> = federation.members().map(state).collect();
        // Most problems, such as a full disk, leave no trace in the history.
        let period = federation::refresh_period();
        let own = federation.own_freshness;
        let version = format!("{cursor}/{}/{}/{own:?}/{period}", links.join(","), federation.body.problems.len());
        Self { federation, cursor, version }
    }
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let is_known = |signals: &ChangeSignals| request.known.as_ref() == Some(&signals.version);
    let mut signals = ChangeSignals::read(request).await;
    // A network partition does not change the catalog, so poll.
    for _ in 0..POLLS_MAX {
        if !is_known(&signals) {
            break;
        }
        match history::wait_for_change(&request.api, &signals.cursor, &[], "1s").await {
            // A datacenter may share its services, but not its history.
            Err(failure) if failure.status == 403 && signals.cursor.is_empty() && signals.federation.is_federated() => {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
            waited => waited?,
        }
        signals = ChangeSignals::read(request).await;
    }

    let live = |body, age| Content::new(Tab::Overview, "Overview", body).following(&signals.version, age);
    let freshness = DataFreshness::of_page(request, &signals.federation).await;
    if is_known(&signals) && freshness.is_current() {
        return Ok(live(html! {}, None).rendered_for(freshness));
    }

    let count_others = async {
        if !signals.federation.is_federated() {
            return Vec::new();
        }
        signals.federation.count_services(request, services::OVERVIEW_HEALTHY).await
    };
    let ((mut problems, status), services, causes, changes, datacenters) = tokio::join!(
        problems::load(request, &signals.federation, freshness),
        services::load(request, None, services::OVERVIEW_HEALTHY),
        Causes::load(&request.api),
        HistoryDigest::load(&request.api),
        count_others
    );
    let services = services?;
    if services.value.service_count == 0
        && let Some(body) = layout::unreadable(request).await
    {
        return Ok(live(body, services.age));
    }

    let freshness = freshness.with_age(services.age);
    problems.retain(|problem| !LISTED_KINDS.contains(&problem.kind));
    if let Some(failure) = &causes.failure
        && problems.iter().all(|problem| problem.kind != ProblemKind::QueryFailed)
    {
        problems.extend(describe_missing_causes(failure, freshness));
    }
    let outage = OutageDiagnosis::of(&problems, freshness, &request.api.datacenter);
    // Most users are not meant to read everything, so for them that is no fault.
    let (denied, problems) = problems.into_iter().partition(|problem| problem.kind == ProblemKind::QueryDenied);
    let federation = &signals.federation;
    let mut overview = OverviewData {
        problems,
        denied,
        status,
        digest: services.value,
        causes,
        failovers: ServiceFailovers::default(),
        changes,
        datacenters,
        federation,
        freshness,
    };
    services::sort(&mut overview.digest.services, "");
    if matches!(freshness, DataFreshness::Current | DataFreshness::NoLeader) {
        overview.failovers = ServiceFailovers::load(request, federation, &overview.named_down_services()).await;
    }

    let is_loading = overview.datacenters.iter().any(DatacenterHealth::is_loading);
    let mut content = live(overview.render(request, &outage), services.age);
    content.outage = outage;
    Ok(content.rendered_for(freshness).polled_if(is_loading))
}

/// Without the failing checks, the page has no rows for nodes, which must not look as if none had failed.
fn describe_missing_causes(failure: &ApiFailure, freshness: DataFreshness) -> Option<Problem> {
    if !freshness.is_current() {
        // The page already says that the health is unknown.
        return None;
    }
    let kind =
        if failure.status == StatusCode::FORBIDDEN { ProblemKind::QueryDenied } else { ProblemKind::QueryFailed };
    let what = format!("Failed to query the failing checks ({failure}), so failures may be missing below.");
    Some(Problem::critical(kind, "the failing checks", &what, "This page tries again every few seconds."))
}

/// Everything that the page shows.
struct OverviewData<'a> {
    problems: Vec<Problem>,
    /// The parts of the diagnosis that the user may not read.
    denied: Vec<Problem>,
    status: ClusterStatus,
    digest: ServiceDigest,
    causes: Causes,
    failovers: ServiceFailovers,
    changes: Result<HistoryDigest, ApiFailure>,
    /// All datacenters, or none if there is only one.
    datacenters: Vec<DatacenterHealth<'a>>,
    federation: &'a FederationState,
    freshness: DataFreshness,
}

impl OverviewData<'_> {
    /// Leaves the problems of `outage` to the notice above the page.
    fn render(&self, request: &PageRequest, outage: &OutageDiagnosis) -> Html {
        let has_failed_server = self.problems.iter().any(|problem| problem.kind == ProblemKind::ServerFailed);
        let is_listed =
            |it: &&ServiceSummary| StatusCounts::of(it).condition().is_failure() && self.causes.has_own_failure(it);
        // The servers' own service would only repeat the failure of a server.
        let services = self.digest.services.iter().filter(|it| !has_failed_server || it.name != SERVERS);
        let (unhealthy, others): (Vec<_>, Vec<_>) = services.partition(is_listed);
        let others_title = if unhealthy.is_empty() { "Services" } else { "Other services" };
        // A failed server needs a row only to name the services that ran on it.
        let nodes = self.causes.nodes.iter().filter(|it| !self.is_failed_server(it) || !it.affected.is_empty());
        let nodes: Vec<_> = nodes.collect();
        let instances = self.digest.instance_count;
        let changes = self.changes.as_ref().map_or_else(unavailable, |digest| digest.render(request));
        let title = if self.freshness.is_current() { "Unhealthy services and nodes" } else { "Last known failures" };
        let all_unhealthy = html! { a href={ (request.link(&["services"])) "?status=unhealthy" } { "View all" } };

        html! {
            div.heading {
                (headline::render(request, self, &unhealthy))
                p.muted {
                    a href=(request.link(&["services"])) { (counted(self.digest.service_count, "service", "services")) }
                    @if instances > 0 { " with " (counted(instances, "instance", "instances")) } " in " (request.api.datacenter)
                }
            }
            (problems::render(self.problems.iter().filter(|problem| !outage.includes(problem))))
            div.columns {
                div {
                    @if !unhealthy.is_empty() || !nodes.is_empty() {
                        (panel(title, all_unhealthy, self.failures(request, &unhealthy, &nodes)))
                    }
                    @if !self.causes.planned.is_empty() { (panel("In maintenance", html! {}, self.planned(request))) }
                    @if self.digest.service_count == 0 { (services::nothing(request, 0)) }
                    @if !others.is_empty() { (services::section(request, others_title, &others, self.digest.omitted())) }
                    (servers::section(request, &self.status))
                    @if !self.datacenters.is_empty() {
                        @let details = html! { a href=(request.link(&["datacenters"])) { "Details" } };
                        (panel("Federation", details, map::render(request, &self.datacenters)))
                    }
                }
                aside { (panel("History", history::view_all(request, &[]), changes)) }
            }
        }
    }

    /// Returns the services that are down, and that have a row or are named in that of a node.
    fn named_down_services(&self) -> Vec<&str> {
        let is_down = |it: &&ServiceSummary| StatusCounts::of(it).condition() == Condition::Critical;
        let with_row = self.digest.services.iter().filter(is_down).filter(|it| self.causes.has_own_failure(it));
        let mut names: BTreeSet<&str> = with_row.take(LISTED_MAX).map(|it| it.name.as_str()).collect();
        for node in &self.causes.nodes {
            names.extend(self.lost_with(node).into_iter().take(LOST_NAMED_MAX).map(|it| it.name.as_str()));
        }
        // The servers' own service never fails over.
        names.remove(SERVERS);
        names.into_iter().collect()
    }

    /// Returns the services that a node leaves without a healthy instance.
    fn lost_with(&self, node: &UnhealthyNode) -> Vec<&ServiceSummary> {
        self.digest
            .services
            .iter()
            .filter(|it| it.passing + it.warning == 0 && node.affected.contains(&it.name))
            .collect()
    }

    /// Returns whether a problem already reports that this node is down.
    fn is_failed_server(&self, node: &UnhealthyNode) -> bool {
        node.is_gone()
            && self.problems.iter().any(|it| it.kind == ProblemKind::ServerFailed && it.subject == node.node())
    }

    /// Renders the services with failing checks of their own, then the unhealthy nodes and the services they affect.
    fn failures(&self, request: &PageRequest, unhealthy: &[&ServiceSummary], nodes: &[&UnhealthyNode]) -> Html {
        html! {
            ul.problems {
                @for service in unhealthy.iter().take(LISTED_MAX) { (self.unhealthy_service(request, service)) }
                @for node in nodes { (self.unhealthy_node(request, node)) }
            }
            @if unhealthy.len() > LISTED_MAX {
                @let more = counted(unhealthy.len() - LISTED_MAX, "more service", "more services");
                p.note { a href={ (request.link(&["services"])) "?status=unhealthy" } { (more) } }
            }
            @if self.causes.nodes_left_out > 0 {
                p.note { a href=(request.link(&["nodes"])) { (grouped(self.causes.nodes_left_out)) " more nodes" } }
            }
        }
    }

    fn unhealthy_service(&self, request: &PageRequest, service: &ServiceSummary) -> Html {
        let counts = StatusCounts::of(service);
        let since = service.status_since().and_then(|since| since.parse().ok());
        let causes = group_causes(self.causes.own.get(&service.name).into_iter().flatten());

        html! {
            li data-key={ "service " (service.name) } {
                (counts.condition().sign())
                div {
                    a.row-link href=(request.link(&["services", &service.name])) { (service.name) }
                    " " (counts.condition().since(counts.status_text(), since, request.now)) (estimate_note(service))
                    " " span.muted { (service.passing) " of " (service.instances()) " passing" }
                    @if let Some(failover) = self.failovers.of(&service.name) {
                        div.failover { "Served " (failover.render(request, &service.name)) }
                    }
                    @for (cause, count) in causes.iter().take(CAUSES_MAX) {
                        div.one-line { @if *count > 1 { span.times { (count) "×" } " " } (cause_line(cause)) }
                    }
                    @if causes.len() > CAUSES_MAX {
                        @let more = counted(causes.len() - CAUSES_MAX, "more cause", "more causes");
                        div { a.muted href=(request.link(&["services", &service.name])) { (more) } }
                    }
                }
            }
        }
    }

    /// Renders an unhealthy node, the services it affects, and those left without a healthy instance.
    fn unhealthy_node(&self, request: &PageRequest, node: &UnhealthyNode) -> Html {
        let lost = self.lost_with(node);

        html! {
            li data-key={ "node " (node.node()) } {
                (node.check.condition().sign())
                div {
                    a.row-link href=(request.link(&["nodes", node.node()])) { (node.node()) }
                    " " (node.check.state(&self.causes.since, request.now)) " "
                    span.muted { @match (node.affected.first(), node.affected.len()) {
                        (None, _) => "",
                        (Some(service), 1) => { "affects " (service) },
                        (_, count) => { "affects " (count) " services" },
                    } }
                    @if !node.is_gone() { div.one-line { (cause_line(&node.check.cause())) } }
                    @if !lost.is_empty() {
                        div {
                            "No healthy instances of "
                            @for (at, service) in lost.iter().take(LOST_NAMED_MAX).enumerate() {
                                @if at > 0 { ", " }
                                a href=(request.link(&["services", &service.name])) { (service.name) }
                                @if let Some(failover) = self.failovers.of(&service.name) {
                                    " (served " (failover.render(request, &service.name)) ")"
                                }
                            }
                            @if lost.len() > LOST_NAMED_MAX {
                                " and " a href=(request.link(&["nodes", node.node()])) { (lost.len() - LOST_NAMED_MAX) " more" }
                            }
                        }
                    }
                }
            }
        }
    }

    fn planned(&self, request: &PageRequest) -> Html {
        let planned = &self.causes.planned;
        html! {
            ul.problems { @for check in planned.iter().take(LISTED_MAX) {
                li data-key={ (check.node) " " (check.check_id) } {
                    (Condition::Maintenance.sign())
                    div {
                        @if check.service_id.is_empty() { a.row-link href=(request.link(&["nodes", &check.node])) { (check.node) } }
                        @else { a.row-link href=(request.link(&["services", &check.service_name])) { (check.service_id) } }
                        " " (check.state(&self.causes.since, request.now)) " " span.muted { (check.cause().cause) }
                    }
                }
            } }
            @if planned.len() > LISTED_MAX {
                p.note {
                    (planned.len() - LISTED_MAX) " more. View all "
                    a href={ (request.link(&["services"])) "?status=maintenance" } { "services" }
                    " or " a href=(request.link(&["nodes"])) { "nodes" } "."
                }
            }
        }
    }
}
