//! The service page: its instances, their failing checks, and the current DNS and HTTP results.

use std::collections::HashMap;
use std::fmt::Write;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use maud::{Markup, html};
use serde_json::json;

use crate::api::{ApiFailure, ApiSession, ApiTarget, escape};
use crate::clients;
use crate::components::{Condition, Pages, copyable, counted, lasting, shell_word, tag_list};
use crate::health::{CheckEntry, FailingSince, INSTANCE_MAINTENANCE, InstanceEntry};
use crate::history;
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};

/// Number of rows per page.
const PAGE_LINES: usize = 100;
/// Maximum number of instances in the DNS preview.
const TOLD_MAX: usize = 8;

pub(crate) async fn show(visit: PageRequest) -> Response {
    let content = content(&visit).await;
    visit.respond(content).await
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let name = visit.name();
    let path = ApiTarget::new("/v1/health/service").segment(name);
    let answer = visit.api.follow::<Vec<InstanceEntry>>(path, visit.known.as_deref()).await?;
    let mut instances = answer.value;
    instances.sort_by_key(|instance| std::cmp::Reverse(instance.urgency()));
    let nodes: Vec<_> = instances.iter().map(|instance| instance.node.node.as_str()).collect();
    let (since, changes, asking) = tokio::join!(
        FailingSince::load(&visit.api),
        history::recent_of_service(visit, name, &nodes),
        clients::of_service(&visit.api, name)
    );
    // Show a service without instances if it has history: that is when users are most likely to look for it.
    if instances.is_empty() && changes.is_empty() && visit.known.is_none() {
        let text = format!("datacenter {} has no instance of {name} visible to your token", visit.api.datacenter);
        return Err(ApiFailure { status: StatusCode::NOT_FOUND, text });
    }
    let pages = Pages::of(visit, instances.len(), PAGE_LINES);
    let body = html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(visit.link(&["services"])) { "Services" } }
        (heading(name, &instances))
        (instance_list(visit, &instances[pages.range()], &since))
        (pages.links(visit))
        (told_now(visit, name, &instances))
        (clients::section(visit, &asking))
        (history::section(visit, &changes, &[("service", name)]))
    };
    Ok(Content::new(Tab::Services, name, body).following(answer.index, answer.age))
}

fn heading(name: &str, instances: &[InstanceEntry]) -> Markup {
    let passing = instances.iter().filter(|instance| instance.condition() == Condition::Passing).count();
    let worst = instances.first().map_or(Condition::Critical, InstanceEntry::urgency);
    html! {
        div.heading {
            h1 { (worst.sign()) (name) }
            p.muted {
                @match (passing, instances.len()) {
                    (_, 0) => "No instances",
                    (_, all) if all == passing => { (counted(all, "instance", "instances")) ", all passing" },
                    (_, all) => { (passing) " of " (all) " passing" },
                }
            }
            (tag_list(&all_tags(instances)))
        }
    }
}

fn all_tags(instances: &[InstanceEntry]) -> Vec<String> {
    let mut tags: Vec<String> = instances.iter().flat_map(|instance| instance.service.tags.iter().cloned()).collect();
    tags.sort_unstable();
    tags.dedup();
    tags
}

/// Renders one row per instance, wrapped on small screens. Check details use the full width.
fn instance_list(visit: &PageRequest, instances: &[InstanceEntry], since: &FailingSince) -> Markup {
    html! {
        ul.instances {
            @for instance in instances {
                @let (service, node) = (&instance.service, &instance.node.node);
                li.unhealthy-line[instance.condition() != Condition::Passing] data-key={ "instance " (node) " " (service.id) } {
                    (instance.urgency().sign())
                    strong { (service.id) }
                    span.place {
                        code { (instance.address()) }
                        " " a href=(visit.link(&["nodes", node])) { (node) }
                    }
                    details.why {
                        summary { (why(instance, since, visit)) }
                        (check_list(&instance.checks, since, visit))
                        @if is_own(visit, instance) { (run_checks(visit, instance)) }
                    }
                    (maintenance(visit, instance))
                }
            }
        }
    }
}

