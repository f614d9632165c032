//! The access pages: tokens, policies, roles, and explanations of access decisions. This file has what they share.

mod explain;
mod grants;
mod policies;
mod policy_draft;
mod role_draft;
mod roles;
mod tokens;

use std::sync::Arc;

use axum::Router;
use axum::response::Response;
use axum::routing::{get, post};
use bytes::Bytes;
use http::{Method, StatusCode};
use maud::{Html, html};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tribune_api::QueryParameters;
use tribune_api::acl::{AclLink, ExpandedTokenEntry};
use tribune_api::operator::AclReplicationBody;

use crate::Site;
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{cancel_button, copyable, dialog};
use crate::editor::{self, ABSENT_VERSION, EditDraft, EditorLinks};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;
use crate::submitted_form::SubmittedForm;

/// Number of rows per page.
const PAGE_LINES: usize = 100;
/// The ID in the path of the form that creates an object.
const NEW: &str = "new";
/// The IDs of the built-in policies and of the anonymous token start with this. They cannot be deleted.
const BUILT_IN: &str = "00000000-0000-0000-0000-0000000000";

pub(crate) fn routes() -> Router<Arc<Site>> {
    Router::new()
        .route("/{dc}/access", get(tokens::list))
        .route("/{dc}/access/tokens", get(tokens::list))
        .route("/{dc}/access/tokens/{id}", get(tokens::show).post(tokens::save))
        .route("/{dc}/access/tokens/{id}/delete", post(|form| delete(form, "token", "tokens")))
        .route("/{dc}/access/policies", get(policies::list))
        .route("/{dc}/access/policies/{id}", get(policies::show).post(policies::save))
        .route("/{dc}/access/policies/{id}/delete", post(|form| delete(form, "policy", "policies")))
        .route("/{dc}/access/roles", get(roles::list))
        .route("/{dc}/access/roles/{id}", get(roles::show).post(roles::save))
        .route("/{dc}/access/roles/{id}/delete", post(|form| delete(form, "role", "roles")))
        .route("/{dc}/access/check", get(explain::show))
}

/// Reads ACL objects, including the user's latest change. Never waits for secrets from the primary datacenter.
async fn read<T: DeserializeOwned>(request: &PageRequest, path: ApiTarget) -> Result<T, ApiFailure> {
    Ok(request.api.get_latest(path.parameter("no-wait", "")).await?.value)
}

/// Returns the datacenter in which the page's object is edited. A secondary's replica of a global object may be out of
/// date, and saving it would undo the changes that it lacks.
async fn home_datacenter(request: &PageRequest, is_global: bool) -> Result<String, ApiFailure> {
    let mut primary = String::new();
    if is_global {
        primary = read::<AclReplicationBody>(request, ApiTarget::new("/v1/acl/replication")).await?.source_datacenter;
    }
    Ok(if primary.is_empty() { request.api.datacenter.clone() } else { primary })
}

/// Reads the page's object. Fails if the request is to edit it, and this datacenter has only a replica.
async fn read_object<T: DeserializeOwned>(
    request: &PageRequest,
    path: ApiTarget,
    is_global: fn(&T) -> bool,
) -> Result<T, ApiFailure> {
    // A write is decided on this read, and would wait for a leader anyway. A stale one could hide a recent change.
    let object = if request.is_submission {
        request.api.get_current(path.parameter("no-wait", "")).await?.value
    } else {
        read(request, path).await?
    };
    let is_edited = request.is_submission || request.query.has_flag("edit");
    match home_datacenter(request, is_edited && is_global(&object)).await? {
        home if home == request.api.datacenter => Ok(object),
        home => Err(ApiFailure::new(StatusCode::CONFLICT, format!("this is a replica: edit the original in {home}"))),
    }
}

/// Reads the policy or role that is being edited, or returns `None` if it is new or has been deleted.
async fn find_edited<T: DeserializeOwned>(request: &PageRequest, kind: &str) -> Result<Option<T>, ApiFailure> {
    if request.name() == NEW {
        return Ok(None);
    }
    // Without a version, the request only opens an editor, and has no edit to rescue.
    let has_edit = request.is_submission || editor::base_version(request).is_some();
    match read_object(request, object_path(request, kind), |_| true).await {
        Err(failure) if failure.status == StatusCode::NOT_FOUND && has_edit => Ok(None),
        object => object.map(Some),
    }
}

