//! The service page: its instances and their causes of failure, its past, and its state in other datacenters.

mod discovery;
mod elsewhere;
mod failure_start;
mod instance_list;
mod suspects;
mod traffic;

use std::collections::HashMap;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::health::{HealthCheck, HealthEntry};

use self::elsewhere::OtherDatacenters;
use self::failure_start::FailureStart;
pub(crate) use self::instance_list::{InstanceList, InstancesOf, instance_link, instance_link_in};
use self::suspects::FailureSuspects;
use crate::api::{ApiFailure, ApiTarget, FOLLOW_WAIT};
use crate::components::{Condition, copyable, counted, pairs};
use crate::federation::{self, FederationState};
use crate::freshness::DataFreshness;
use crate::health::{
    FailingSince, HealthCheckExt, HealthEntryExt, RankColumns, cause_line, count_instances, group_causes,
};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;
use crate::permissions::HiddenEntries;
use crate::submitted_form::SubmittedForm;
use crate::timeline::StateTimeline;
use crate::{clients, history, maintenance};

/// Maximum number of distinct causes shown above the instances.
const CAUSES_MAX: usize = 3;

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let name = request.name();
    let path = ApiTarget::new("/v1/health/service").segment(name);
    let response = match request.api.follow::<Vec<HealthEntry>>(path, request.known.as_deref(), FOLLOW_WAIT).await {
        // The API refuses a token that may read no node at all.
        Err(failure) if failure.status == StatusCode::FORBIDDEN && failure.text.contains("'node:read'") => {
            return Ok(without_visible_nodes(request));
        }
        response => response?,
    };
    let request = &request.after_wait();
    let hidden = HiddenEntries::find(request, response.is_filtered, &["node"]).await;
    let mut instances = response.value;
    if instances.is_empty() && hidden.any() {
        return Ok(without_visible_nodes(request).following(response.index, response.age));
    }
    instances.sort_by(|a, b| b.condition().cmp(&a.condition()).then_with(|| a.service.id.cmp(&b.service.id)));
    let list = InstanceList::select(request, InstancesOf::Service, &mut instances);
    let instances = list.all();

    let federation = FederationState::load(request).await;
    let (since, freshness, rule) = tokio::join!(
        FailingSince::load(&request.api),
        DataFreshness::of_page(request, &federation),
        traffic::load_rule(request),
    );
    let freshness = freshness.with_age(response.age);
    let failure = FailureStart::find(request, instances, &since).await;
    let (timeline, others, discovery, clients, may_write) = tokio::join!(
        StateTimeline::of_service(request, instances, failure.as_ref().and_then(FailureStart::time)),
        OtherDatacenters::load(request, &federation),
        discovery::section(request, instances, freshness, rule.as_ref()),
        clients::section(request, name),
        request.api.may_write("service", name),
    );
    let changes = timeline.page.as_ref().map_or(&[][..], |page| &page.changes);
    // A service without instances is shown if it has a past or runs elsewhere: that is when users look for it.
    let is_unheard_of = instances.is_empty() && changes.is_empty() && rule.is_none();
    if is_unheard_of && !others.may_have_instances() && request.known.is_none() {
        let text = format!("datacenter {} has no instance of {name} visible to your token", request.api.datacenter);
        return Err(ApiFailure::new(StatusCode::NOT_FOUND, text));
    }

    let suspects = FailureSuspects::load(&request.api, changes, failure).await;
    let marked = suspects.as_ref().map_or(&[][..], FailureSuspects::occasional);
    let is_incomplete = timeline.lags_behind(response.index) || others.is_loading() || discovery.is_pending;

    let body = html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(request.link(&["services"])) { "Services" } }
        (heading(request, instances, &since, &others, freshness, hidden))
        (hidden.notice("instances", html! { "It needs " code { "node:read" } " on the nodes that run them." }))
        div.columns {
            div {
                @if let Some(rule) = &rule { (traffic::section(request, rule, freshness)) }
                @if !instances.is_empty() { (list.section(instance_table(request, &list, &since, may_write))) }
                (timeline.section(request, instances, marked))
                @if let Some(suspects) = &suspects { (suspects.section(request)) }
                (history::section(request, &timeline.into_service_history(), &[("service", name)]))
            }
            aside { (others.section(request)) (discovery.markup) (clients) }
        }
    };

    let version = format!("{}/{}", response.index, federation::refresh_period());
    let content = Content::new(Tab::Services, name, body).rendered_for(freshness);
    Ok(content.following(version, response.age).polled_if(is_incomplete))
}

