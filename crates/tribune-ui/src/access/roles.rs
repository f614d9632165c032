//! The role pages.

use axum::response::Response;
use bytes::Bytes;
use http::Method;
use maud::html;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::grants::{ObjectLink, TokenGrants};
use super::{NEW, PAGE_LINES, field, form_buttons, list_page, object_actions, object_form, object_page, object_path};
use super::{description_field, read, read_object, require_unchanged, respond, tokens, wants_form};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::Pages;
use crate::layout::Content;
use crate::page_request::{PageRequest, see_other};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedRole {
    #[serde(rename = "ID", skip_serializing)]
    id: String,
    name: String,
    description: String,
    #[serde(flatten)]
    grants: TokenGrants,
    #[serde(skip_serializing)]
    hash: String,
}

pub(super) async fn list(visit: PageRequest) -> Response {
    let content = async {
        let roles: Vec<ListedRole> = read(&visit, ApiTarget::new("/v1/acl/roles")).await?;
        let pages = Pages::of(&visit, roles.len(), PAGE_LINES);
        let body = html! {
            section.panel {
                @if roles.is_empty() { p.note { "No roles yet. A role bundles policies and identities that several tokens share." } } @else {
                    table.list.stacked {
                        thead { tr { th { "Role" } th { "Description" } th { "Permissions from" } } }
                        tbody { @for role in &roles[pages.range()] { tr {
                            td { a.row-link href=(visit.link(&["access", "roles", &role.id])) { (role.name) } }
                            td { (role.description) }
                            td.fill { (role.grants.list(&visit)) }
                        } } }
                    }
                }
            }
            (pages.links(&visit))
        };
        Ok(list_page(&visit, "roles", Some("Create role"), body).await)
    };
    respond(&visit, content.await).await
}

async fn load(visit: &PageRequest) -> Result<ListedRole, ApiFailure> {
    if visit.name() == NEW {
        Ok(ListedRole::default())
    } else {
        read_object(visit, object_path(visit, "role"), |_| true).await
    }
}

pub(super) async fn show(visit: PageRequest) -> Response {
    let content = async {
        let role = load(&visit).await?;
        if wants_form(&visit).await? {
            return form(&visit, &role, None).await;
        }
        let body = html! {
            section.panel { div.padded { dl.pairs {
                dt { "ID" } dd { code { (role.id) } }
                @if !role.description.is_empty() { dt { "Description" } dd { (role.description) } }
                dt { "Permissions from" } dd { (role.grants.list(&visit)) }
            } } }
            (tokens::users(&visit, "role", &role.id).await?)
        };
        let actions =
            object_actions(&visit, "roles", true, "Every token with this role loses its permissions at once.").await;
        Ok(object_page(&visit, "roles", &role.name, actions, body))
    };
    respond(&visit, content.await).await
}

async fn form(visit: &PageRequest, role: &ListedRole, error: Option<&ApiFailure>) -> Result<Content, ApiFailure> {
    let is_new = visit.name() == NEW;
    let fields = html! {
        label { "Name" input name="name" value=(role.name) required autofocus spellcheck="false"; }
        label { "Description" input name="description" value=(role.description); }
        (role.grants.form_fields(visit, false).await?)
        (form_buttons(visit, "roles", if is_new { "Create role" } else { "Save" }))
    };
    let title = if is_new { "Create a role".to_owned() } else { format!("Edit {}", role.name) };
    Ok(object_page(visit, "roles", &title, html! {}, object_form(visit, "roles", &role.hash, error, fields)))
}

pub(super) async fn save(visit: PageRequest, body: Bytes) -> Response {
    let done = async {
        let fields = visit.form_token.accept(&body)?;
        let current = load(&visit).await?;
        let name = field(&fields, "name");
        let description = description_field(&fields, &current.description);
        let role = ListedRole { name, description, grants: TokenGrants::from_form(&visit, &fields), ..current };
        let written = async {
            require_unchanged(&fields, &role.hash)?;
            visit.api.send_json::<ObjectLink>(Method::PUT, object_path(&visit, "role"), &json!(role)).await
        };
        Ok(match written.await {
            Ok(saved) => see_other(&visit.link(&["access", "roles", &saved.id])),
            Err(failure) => respond(&visit, form(&visit, &role, Some(&failure)).await).await,
        })
    };
    match done.await {
        Ok(response) => response,
        Err(failure) => respond(&visit, Err(failure)).await,
    }
}