/// Writes a policy or role, and returns its ID. `is_same` returns whether a stored one has the same contents.
///
/// The API has no check-and-set for these, so a change between the editor's last read and this write is overwritten.
async fn write_edited<T: Serialize + DeserializeOwned>(
    request: &PageRequest,
    kind: &str,
    version: &str,
    object: &T,
    is_same: impl FnOnce(T) -> bool,
) -> Result<String, ApiFailure> {
    let body = json!(object);
    let path = write_path(request, kind, version != ABSENT_VERSION);
    let failure = match request.api.send_json::<AclLink>(Method::PUT, path, &body).await {
        Ok(saved) => return Ok(saved.id),
        Err(failure) if version != ABSENT_VERSION => return Err(failure),
        Err(failure) => failure,
    };

    // The name is taken if an earlier submission of this form has created the object. The primary is sure to have it.
    let primary = request.api_in(&home_datacenter(request, true).await.unwrap_or(request.api.datacenter.clone()));
    let path =
        ApiTarget::new("/v1/acl").segment(kind).segment("name").segment(body["Name"].as_str().unwrap_or_default());
    let Ok(found) = primary.get_current::<serde_json::Value>(path).await else { return Err(failure) };
    let id = found.value["ID"].as_str().unwrap_or_default().to_owned();
    if serde_json::from_value(found.value).is_ok_and(is_same) { Ok(id) } else { Err(failure) }
}

/// Returns the API path that updates the page's object, or creates one if that is not stored.
fn write_path(request: &PageRequest, kind: &str, is_stored: bool) -> ApiTarget {
    if is_stored { object_path(request, kind) } else { ApiTarget::new("/v1/acl").segment(kind) }
}

/// Responds with the editor of the page's policy or role, or returns `None` if the request is not for that.
async fn open_editor<D: EditDraft>(request: &PageRequest) -> Option<Response> {
    let opened = match wants_form(request).await {
        Ok(false) => return None,
        Ok(true) if request.name() == NEW => Ok(editor::open_new::<D>(request).await),
        Ok(true) => editor::open::<D>(request).await,
        Err(failure) => Err(failure),
    };
    Some(match opened {
        Ok(response) => response,
        Err(failure) => respond(request, Err(failure)).await,
    })
}

/// Returns where the form of the page's object leads. `section` is the path of its list.
fn editor_links(request: &PageRequest, section: &str) -> EditorLinks {
    let action = request.link(&["access", section, request.name()]);
    let back = if request.name() == NEW { request.link(&["access", section]) } else { action.clone() };
    EditorLinks { action, back }
}

/// Responds with a page, or explains how to enable ACLs.
async fn respond(request: &PageRequest, content: Result<Content, ApiFailure>) -> Response {
    let disabled = html! {
        section.empty {
            h1 { "ACLs are disabled" }
            p { "Anyone who can reach this agent can read and change everything. Enable ACLs in the configuration of every server:" }
            (copyable("acl { enabled = true default_policy = \"deny\" }"))
            p { "Then create the management token and give each agent its tokens, by running this on every host:" }
            (copyable("tribune acl setup"))
        }
    };
    match content {
        Err(failure) if failure.status == StatusCode::UNAUTHORIZED => {
            request.respond(Ok(Content::new(Tab::Access, "Access", disabled))).await
        }
        content => request.respond(content).await,
    }
}

/// Renders a list page below the links to its siblings. `create` labels the button that adds an object.
async fn list_page(request: &PageRequest, section: &str, create: Option<&str>, body: Html) -> Content {
    const SECTIONS: [(&str, &str); 4] =
        [("tokens", "Tokens"), ("policies", "Policies"), ("roles", "Roles"), ("check", "Check a permission")];
    let may_write = create.is_some() && request.api.may_write("acl", "").await;

    let body = html! {
        div.heading {
            h1 { "Access" }
            @if may_write && let Some(label) = create {
                div.buttons { a.button.primary href=(request.link(&["access", section, NEW])) { (label) } }
            }
        }
        nav.filters aria-label="Access" { div.choice { @for (path, label) in SECTIONS {
            a href=(request.link(&["access", path])) aria-current=[(path == section).then_some("page")] { (label) }
        } } }
        (body)
    };
    Content::new(Tab::Access, "Access", body)
}

/// Renders a page about one object. `section` is the path of its list.
fn object_page(request: &PageRequest, section: &str, title: &str, actions: Html, body: Html) -> Content {
    let body = html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(request.link(&["access", section])) { "Access / " (section) } }
        div.heading { h1 { (title) } div.buttons { (actions) } }
        (body)
    };
    Content::new(Tab::Access, title, body)
}

