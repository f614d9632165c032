//! The node page: its service instances and checks.

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;
use tribune_api::agent::MemberBody;

use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, counted, lasting, tag_list};
use crate::health::{CheckEntry, FailingSince, InstanceEntry, NodeEntry, ServiceEntry, null_is_empty};
use crate::history;
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};
use crate::service::check_list;

/// A node with its service instances.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeContent {
    node: NodeEntry,
    #[serde(deserialize_with = "null_is_empty")]
    services: BTreeMap<String, ServiceEntry>,
}

pub(crate) async fn show(visit: PageRequest) -> Response {
    let content = content(&visit).await;
    visit.respond(content).await
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let name = visit.name();
    let path = ApiTarget::new("/v1/health/node").segment(name);
    let checks = visit.api.follow::<Vec<CheckEntry>>(path, visit.known.as_deref()).await?;
    let found = visit.api.get::<Option<NodeContent>>(ApiTarget::new("/v1/catalog/node").segment(name)).await?;
    let Some(NodeContent { node, services }) = found.value else {
        let text = format!("datacenter {} has no node {name} visible to your token", visit.api.datacenter);
        return Err(ApiFailure { status: StatusCode::NOT_FOUND, text });
    };
    let about = [("node", name)];
    let (since, changes) = tokio::join!(FailingSince::load(&visit.api), history::recent(visit, &about));
    let (index, age) = (checks.index, checks.age);
    let mut checks = checks.value;
    checks.sort_by_key(|check| std::cmp::Reverse(check.condition()));
    let worst = checks.first().map_or(Condition::Passing, CheckEntry::condition);
    let own: Vec<_> = checks.iter().filter(|check| check.service_id.is_empty()).cloned().collect();
    let removable = Removable::of(&own);
    let is_ill = own.first().is_some_and(|check| check.condition() == Condition::Critical);
    let instances = instances(&node, services, &checks);
    let body = html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(visit.link(&["nodes"])) { "Nodes" } }
        div.heading {
            h1 { (worst.sign()) (node.node) }
            p.muted { code { (node.address) } " · " (counted(instances.len(), "instance", "instances")) }
        }
        @if removable == Some(Removable::AgentIsGone) {
            div.notice.bad { p { strong { "This node's agent is not responding." } } (remove_for_good(visit, &node.node, instances.len())) }
        }
        section {
            h2 { "Node checks" }
            @if own.is_empty() { p.muted { "No node checks." } } @else { (check_list(&own, &since, visit)) }
            @if removable == Some(Removable::HasNoAgent) {
                details open[is_ill] {
                    summary { "This node has no agent and stays registered until it is removed" }
                    (remove_for_good(visit, &node.node, instances.len()))
                }
            }
        }
        section { h2 { "Instances" } (instance_table(visit, &instances, &since)) }
        (metadata(&node))
        (history::section(visit, &changes, &about))
    };
    Ok(Content::new(Tab::Nodes, name, body).following(index, age))
}

/// Returns the node's instances, worst first. Each includes the node's checks, because it fails when the node does.
fn instances(node: &NodeEntry, services: BTreeMap<String, ServiceEntry>, checks: &[CheckEntry]) -> Vec<InstanceEntry> {
    let (of_node, of_instances): (Vec<_>, Vec<_>) = checks.iter().partition(|check| check.service_id.is_empty());
    let instance = |service: ServiceEntry| {
        let own = of_instances.iter().filter(|check| check.service_id == service.id);
        let checks = of_node.iter().chain(own).map(|check| (*check).clone()).collect();
        InstanceEntry { node: node.clone(), service, checks }
    };
    let mut instances: Vec<_> = services.into_values().map(instance).collect();
    instances.sort_by_key(|instance| std::cmp::Reverse(instance.condition()));
    instances
}

fn instance_table(visit: &PageRequest, instances: &[InstanceEntry], since: &FailingSince) -> Markup {
    html! {
        @if instances.is_empty() { p.muted { "No service instances." } } @else {
            table.list.stacked {
                tbody { @for instance in instances { (instance_line(visit, instance, since)) } }
            }
        }
    }
}

fn instance_line(visit: &PageRequest, instance: &InstanceEntry, since: &FailingSince) -> Markup {
    let service = &instance.service;
    let own: Vec<_> = instance.checks.iter().filter(|check| !check.service_id.is_empty()).cloned().collect();
    let state = match instance.worst_check() {
        None => html! { span.muted { (counted(own.len(), "check passing", "checks passing")) } },
        Some(check) if check.service_id.is_empty() => {
            html! { (failing_state(visit, check, since)) " " span.output { "due to a node check" } }
        }
        Some(check) => trouble(visit, check, since, ""),
    };
    html! {
        tr data-key={ "instance " (service.id) } {
            td.sign-column { (instance.condition().sign()) }
            td { a.row-link href=(visit.link(&["services", &service.service])) { (service.id) } }
            td.one-piece { code { (instance.address()) } }
            td.wide { (tag_list(&service.tags)) }
            td.fill {
                @if own.is_empty() { (state) } @else { details { summary { (state) } (check_list(&own, since, visit)) } }
            }
        }
    }
}