/// Renders the page for a token that may read the service, but none of the nodes that it may run on.
fn without_visible_nodes(request: &PageRequest) -> Content {
    let body = html! {
        section.empty {
            h1 { "Your token cannot see the instances of " (request.name()) }
            p {
                "It may read the service, but an instance is visible only with " code { "node:read" }
                " on its node. Add this rule to one of the token's policies, or log in with another token."
            }
            (copyable(r#"node_prefix "" { policy = "read" }"#))
            p { a.button.primary href=(request.login_link()) { "Log in" } }
        }
    };
    Content::new(Tab::Services, request.name(), body)
}

fn heading(
    request: &PageRequest,
    instances: &[HealthEntry],
    since: &FailingSince,
    others: &OtherDatacenters<'_>,
    freshness: DataFreshness,
    hidden: HiddenEntries,
) -> Html {
    let counts = count_instances(instances);
    let is_current = freshness.is_current();
    let is_known = is_current && counts.total() > 0 && !hidden.any();
    let failing = instances.iter().filter(|it| it.condition().is_failure()).filter_map(|it| it.worst_check(since));
    let causes = group_causes(failing);
    html! {
        div.heading {
            h1 { (Condition::optional_sign(is_known.then(|| counts.condition()))) (request.name()) }
            p.muted.present[is_current] {
                @match (counts.passing, counts.total()) {
                    (passing, all) if !is_current => { strong { "Health unknown." } " Last known: " (passing) " of " (all) " passing" },
                    (_, 0) => "No instances visible",
                    (passing, all) if hidden.any() => { (passing) " of " (hidden.count(all, "instance", "instances")) " passing" },
                    (_, all) if counts.condition() == Condition::Critical => { span.state.bad { "Down" } ": 0 of " (all) " passing" },
                    (passing, all) if all == passing => { (counted(all, "instance", "instances")) ", all passing" },
                    (passing, all) => { (passing) " of " (all) " passing" },
                }
                " in " (request.api.datacenter)
                @if counts.maintenance > 0 { ", " (counts.maintenance) " in maintenance" }
                @if !is_current || counts.passing < counts.total().max(1) { (others.best_alternative(request)) }
            }
            @for (cause, count) in causes.iter().take(CAUSES_MAX) {
                p.cause { span.times { (count) "×" } " " (cause_line(cause)) }
            }
            @if causes.len() > CAUSES_MAX { p.muted { (counted(causes.len() - CAUSES_MAX, "more cause", "more causes")) } }
        }
    }
}

/// Renders one row per instance, which expands to its checks and metadata.
fn instance_table(request: &PageRequest, list: &InstanceList<'_>, since: &FailingSince, may_write: bool) -> Html {
    let columns = RankColumns::of(list.all());
    let line = |instance: &HealthEntry| {
        let service = &instance.service;
        let node = &instance.node.node;
        html! {
            tr data-key={ "instance " (node) " " (service.id) } aria-current=[list.current(instance)] {
                td.name { (instance.condition().sign()) strong { (service.id) } div { (list.tags(instance)) } }
                td.one-piece { a href=(request.link(&["nodes", node])) { (node) } div { code.muted { (instance.address()) } } }
                (columns.cells(instance))
                td.fill {
                    details {
                        summary { (instance_state(request, instance, since)) }
                        (check_list(&instance.checks, since, request))
                        (pairs(&service.meta))
                        @if may_write && is_own(request, instance) { (run_checks(request, instance)) }
                    }
                }
                @if may_write { td.action { (maintenance::instance_button(request, instance)) } }
            }
        }
    };
    html! {
        table.list.stacked.instances {
            thead { tr { th { "Instance" } th { "Node" } (columns.headings()) th { "Status" } @if may_write { th { span.hidden { "Actions" } } } } }
            tbody { @for instance in list.shown() { (line(instance)) } }
        }
    }
}

/// Renders an instance's status and, on a line of its own, the cause.
pub(crate) fn instance_state(request: &PageRequest, instance: &HealthEntry, since: &FailingSince) -> Html {
    html! {
        @match instance.worst_check(since) {
            None if instance.checks.is_empty() => span.muted { "No health checks" },
            None => span.muted.present { (counted(instance.checks.len(), "check passing", "checks passing")) },
            Some(check) => {
                (check.state(since, request.now))
                @if check.service_id.is_empty() { " " span.muted { "(whole node)" } }
                @if !check.is_liveness() { span.one-line { (cause_line(&check.cause())) } }
            },
        }
    }
}

/// Renders checks with their full output.
pub(crate) fn check_list(checks: &[HealthCheck], since: &FailingSince, request: &PageRequest) -> Html {
    // A failed host that keeps its locks has two checks for one failure.
    let liveness = checks.iter().filter(|check| check.is_liveness()).max_by_key(|check| check.condition());
    let listed = checks.iter().filter(|check| !check.is_liveness() || Some(*check) == liveness);
    html! {
        ul.checks {
            @for check in listed {
                li {
                    (check.condition().sign()) strong { (check.title()) }
                    @if check.condition().is_failure() { " " (check.state(since, request.now)) }
                    @if !check.details().is_empty() { pre { (check.details()) } }
                }
            }
        }
    }
}

/// Returns whether the instance belongs to the agent that serves this page.
fn is_own(request: &PageRequest, instance: &HealthEntry) -> bool {
    request.site.config.node == instance.node.node && !request.api.is_remote
}

/// Renders a button that runs the checks immediately, to confirm a fix without waiting for the next interval.
fn run_checks(request: &PageRequest, instance: &HealthEntry) -> Html {
    html! {
        form method="post" action=(request.link(&["services", &instance.service.service, "checks"])) {
            (request.form_token.field())
            input type="hidden" name="id" value=(instance.service.id);
            button { "Check now" }
        }
    }
}

/// Runs the checks of one of this agent's instances immediately.
pub(crate) async fn run_checks_now(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let done = async {
        let id = fields.get("id").unwrap_or_default();
        let checks = request.api.get::<HashMap<String, HealthCheck>>(ApiTarget::new("/v1/agent/checks")).await?.value;
        for check in checks.values().filter(|check| check.service_id == id) {
            let path = ApiTarget::new("/v1/agent/check/run").segment(&check.check_id);
            match request.api.put(path, Bytes::new()).await {
                // A TTL check cannot be run, because the application reports its status.
                Err(failure) if failure.status == StatusCode::NOT_FOUND => {}
                ran => drop(ran?),
            }
        }
        Ok(instance_link(&request, request.name(), &request.site.config.node, id))
    };
    request.redirect(done.await).await
}
