//! The node page: its checks, its service instances and their past.

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::agent::MemberBody;
use tribune_api::catalog::{NodeBody, NodeService, NodeServices};
use tribune_api::health::{HealthCheck, HealthEntry};

use crate::api::{ApiFailure, ApiTarget, DecodedResponse, FOLLOW_WAIT};
use crate::components::{Condition, cancel_button, counted, dialog, pairs, panel};
use crate::health::{FailingSince, HealthCheckExt, HealthEntryExt, RankColumns, combined_condition};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;
use crate::permissions::HiddenEntries;
use crate::service::{InstanceList, InstancesOf, check_list, instance_link, instance_state};
use crate::submitted_form::SubmittedForm;
use crate::timeline::StateTimeline;
use crate::{federation, history, maintenance};

/// A node with everything on it.
pub(crate) struct NodeDetails {
    node: NodeBody,
    /// The checks of the node and of its instances, worst first.
    pub(crate) checks: Vec<HealthCheck>,
    pub(crate) instances: Vec<HealthEntry>,
}

impl NodeDetails {
    /// Reads a node, after waiting for a change if the page version is `known`.
    pub(crate) async fn load(
        request: &PageRequest,
        name: &str,
        known: Option<&str>,
    ) -> Result<DecodedResponse<Self>, ApiFailure> {
        let path = ApiTarget::new("/v1/health/node").segment(name);
        let mut checks = request.api.follow::<Vec<HealthCheck>>(path, known, FOLLOW_WAIT).await?;
        let found = request.api.get::<Option<NodeServices>>(ApiTarget::new("/v1/catalog/node").segment(name)).await?;
        let Some(NodeServices { node, services }) = found.value else {
            let text = format!("datacenter {} has no node {name} visible to your token", request.api.datacenter);
            return Err(ApiFailure::new(StatusCode::NOT_FOUND, text));
        };
        // A hidden instance need not have checks.
        checks.is_filtered |= found.is_filtered;
        Ok(checks.map(|mut checks| {
            checks.sort_by_key(|check| std::cmp::Reverse(check.condition()));
            Self { instances: instances(&node, services, &checks), node, checks }
        }))
    }
}

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let name = request.name();
    let DecodedResponse { value, index, age, is_filtered } =
        NodeDetails::load(request, name, request.known.as_deref()).await?;
    let request = &request.after_wait();
    let NodeDetails { mut node, checks, mut instances } = value;
    let hidden = HiddenEntries::find(request, is_filtered, &["service"]).await;
    let list = InstanceList::select(request, InstancesOf::Node, &mut instances);
    let instances = list.all();
    // This is for feature detection by programs. A reader would mistake it for the agent's version.
    node.meta.remove("consul-version");
    let since = FailingSince::of_node(&request.api, name).await;
    let own: Vec<_> = checks.iter().filter(|check| check.service_id.is_empty()).cloned().collect();
    let mut services: Vec<_> = list.shown().iter().map(|instance| instance.service.service.as_str()).collect();
    services.sort_unstable();
    services.dedup();

    let (timeline, may_write, writable, removal) = tokio::join!(
        StateTimeline::of_node(request, checks.iter().filter_map(|check| since.of(check)).min()),
        request.api.may_write("node", name),
        request.api.may_write_each("service", &services),
        removal(request, &own, instances.len(), hidden),
    );
    let of_node = combined_condition(own.iter().map(HealthCheck::condition));

    let body = html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(request.link(&["nodes"])) { "Nodes" } }
        div.heading {
            h1 { (instances.iter().map(HealthEntry::condition).fold(of_node, Ord::max).sign()) (node.node) }
            p.muted { code { (node.address) } " · " (hidden.count(instances.len(), "instance", "instances")) }
            div.buttons { @if may_write { (maintenance::node_button(request, name, &own)) } (removal) }
        }
        @if Removable::of(&own) == Some(Removable::AgentIsGone) && of_node != Condition::Maintenance {
            p.notice.bad { (Condition::Critical.sign()) strong { "This node's agent is not responding." } }
        }
        (hidden.notice("instances", html! { "It needs " code { "service:read" } " on their services." }))
        div.columns {
            div { (list.section(instance_table(request, &list, &since, &writable))) (timeline.section(request, instances, &[])) }
            aside {
                (panel("Node checks", html! {}, html! {
                    @if own.is_empty() { p.note { "None. This node has no agent." } } @else { div.padded { (check_list(&own, &since, request)) } }
                }))
                @if node.meta.values().any(|value| !value.is_empty()) { (panel("Metadata", html! {}, html! { div.padded { (pairs(&node.meta)) } })) }
                (history::section(request, &timeline.page, &[("node", name)]))
            }
        }
    };

    let version = format!("{index}/{}", federation::refresh_period());
    Ok(Content::new(Tab::Nodes, name, body).following(version, age).polled_if(timeline.lags_behind(index)))
}

/// Returns the node's instances, worst first. Each includes the node's checks, because it fails when the node does.
fn instances(node: &NodeBody, services: BTreeMap<String, NodeService>, checks: &[HealthCheck]) -> Vec<HealthEntry> {
    let (of_node, of_instances): (Vec<_>, Vec<_>) = checks.iter().partition(|check| check.service_id.is_empty());
    let instance = |service: NodeService| {
        let own = of_instances.iter().filter(|check| check.service_id == service.id);
        let checks = of_node.iter().chain(own).map(|check| (*check).clone()).collect();
        HealthEntry { node: node.clone(), service, checks, traffic: None }
    };
    let mut instances: Vec<_> = services.into_values().map(instance).collect();
    instances.sort_by_key(|instance| std::cmp::Reverse(instance.condition()));
    instances
}

