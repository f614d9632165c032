//! The list of policies, and a policy's page.

use axum::response::Response;
use maud::html;
use tribune_api::acl::PolicyEntry;

use super::policy_draft::PolicyDraft;
use super::{
    PAGE_LINES, list_page, object_actions, object_page, object_path, open_editor, read, respond, roles, tokens,
};
use crate::api::ApiTarget;
use crate::components::{Pages, panel};
use crate::editor;
use crate::page_request::PageRequest;
use crate::submitted_form::SubmittedForm;

/// Lists the datacenters in which a policy applies.
pub(super) fn scope(datacenters: &[String]) -> String {
    if datacenters.is_empty() { "all".to_owned() } else { datacenters.join(", ") }
}

pub(super) async fn list(request: PageRequest) -> Response {
    let content = async {
        let policies: Vec<PolicyEntry> = read(&request, ApiTarget::new("/v1/acl/policies")).await?;
        let pages = Pages::of(&request, policies.len(), PAGE_LINES);
        let body = html! {
            section.panel { table.list.stacked {
                thead { tr { th { "Policy" } th { "Description" } th.wide { "Datacenters" } } }
                tbody { @for policy in &policies[pages.range()] { tr {
                    td { a.row-link href=(request.link(&["access", "policies", &policy.id])) { (policy.name) } }
                    td.fill { (policy.description) }
                    td.wide { (scope(policy.datacenters.as_deref().unwrap_or_default())) }
                } } }
            } }
            (pages.links(&request))
        };
        Ok(list_page(&request, "policies", Some("Create policy"), body).await)
    };
    respond(&request, content.await).await
}

pub(super) async fn show(request: PageRequest) -> Response {
    if let Some(editor) = open_editor::<PolicyDraft>(&request).await {
        return editor;
    }
    let content = async {
        let policy: PolicyEntry = read(&request, object_path(&request, "policy")).await?;
        let body = html! {
            section.panel { div.padded { dl.pairs {
                dt { "ID" } dd { code { (policy.id) } }
                @if !policy.description.is_empty() { dt { "Description" } dd { (policy.description) } }
                dt { "Datacenters" } dd { (scope(policy.datacenters.as_deref().unwrap_or_default())) }
            } } }
            (panel("Rules", html! {}, html! { pre.value { (policy.rules.as_deref().unwrap_or_default().trim()) } }))
            (roles::with_policy(&request, &policy.id).await?)
            (tokens::users(&request, "policy", &policy.id).await?)
        };

        let consequence = "Every token and role with this policy loses its permissions at once.";
        Ok(object_page(
            &request,
            "policies",
            &policy.name,
            object_actions(&request, "policies", true, consequence).await,
            body,
        ))
    };
    respond(&request, content.await).await
}

pub(super) async fn save(form: SubmittedForm) -> Response {
    editor::submit::<PolicyDraft>(&form).await
}
