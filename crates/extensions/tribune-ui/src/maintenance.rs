//! Maintenance mode for any instance or node: a page that states the consequences and asks for a reason.

use axum::response::Response;
use bytes::Bytes;
use http::{Method, StatusCode};
use maud::{Html, html};
use tribune_api::QueryParameters;
use tribune_api::health::{HealthCheck, HealthEntry};
use tribune_api::maintenance::MaintenanceBody;
use tribune_api::summary::ServiceSummary;

use crate::api::{ApiFailure, ApiTarget, DecodedResponse, decode};
use crate::components::{Condition, StatusCounts, counted};
use crate::health::{HealthCheckExt, HealthEntryExt};
use crate::layout::{Content, Tab};
use crate::node::NodeDetails;
use crate::page_request::{PageRequest, see_other, with_parameters};
use crate::service::instance_link;
use crate::submitted_form::SubmittedForm;

/// A node, or one of its instances.
struct MaintenanceTarget<'a> {
    node: &'a str,
    /// The instance ID and its service's name. Both are empty for a node.
    id: &'a str,
    service: &'a str,
}

impl<'a> MaintenanceTarget<'a> {
    fn of(parameters: &'a QueryParameters) -> Self {
        let get = |name| parameters.get(name).unwrap_or_default();
        Self { node: get("node"), id: get("id"), service: get("service") }
    }

    fn link(&self, request: &PageRequest) -> String {
        with_parameters(
            &request.link(&["maintenance"]),
            &[("node", self.node), ("id", self.id), ("service", self.service)],
        )
    }

    /// Returns the page that shows the target.
    fn page(&self, request: &PageRequest) -> String {
        if self.id.is_empty() {
            return request.link(&["nodes", self.node]);
        }
        instance_link(request, self.service, self.node, self.id)
    }

    fn name(&self) -> String {
        if self.id.is_empty() { format!("node {}", self.node) } else { format!("{} on {}", self.id, self.node) }
    }

    fn is_in_maintenance(&self, checks: &[HealthCheck]) -> bool {
        checks.iter().any(|check| check.is_maintenance() && check.service_id == self.id)
    }

    fn button(&self, request: &PageRequest, checks: &[HealthCheck]) -> Html {
        let label = if self.is_in_maintenance(checks) { "End maintenance" } else { "Start maintenance" };
        html! { a.button href=(self.link(request)) aria-label={ (label) " of " (self.name()) } { (label) } }
    }
}

/// Renders the button that starts or ends the maintenance of an instance.
pub(crate) fn instance_button(request: &PageRequest, instance: &HealthEntry) -> Html {
    let node = &instance.node.node;
    let service = &instance.service;
    MaintenanceTarget { node, id: &service.id, service: &service.service }.button(request, &instance.checks)
}

/// Renders the button that starts or ends the maintenance of a node.
pub(crate) fn node_button(request: &PageRequest, node: &str, checks: &[HealthCheck]) -> Html {
    MaintenanceTarget { node, id: "", service: "" }.button(request, checks)
}

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let target = MaintenanceTarget::of(&request.query);
    let DecodedResponse { value: node, is_filtered, .. } = NodeDetails::load(request, target.node, None).await?;
    let affected: Vec<_> =
        node.instances.iter().filter(|it| target.id.is_empty() || it.service.id == target.id).collect();
    let (resource, name) = if target.id.is_empty() {
        ("node", target.node)
    } else if let Some(instance) = affected.first() {
        ("service", instance.service.service.as_str())
    } else if is_filtered {
        let text = format!("your token sees no instance {}, but lacks service:read on some there", target.name());
        return Err(ApiFailure::new(StatusCode::FORBIDDEN, text));
    } else {
        return Err(ApiFailure::new(StatusCode::NOT_FOUND, format!("there is no instance {}", target.name())));
    };
    request.api.require_write(resource, name).await?;

    let is_on = target.is_in_maintenance(&node.checks);
    let label = if is_on { "End maintenance" } else { "Start maintenance" };

    let body = html! {
        div.heading { h1 { (label) " of " (target.name()) "?" } }
        form.panel.form method="post" action=(target.link(request)) {
            (request.form_token.field())
            input type="hidden" name="enable" value=(!is_on);
            @if is_on {
                p {
                    "Instances return to DNS and to health queries in " (request.api.datacenter)
                    " if their checks pass, and neither they nor their node remain in maintenance."
                }
            } @else {
                (consequences(request, &affected, target.id.is_empty()).await)
                label { "Reason" input name="reason" required maxlength="200" autofocus placeholder="Shown next to the status and in the history"; }
            }
            div.buttons { button.primary { (label) } a.button href=(target.page(request)) { "Cancel" } }
        }
    };
    Ok(Content::new(if target.id.is_empty() { Tab::Nodes } else { Tab::Services }, label, body))
}

/// Says how many instances leave discovery, and which services would have none left.
async fn consequences(request: &PageRequest, affected: &[&HealthEntry], is_node: bool) -> Html {
    let services = request.api.get::<Vec<ServiceSummary>>(ApiTarget::new("/v1/tribune/services")).await;
    let is_usable = |it: &&&HealthEntry| matches!(it.condition(), Condition::Passing | Condition::Warning);
    let is_lost = |service: &&ServiceSummary| {
        let leaving = affected.iter().filter(is_usable).filter(|it| it.service.service == service.name).count();
        leaving > 0 && leaving >= StatusCounts::of(service).usable()
    };
    let lost: Vec<_> = services.iter().flat_map(|it| &it.value).filter(is_lost).map(|it| it.name.as_str()).collect();
    let is_partial = services.as_ref().is_ok_and(|response| response.is_filtered);

    html! {
        p {
            "This removes " @if is_node { "all instances on the node" } @else { "the instance" }
            " from DNS and from health queries in " (request.api.datacenter) " until the maintenance is ended, also across restarts."
            @if is_node { " Your token can see " (counted(affected.len(), "instance", "instances")) " there." }
        }
        @if let Err(failure) = &services { p.notice.warn { "It is unknown whether other instances remain: " (failure.text) } }
        @if !lost.is_empty() {
            p.notice.warn role="alert" {
                (Condition::Warning.sign()) "No healthy instance would be left of " strong { (lost.join(", ")) }
                @if is_partial { ", as far as your token can see" } "."
            }
        }
    }
}

/// Starts or ends maintenance. The servers pass the change on to the agent that owns the target.
pub(crate) async fn submit(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let target = MaintenanceTarget::of(&request.query);
    let receipt = async {
        let get = |name| fields.get(name).unwrap_or_default();
        let pairs =
            [("node", target.node), ("service-id", target.id), ("enable", get("enable")), ("reason", get("reason"))];
        let path = ApiTarget::new(&with_parameters("/v1/tribune/maintenance", &pairs));
        Ok(decode::<MaintenanceBody>(&request.api.call(Method::PUT, path, Bytes::new()).await?)?.value)
    };

    let body = html! {
        section.empty {
            h1 { "Saved, but not confirmed by the agent" }
            p { "Discovery already reflects the change. The agent on " (target.node) " has not responded, and will apply the change when it is reachable again." }
            p { a.button.primary href=(target.page(&request)) { "Continue" } }
        }
    };
    match receipt.await {
        Ok(MaintenanceBody { confirmed: true }) => see_other(&target.page(&request)),
        unconfirmed => request.respond(unconfirmed.map(|_| Content::new(Tab::None, "Maintenance", body))).await,
    }
}