/// Renders the instances. `writable` names the services whose maintenance the user may change.
fn instance_table(request: &PageRequest, list: &InstanceList<'_>, since: &FailingSince, writable: &[&str]) -> Html {
    let columns = RankColumns::of(list.all());
    let line = |instance: &HealthEntry| {
        let service = &instance.service;
        let own: Vec<_> = instance.checks.iter().filter(|check| !check.service_id.is_empty()).cloned().collect();
        let link = instance_link(request, &service.service, &instance.node.node, &service.id);
        html! {
            tr data-key={ "instance " (service.id) } aria-current=[list.current(instance)] {
                td.name {
                    (instance.condition().sign()) a.row-link href=(link) { (service.id) }
                    div { (list.tags(instance)) }
                }
                td.one-piece { code.muted { (instance.address()) } }
                (columns.cells(instance))
                td.fill { details { summary { (instance_state(request, instance, since)) } (check_list(&own, since, request)) (pairs(&service.meta)) } }
                td.action { @if writable.contains(&service.service.as_str()) { (maintenance::instance_button(request, instance)) } }
            }
        }
    };
    html! {
        table.list.stacked.instances {
            thead { tr { th { "Instance" } th { "Address" } (columns.headings()) th { "Status" } th { span.hidden { "Actions" } } } }
            tbody { @for instance in list.shown() { (line(instance)) } }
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
    fn of(node_checks: &[HealthCheck]) -> Option<Self> {
        match node_checks.iter().find(|check| check.is_liveness()) {
            None => Some(Self::HasNoAgent),
            Some(check) if check.condition() == Condition::Critical => Some(Self::AgentIsGone),
            Some(_) => None,
        }
    }
}

/// Renders the dialog that removes the node, if that is possible and allowed.
async fn removal(request: &PageRequest, node_checks: &[HealthCheck], instances: usize, hidden: HiddenEntries) -> Html {
    let is_offered = match Removable::of(node_checks) {
        Some(Removable::HasNoAgent) => request.api.may_write("node", request.name()).await,
        // Only a member of the node's own gossip pool can remove it from there.
        Some(Removable::AgentIsGone) => !request.api.is_remote && request.api.may_write("operator", "").await,
        None => false,
    };

    let form = html! {
        form method="post" action=(request.link(&["nodes", request.name(), "remove"])) {
            (request.form_token.field())
            p {
                "Remove " strong { (request.name()) } " only if it is permanently gone. This deregisters "
                (counted(instances, "instance", "instances")) @if hidden.any() { " and all that are hidden from your token," }
                " and releases the locks that the node holds."
            }
            div.buttons { button.danger { "Remove node" } (cancel_button("remove")) }
        }
    };
    html! { @if is_offered { (dialog("Remove", "remove", form)) } }
}

/// Removes a failed node from the gossip pool, which also removes it from the catalog.
pub(crate) async fn remove(SubmittedForm { request, .. }: SubmittedForm) -> Response {
    let name = request.name();
    let done = async {
        // The agent's members are those of its own datacenter, where the same name is another host.
        let members: Vec<MemberBody> = if request.api.is_remote {
            Vec::new()
        } else {
            request.api.get(ApiTarget::new("/v1/agent/members")).await?.value
        };

        // A node without an agent exists only in the catalog.
        if members.iter().any(|member| member.name == name) {
            request
                .api
                .put(ApiTarget::new("/v1/agent/force-leave").segment(name).parameter("prune", ""), Bytes::new())
                .await?;
        } else {
            request
                .api
                .put(ApiTarget::new("/v1/catalog/deregister"), serde_json::json!({"Node": name}).to_string())
                .await?;
        }
        Ok(request.link(&["nodes"]))
    };
    request.redirect(done.await).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::LIVENESS_CHECK;

    fn check(id: &str, service_id: &str, status: &str) -> HealthCheck {
        let check_id = id.to_owned();
        let service_id = service_id.to_owned();
        let status = status.to_owned();
        HealthCheck { check_id, service_id, status, ..HealthCheck::default() }
    }

    #[test]
    fn instance_status_includes_node_checks() {
        let service = |id: &str| (id.to_owned(), NodeService { id: id.to_owned(), ..NodeService::default() });
        let conditions = |node_status: &str| {
            let checks =
                [check("disk", "", node_status), check("a", "web-1", "passing"), check("b", "web-2", "warning")];
            let found = instances(&NodeBody::default(), [service("web-1"), service("web-2")].into(), &checks);
            found.iter().map(|it| (it.service.id.clone(), it.condition().name())).collect::<Vec<_>>()
        };
        assert_eq!(conditions("passing"), [("web-2".into(), "warning"), ("web-1".into(), "passing")]);
        assert_eq!(conditions("critical"), [("web-1".into(), "critical"), ("web-2".into(), "critical")]);
    }

    #[test]
    fn node_with_a_live_agent_is_not_removable() {
        let removable = |id: &str, status: &str| Removable::of(&[check(id, "", status)]);
        assert_eq!(removable(LIVENESS_CHECK, "passing"), None);
        assert_eq!(removable(LIVENESS_CHECK, "critical"), Some(Removable::AgentIsGone));
        assert_eq!(removable("disk", "critical"), Some(Removable::HasNoAgent));
    }
}