/// Renders a one-line summary of an instance's health.
fn why(instance: &InstanceEntry, since: &FailingSince, visit: &PageRequest) -> Markup {
    let Some(check) = instance.worst_check() else {
        return html! { span.muted { (counted(instance.checks.len(), "check passing", "checks passing")) } };
    };
    html! {
        span.(check.urgency().class()) {
            (check.state_words())
            @if let Some(since) = since.of(check) { " for " (lasting(since, visit.now)) }
        }
        @if !check.is_maintenance() || !check.first_line().is_empty() { " " span.output { (check.reason()) } }
    }
}

/// Renders checks with their full output.
pub(crate) fn check_list(checks: &[CheckEntry], since: &FailingSince, visit: &PageRequest) -> Markup {
    html! {
        ul.checks {
            @for check in checks {
                li {
                    (check.urgency().sign()) strong { (check.title()) }
                    @if let Some(since) = since.of(check) { " " span.muted { "for " (lasting(since, visit.now)) } }
                    @if !check.details().is_empty() { pre { (check.details()) } }
                }
            }
        }
    }
}

/// Renders the maintenance control: a button if the instance belongs to this agent or has no agent, and otherwise the
/// command to run on the agent that owns it.
fn maintenance(visit: &PageRequest, instance: &InstanceEntry) -> Markup {
    let (service, node) = (&instance.service, &instance.node);
    let is_out = instance.checks.iter().any(|check| check.is_maintenance() && check.service_id == service.id);
    let word = if is_out { "Disable maintenance" } else { "Enable maintenance" };
    let is_own = is_own(visit, instance);
    let has_agent = instance.checks.iter().any(CheckEntry::is_liveness);
    let switch = if is_out { "-disable" } else { "-enable" };
    html! {
        @if is_own || !has_agent {
            form.control method="post" action=(visit.link(&["services", &service.service, "maintenance"])) {
                (visit.form_token.field())
                input type="hidden" name="id" value=(service.id);
                @if !is_own { input type="hidden" name="node" value=(node.node); }
                input type="hidden" name="enable" value=(!is_out);
                button { (word) }
            }
        } @else {
            details.control {
                summary { (word) }
                p.muted { "On " (node.node) ":" }
                (copyable(&format!("tribune maint {switch} {}", shell_word(&format!("-service={}", service.id)))))
            }
        }
    }
}

/// Returns whether the instance belongs to the agent that serves this page.
fn is_own(visit: &PageRequest, instance: &InstanceEntry) -> bool {
    visit.site.config.node == instance.node.node && visit.api.datacenter == visit.site.config.datacenter
}

/// Renders a button that runs the checks immediately, to confirm a fix without waiting for the next interval.
fn run_checks(visit: &PageRequest, instance: &InstanceEntry) -> Markup {
    html! {
        form method="post" action=(visit.link(&["services", &instance.service.service, "checks"])) {
            (visit.form_token.field())
            input type="hidden" name="id" value=(instance.service.id);
            button { "Check now" }
        }
    }
}

/// Runs the checks of one of this agent's instances immediately.
pub(crate) async fn run_checks_now(visit: PageRequest, body: Bytes) -> Response {
    let done = async {
        let fields = visit.form_token.accept(&body)?;
        let id = fields.get("id").unwrap_or_default();
        let checks = visit.api.get::<HashMap<String, CheckEntry>>(ApiTarget::new("/v1/agent/checks")).await?.value;
        for check in checks.values().filter(|check| check.service_id == id) {
            let path = ApiTarget::new("/v1/agent/check/run").segment(&check.check_id);
            match visit.api.put(path, Bytes::new()).await {
                // A TTL check cannot be run, because the application reports its status.
                Err(failure) if failure.status == StatusCode::NOT_FOUND => {}
                ran => drop(ran?),
            }
        }
        Ok(())
    };
    match done.await {
        Ok(()) => see_other(&visit.link(&["services", visit.name()])),
        Err(failure) => visit.respond(Err(failure)).await,
    }
}

