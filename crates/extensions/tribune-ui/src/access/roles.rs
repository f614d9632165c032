//! The list of roles, and a role's page.

use axum::response::Response;
use maud::{Html, html};
use tribune_api::acl::RoleEntry;

use super::role_draft::RoleDraft;
use super::{
    PAGE_LINES, grants, list_page, object_actions, object_page, object_path, open_editor, read, respond, tokens,
};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Pages, panel};
use crate::editor;
use crate::page_request::PageRequest;
use crate::submitted_form::SubmittedForm;

pub(super) async fn list(request: PageRequest) -> Response {
    let content = async {
        let roles: Vec<RoleEntry> = read(&request, ApiTarget::new("/v1/acl/roles")).await?;
        let pages = Pages::of(&request, roles.len(), PAGE_LINES);
        let body = html! {
            section.panel {
                @if roles.is_empty() { p.note { "No roles yet. A role bundles policies and identities that several tokens share." } }
                @else { (table(&request, &roles[pages.range()])) }
            }
            (pages.links(&request))
        };
        Ok(list_page(&request, "roles", Some("Create role"), body).await)
    };
    respond(&request, content.await).await
}

/// Renders the roles that link to a policy. They are not paginated, because the page's parameter belongs to its tokens.
pub(super) async fn with_policy(request: &PageRequest, id: &str) -> Result<Html, ApiFailure> {
    let roles: Vec<RoleEntry> = read(request, ApiTarget::new("/v1/acl/roles").parameter("policy", id)).await?;
    let body = html! { @if roles.is_empty() { p.note { "No role links to it." } } @else { (table(request, &roles)) } };
    Ok(panel("Roles", html! {}, body))
}

fn table(request: &PageRequest, roles: &[RoleEntry]) -> Html {
    html! {
        table.list.stacked {
            thead { tr { th { "Role" } th { "Description" } th { "Permissions from" } } }
            tbody { @for role in roles { tr {
                td { a.row-link href=(request.link(&["access", "roles", &role.id])) { (role.name) } }
                td { (role.description) }
                td.fill { (grants::list(&role.grants, request)) }
            } } }
        }
    }
}

pub(super) async fn show(request: PageRequest) -> Response {
    if let Some(editor) = open_editor::<RoleDraft>(&request).await {
        return editor;
    }
    let content = async {
        let role: RoleEntry = read(&request, object_path(&request, "role")).await?;
        let body = html! {
            section.panel { div.padded { dl.pairs {
                dt { "ID" } dd { code { (role.id) } }
                @if !role.description.is_empty() { dt { "Description" } dd { (role.description) } }
                dt { "Permissions from" } dd { (grants::list(&role.grants, &request)) }
            } } }
            (tokens::users(&request, "role", &role.id).await?)
        };

        let actions =
            object_actions(&request, "roles", true, "Every token with this role loses its permissions at once.").await;
        Ok(object_page(&request, "roles", &role.name, actions, body))
    };
    respond(&request, content.await).await
}

pub(super) async fn save(form: SubmittedForm) -> Response {
    editor::submit::<RoleDraft>(&form).await
}