/// Renders a failing check's status, duration and output. A non-empty `subject` prefixes the output.
pub(crate) fn trouble(visit: &PageRequest, check: &CheckEntry, since: &FailingSince, subject: &str) -> Markup {
    let said = if check.first_line().is_empty() { &check.name } else { check.first_line() };
    html! {
        (failing_state(visit, check, since))
        // The output of the liveness check adds no information.
        @if !check.is_liveness() {
            " " span.output { @if !subject.is_empty() && subject != said { (subject) ": " } (said) }
        }
    }
}

fn failing_state(visit: &PageRequest, check: &CheckEntry, since: &FailingSince) -> Markup {
    let state = match check.condition() {
        Condition::Critical if check.is_liveness() => "unreachable",
        _ => check.state_words(),
    };
    html! {
        span.(check.urgency().class()) {
            (state) @if let Some(since) = since.of(check) { " for " (lasting(since, visit.now)) }
        }
    }
}

fn metadata(node: &NodeEntry) -> Markup {
    let mut pairs: Vec<_> = node.meta.iter().filter(|(_, value)| !value.is_empty()).collect();
    pairs.sort_unstable();
    html! {
        @if !pairs.is_empty() {
            section {
                h2 { "Metadata" }
                dl.pairs { @for (key, value) in pairs { dt { (key) } dd { code { (value) } } } }
            }
        }
    }
}

/// The reason why a node can be removed permanently. A running agent would register it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removable {
    AgentIsGone,
    HasNoAgent,
}

impl Removable {
    fn of(node_checks: &[CheckEntry]) -> Option<Self> {
        match node_checks.iter().find(|check| check.is_liveness()) {
            None => Some(Self::HasNoAgent),
            Some(check) if check.condition() == Condition::Critical => Some(Self::AgentIsGone),
            Some(_) => None,
        }
    }
}

/// Renders the form that removes the node, and describes the consequences.
fn remove_for_good(visit: &PageRequest, node: &str, instances: usize) -> Markup {
    html! {
        form method="post" action=(visit.link(&["nodes", node, "remove"])) {
            (visit.form_token.field())
            p {
                "Remove this node if it is permanently gone. "
                @if instances > 0 { "This deregisters " (counted(instances, "instance", "instances")) " from service discovery and " }
                @else { "This " }
                "releases the locks that the node holds."
            }
            button.danger { "Remove node" }
        }
    }
}

/// Removes a failed node from the gossip pool, which also removes it from the catalog.
pub(crate) async fn remove(visit: PageRequest, body: Bytes) -> Response {
    let name = visit.name().to_owned();
    let done = async {
        visit.form_token.accept(&body)?;
        let members: Vec<MemberBody> = visit.api.get_or_default(ApiTarget::new("/v1/agent/members")).await;
        // A node without an agent exists only in the catalog.
        if members.iter().any(|member| member.name == name) {
            let path = ApiTarget::new("/v1/agent/force-leave").segment(&name).parameter("prune", "");
            return visit.api.put(path, Bytes::new()).await;
        }
        let target = serde_json::json!({"Node": name}).to_string();
        visit.api.put(ApiTarget::new("/v1/catalog/deregister"), target).await
    };
    match done.await {
        Ok(_) => see_other(&visit.link(&["nodes"])),
        Err(failure) => visit.respond(Err(failure)).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::LIVENESS_CHECK;

    fn check(id: &str, service_id: &str, status: &str) -> CheckEntry {
        let (check_id, service_id, status) = (id.to_owned(), service_id.to_owned(), status.to_owned());
        CheckEntry { check_id, service_id, status, ..CheckEntry::default() }
    }

    #[test]
    fn an_instance_is_as_ill_as_its_node() {
        let service = |id: &str| (id.to_owned(), ServiceEntry { id: id.to_owned(), ..ServiceEntry::default() });
        let conditions = |node_status: &str| {
            let checks =
                [check("disk", "", node_status), check("a", "web-1", "passing"), check("b", "web-2", "warning")];
            let found = instances(&NodeEntry::default(), [service("web-1"), service("web-2")].into(), &checks);
            found.iter().map(|it| (it.service.id.clone(), it.condition().name())).collect::<Vec<_>>()
        };
        assert_eq!(conditions("passing"), [("web-2".into(), "warning"), ("web-1".into(), "passing")]);
        assert_eq!(conditions("critical"), [("web-1".into(), "critical"), ("web-2".into(), "critical")]);
    }

    #[test]
    fn only_a_node_that_stays_away_can_be_removed() {
        let removable = |id: &str, status: &str| Removable::of(&[check(id, "", status)]);
        assert_eq!(removable(LIVENESS_CHECK, "passing"), None);
        assert_eq!(removable(LIVENESS_CHECK, "critical"), Some(Removable::AgentIsGone));
        assert_eq!(removable("disk", "critical"), Some(Removable::HasNoAgent));
    }
}