/// Enables or disables maintenance mode for an instance.
pub(crate) async fn set_maintenance(visit: PageRequest, body: Bytes) -> Response {
    let done = async {
        let fields = visit.form_token.accept(&body)?;
        let field = |name| fields.get(name).unwrap_or_default();
        let (id, node, enable) = (field("id"), field("node"), field("enable") != "false");
        if !node.is_empty() {
            return set_catalog_maintenance(&visit.api, node, id, enable).await;
        }
        let path = ApiTarget::new("/v1/agent/service/maintenance").segment(id);
        let path = path.parameter("enable", if enable { "true" } else { "false" }).parameter("reason", "web UI");
        visit.api.put(path, Bytes::new()).await
    };
    match done.await {
        Ok(_) => see_other(&visit.link(&["services", visit.name()])),
        Err(failure) => visit.respond(Err(failure)).await,
    }
}

/// Sets maintenance mode for an instance without an agent, through the check that an agent would register.
async fn set_catalog_maintenance(api: &ApiSession, node: &str, id: &str, enable: bool) -> Result<Bytes, ApiFailure> {
    let check_id = format!("{INSTANCE_MAINTENANCE}{id}");
    if !enable {
        let body = json!({"Node": node, "CheckID": check_id});
        return api.put(ApiTarget::new("/v1/catalog/deregister"), body.to_string()).await;
    }
    let check = json!({"CheckID": check_id, "Name": "Service Maintenance Mode", "ServiceID": id, "Status": "critical",
        "Notes": "web UI"});
    // The address is required but ignored.
    let body = json!({"Node": node, "Address": "unchanged", "SkipNodeUpdate": true, "Check": check});
    api.put(ApiTarget::new("/v1/catalog/register"), body.to_string()).await
}

/// Renders what DNS and the HTTP API currently return for the service.
fn told_now(visit: &PageRequest, name: &str, instances: &[InstanceEntry]) -> Markup {
    let config = &visit.site.config;
    let worst = if config.dns_only_passing { Condition::Passing } else { Condition::Warning };
    let by_dns: Vec<_> = instances.iter().filter(|instance| instance.condition() <= worst).collect();
    let passing = instances.iter().filter(|instance| instance.condition() == Condition::Passing).count();
    let is_own = visit.api.datacenter == config.datacenter;
    let place = if is_own { String::new() } else { format!("{}.", visit.api.datacenter) };
    let host = visit.host().rsplit_once(':').map_or(visit.host(), |(host, _)| host).trim_matches(['[', ']']);
    let server = config.dns_port.map(|port| format!("{} -p {port} ", shell_word(&format!("@{host}"))));
    let asked = shell_word(&format!("{name}.service.{place}{}", config.dns_domain));
    let question = format!("dig {}{asked} SRV", server.unwrap_or_default());
    let parameter = if is_own { String::new() } else { format!("&dc={}", escape(&visit.api.datacenter)) };
    let address = format!("{}/v1/health/service/{}?passing{parameter}", visit.host(), escape(name));
    let request = format!("curl {}", shell_word(&address));
    html! {
        section {
            h2 { "Current discovery results" }
            div.columns {
                div {
                    (copyable(&question))
                    pre.answer { (dns_lines(&by_dns)) }
                }
                div {
                    (copyable(&request))
                    pre.answer { (counted(passing, "instance", "instances")) }
                }
            }
        }
    }
}

fn dns_lines(instances: &[&InstanceEntry]) -> String {
    let mut text = String::new();
    for instance in instances.iter().take(TOLD_MAX) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{:<6} {}", instance.service.port, instance.address_without_port());
    }
    match instances.len() {
        0 => text.push_str("no instances (NXDOMAIN)"),
        all if all > TOLD_MAX => text.push_str(&format!("… and {} more", all - TOLD_MAX)),
        _ => {}
    }
    text
}