/// Renders the Edit and Delete buttons of the page's object, if the user may use them.
async fn object_actions(request: &PageRequest, section: &str, is_global: bool, consequence: &str) -> Html {
    let form = html! {
        form method="post" action=(request.link(&["access", section, request.name(), "delete"])) {
            (request.form_token.field())
            @if is_used_by_own_token(request).await {
                (editor::warning(html! { strong { "Your own token uses this. " } "You may lose your access, also to this page." }))
            }
            p { (consequence) " This cannot be undone." }
            div.buttons { button.danger { "Delete permanently" } (cancel_button("delete")) }
        }
    };
    actions_with_deletion(request, section, is_global, form).await
}

/// Like [`object_actions`], with `deletion` in the dialog of the Delete button.
async fn actions_with_deletion(request: &PageRequest, section: &str, is_global: bool, deletion: Html) -> Html {
    let home = home_datacenter(request, is_global).await.unwrap_or_else(|_| request.api.datacenter.clone());
    html! {
        @if request.api.may_write("acl", "").await {
            a.button.primary href={ (request.link_in(&home, &["access", section, request.name()])) "?edit" } {
                "Edit" @if home != request.api.datacenter { " in " (home) }
            }
            @if !request.name().starts_with(BUILT_IN) { (dialog("Delete", "delete", deletion)) }
        }
    }
}

/// Returns whether the page's object is a role of the user's token, or a policy that it has directly or through a role.
async fn is_used_by_own_token(request: &PageRequest) -> bool {
    let path = ApiTarget::new("/v1/acl/token/self").parameter("expanded", "true").parameter("no-wait", "");
    let own: ExpandedTokenEntry = request.own_api().get_or_default(path).await;
    let policies = own.expanded_policies.iter().map(|policy| &policy.id);
    let roles = own.token.grants.roles.iter().map(|role| &role.id);
    policies.chain(roles).any(|id| id.eq_ignore_ascii_case(request.name()))
}

/// Returns whether the request is for the form of an object. Fails if the user may not submit it.
async fn wants_form(request: &PageRequest) -> Result<bool, ApiFailure> {
    if request.name() != NEW && !request.query.has_flag("edit") {
        return Ok(false);
    }
    request.api.require_write("acl", "").await.map(|()| true)
}

/// Renders the form of the page's object. `hash` identifies the version that the user is editing.
fn object_form(request: &PageRequest, section: &str, hash: &str, notice: Html, fields: Html) -> Html {
    html! {
        (notice)
        form.panel.form method="post" action=(request.link(&["access", section, request.name()])) {
            (request.form_token.field())
            input type="hidden" name="hash" value=(editor::base_version(request).unwrap_or(hash));
            (fields)
        }
    }
}

/// Renders the submit and Cancel buttons of an object's form.
fn form_buttons(request: &PageRequest, section: &str, label: &str) -> Html {
    let back = editor_links(request, section).back;
    html! { div.buttons { button.primary { (label) } a.button href=(back) { "Cancel" } } }
}

/// Returns the API path that creates or updates the page's object.
fn object_path(request: &PageRequest, kind: &str) -> ApiTarget {
    let path = ApiTarget::new("/v1/acl").segment(kind);
    if request.name() == NEW { path } else { path.segment(request.name()) }
}

/// Returns a submitted field with its line breaks normalized.
fn field(fields: &QueryParameters, name: &str) -> String {
    fields.get(name).unwrap_or_default().replace("\r\n", "\n")
}

/// Returns the submitted description, or the current one if the field has only lost its line breaks.
fn description_field(fields: &QueryParameters, current: &str) -> String {
    restore_line_breaks(&field(fields, "description"), current)
}

/// Returns `stored` if `input` is what a single-line field makes of it, and `input` otherwise.
fn restore_line_breaks(input: &str, stored: &str) -> String {
    if input == stored.replace(['\r', '\n'], "") { stored.to_owned() } else { input.to_owned() }
}

/// Fails if the object has changed since its form was loaded. The API has no check-and-set, so a very short race remains.
fn require_unchanged(fields: &QueryParameters, current_hash: &str) -> Result<(), ApiFailure> {
    if fields.get("hash").unwrap_or_default() == current_hash {
        return Ok(());
    }
    let text = "Someone else changed this while you were editing it. Saving again overwrites their change.";
    Err(ApiFailure::new(StatusCode::CONFLICT, text))
}

async fn delete(SubmittedForm { request, .. }: SubmittedForm, kind: &str, section: &str) -> Response {
    let done = async {
        request.api.call(Method::DELETE, object_path(&request, kind), Bytes::new()).await?;
        Ok(request.link(&["access", section]))
    };
    request.redirect(done.await).await
}
