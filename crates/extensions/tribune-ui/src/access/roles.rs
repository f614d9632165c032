//! The role pages.

use axum::response::Response;
use http::Method;
use maud::html;
use serde_json::json;
use tribune_api::acl::{AclLink, RoleEntry};

use super::{NEW, PAGE_LINES, field, form_buttons, list_page, object_actions, object_form, object_page, object_path};
use super::{description_field, grants, read, read_object, require_unchanged, respond, tokens, wants_form};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::Pages;
use crate::layout::Content;
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

pub(super) async fn list(request: PageRequest) -> Response {
    let content = async {
        let roles: Vec<RoleEntry> = read(&request, ApiTarget::new("/v1/acl/roles")).await?;
        let pages = Pages::of(&request, roles.len(), PAGE_LINES);
        let body = html! {
            section.panel {
                @if roles.is_empty() { p.note { "No roles yet. A role bundles policies and identities that several tokens share." } } @else {
                    table.list.stacked {
                        thead { tr { th { "Role" } th { "Description" } th { "Permissions from" } } }
                        tbody { @for role in &roles[pages.range()] { tr {
                            td { a.row-link href=(request.link(&["access", "roles", &role.id])) { (role.name) } }
                            td { (role.description) }
                            td.fill { (grants::list(&role.grants, &request)) }
                        } } }
                    }
                }
            }
            (pages.links(&request))
        };
        Ok(list_page(&request, "roles", Some("Create role"), body).await)
    };
    respond(&request, content.await).await
}

async fn load(request: &PageRequest) -> Result<RoleEntry, ApiFailure> {
    if request.name() == NEW {
        Ok(RoleEntry::default())
    } else {
        read_object(request, object_path(request, "role"), |_| true).await
    }
}

pub(super) async fn show(request: PageRequest) -> Response {
    let content = async {
        let role = load(&request).await?;
        if wants_form(&request).await? {
            return form(&request, &role, None).await;
        }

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

async fn form(request: &PageRequest, role: &RoleEntry, error: Option<&ApiFailure>) -> Result<Content, ApiFailure> {
    let is_new = request.name() == NEW;
    let fields = html! {
        label { "Name" input name="name" value=(role.name) required autofocus spellcheck="false"; }
        label { "Description" input name="description" value=(role.description); }
        (grants::form_fields(&role.grants, request, false).await?)
        (form_buttons(request, "roles", if is_new { "Create role" } else { "Save" }))
    };
    let title = if is_new { "Create a role".to_owned() } else { format!("Edit {}", role.name) };
    Ok(object_page(request, "roles", &title, html! {}, object_form(request, "roles", &role.hash, error, fields)))
}

pub(super) async fn save(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let done = async {
        let current = load(&request).await?;
        let name = field(&fields, "name");
        let description = description_field(&fields, &current.description);
        let role = RoleEntry { name, description, grants: grants::from_form(&request, &fields), ..current };
        let written = async {
            require_unchanged(&fields, &role.hash)?;
            request.api.send_json::<AclLink>(Method::PUT, object_path(&request, "role"), &json!(role)).await
        };
        Ok(match written.await {
            Ok(saved) => see_other(&request.link(&["access", "roles", &saved.id])),
            Err(failure) => respond(&request, form(&request, &role, Some(&failure)).await).await,
        })
    };
    match done.await {
        Ok(response) => response,
        Err(failure) => respond(&request, Err(failure)).await,
    }
}
