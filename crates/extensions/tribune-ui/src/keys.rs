//! The KV browser: folder listings, search, export and import.

use std::sync::Arc;

use axum::Router;
use axum::response::Response;
use axum::routing::{get, post};
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use http::{HeaderValue, StatusCode};
use maud::{Markup, html};
use serde_json::json;
use tribune_api::kv::{ExportedKey, KvPair};
use tribune_api::query_parameters::PercentEncoded;

use crate::api::{ApiFailure, ApiTarget, FOLLOW_WAIT};
use crate::components::{Pages, cancel_button, copyable, counted, dialog, shell_word};
use crate::key::replication::{copy_notice, find_copy};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};
use crate::session::Reader;
use crate::submitted_form::SubmittedForm;
use crate::{Site, key};

/// Number of rows per page.
const PAGE_LINES: usize = 200;
/// Maximum number of operations that the API accepts in one transaction.
const TRANSACTION_OPERATIONS_MAX: usize = 64;

pub(crate) fn routes() -> Router<Arc<Site>> {
    Router::new()
        .route("/{dc}/kv", get(show))
        .route("/{dc}/kv/{*name}", get(show))
        .route("/{dc}/kv-open", post(open))
        .route("/{dc}/kv-copy/{*name}", post(key::actions::copy))
        .route("/{dc}/kv-delete/{*name}", post(key::actions::delete))
        .route("/{dc}/kv-export", get(export))
        .route("/{dc}/kv-import", post(import))
}

/// Shows a folder if the path is empty or ends in a slash, and a key otherwise.
pub(crate) async fn show(request: PageRequest) -> Response {
    let name = request.name();
    if !name.is_empty() && request.query.has_flag("edit") && find_copy(&request, name).await.is_none() {
        return key::edit::show(&request).await;
    }
    let content = match name {
        name if name.is_empty() || name.ends_with('/') => prefix_listing(&request, name).await,
        name => key::content(&request, name).await,
    };
    request.respond(content).await
}

async fn prefix_listing(request: &PageRequest, prefix: &str) -> Result<Content, ApiFailure> {
    let searched = request.query.get_non_empty("search");
    let path = ApiTarget::new("/v1/kv").segment(prefix).parameter("keys", "");
    let path = if searched.is_some() { path } else { path.parameter("separator", "/") };
    let response = match request.known.as_deref() {
        None => request.api.get_latest::<Vec<String>>(path).await,
        known => request.api.follow(path, known, FOLLOW_WAIT).await,
    };

    // The API returns 404 for an empty prefix.
    let (names, version) = match response {
        Ok(response) => (response.value, Some((response.index, response.age))),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => (Vec::new(), None),
        Err(failure) => return Err(failure),
    };

    let names = match searched {
        Some(text) => search(request, prefix, names, text).await?,
        None => names,
    };
    let pages = Pages::of(request, names.len(), PAGE_LINES);
    let copy = find_copy(request, prefix).await;

    let body = html! {
        (key::path(request, prefix))
        div.heading {
            h1 { @if prefix.is_empty() { "Keys" } @else { (key::last_part(prefix)) } }
            p.muted { (counted(names.len(), "entry", "entries")) @if searched.is_some() { " found" } }
            div.buttons { (actions(request, prefix, &names, copy.is_some()).await) }
        }
        @if let Some(copy) = &copy { (copy_notice(request, copy, prefix)) }
        (search_form(request))
        @if names.is_empty() { (nothing(request, prefix, searched, copy.is_some()).await) }
        @else {
            section.panel { table.list {
                thead { tr { th { "Name" } } }
                tbody { @for name in &names[pages.range()] { (line(request, prefix, name)) } }
            } }
            (pages.links(request))
        }
    };
    let content = Content::new(Tab::Keys, if prefix.is_empty() { "Keys" } else { prefix }, body);
    Ok(match version {
        // The lag of a copy changes without a write.
        _ if copy.is_some() && searched.is_none() => content.polled(),
        Some((index, age)) if searched.is_none() => content.following(index, age),
        _ => content,
    })
}

/// Renders the empty state: no search results, no keys, or no permission to read them.
async fn nothing(request: &PageRequest, prefix: &str, searched: Option<&str>, is_copy: bool) -> Markup {
    let is_open = matches!(Reader::find(&request.own_api()).await, Reader::Everybody);
    html! {
        section.empty {
            @if let Some(text) = searched {
                h2 { "No results" }
                @if request.query.has_flag("values") { p { "No key here has “" (text) "” in its name or value." } }
                @else {
                    p { "No key here has “" (text) "” in its name. " a href=(request.link_with("values", "on")) { "Search values too" } }
                }
            } @else {
                h2 { "No keys yet" }
                @if !is_copy {
                    p { "Create one with:" }
                    (copyable(&format!("tribune kv put {} value", shell_word(&format!("{prefix}name")))))
                }
            }
            @if !is_open { p.muted { "Keys that your token cannot read are not shown." } }
        }
    }
}

/// Returns the keys whose name, or optionally value, contains `text`, ignoring case.
async fn search(
    request: &PageRequest,
    prefix: &str,
    names: Vec<String>,
    text: &str,
) -> Result<Vec<String>, ApiFailure> {
    let search_term = text.to_lowercase();
    let is_named = |name: &str| name.to_lowercase().contains(&search_term);
    if !request.query.has_flag("values") {
        return Ok(names.into_iter().filter(|name| is_named(name)).collect());
    }
    let path = ApiTarget::new("/v1/kv").segment(prefix).parameter("recurse", "");
    let entries = request.api.get_current::<Vec<KvPair>>(path).await?.value;
    let holds = |entry: &KvPair| String::from_utf8_lossy(&entry.value).to_lowercase().contains(&search_term);
    Ok(entries.into_iter().filter(|entry| is_named(&entry.key) || holds(entry)).map(|entry| entry.key).collect())
}

fn search_form(request: &PageRequest) -> Markup {
    html! {
        form.filters {
            input type="search" name="search" value=[request.query.get("search")] placeholder="Search this folder"
                aria-label="Search this folder" spellcheck="false";
            label { input type="checkbox" name="values" checked[request.query.has_flag("values")]; "Include values" }
            button { "Search" }
        }
    }
}

fn line(request: &PageRequest, prefix: &str, name: &str) -> Markup {
    let shown = name.strip_prefix(prefix).unwrap_or(name);
    html! {
        tr data-key={ "key " (name) } {
            td.name {
                @if name.ends_with('/') { span.sign.folder role="img" aria-label="Folder" {} } @else { span.sign aria-hidden="true" {} }
                a.row-link href=(request.link_below("kv", name)) { (shown) }
            }
        }
    }
}

/// Renders the export link, and the dialogs that write if the user may write the folder or one of its first entries.
async fn actions(request: &PageRequest, prefix: &str, names: &[String], is_copy: bool) -> Markup {
    const ENTRIES_CHECKED: usize = 32;
    let checked: Vec<_> = [prefix].into_iter().chain(names.iter().take(ENTRIES_CHECKED).map(String::as_str)).collect();
    let may_write = !is_copy && !request.api.may_write_each("key", &checked).await.is_empty();

    let create = html! {
        form method="post" action=(request.link(&["kv-open"])) {
            (request.form_token.field())
            input type="hidden" name="prefix" value=(prefix);
            label {
                "Name, relative to " code { @if prefix.is_empty() { "/" } @else { (prefix) } }
                input name="name" required spellcheck="false" placeholder="folder/name";
            }
            div.buttons { button.primary { "Continue" } (cancel_button("create")) }
        }
    };

    let import = html! {
        form method="post" action=(request.link(&["kv-import"])) {
            (request.form_token.field())
            label { "JSON from Export or from consul kv export" textarea name="keys" rows="8" required spellcheck="false" {} }
            div.buttons { button.danger { "Import and overwrite" } (cancel_button("import")) }
        }
    };
    html! {
        @if may_write { (dialog("New key", "create", create)) (dialog("Import", "import", import)) }
        a.button download href={ (request.link(&["kv-export"])) "?prefix=" (PercentEncoded(prefix)) } { "Export" }
    }
}

/// Redirects to the edit page for a new key.
pub(crate) async fn open(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let name = format!("{}{}", fields.get("prefix").unwrap_or(""), fields.get("name").unwrap_or("").trim());
    see_other(&format!("{}?edit", request.link_below("kv", name.trim_start_matches('/'))))
}

/// Exports all keys under a prefix as a JSON file.
pub(crate) async fn export(request: PageRequest) -> Response {
    let prefix = request.query.get("prefix").unwrap_or_default();
    let entries = match request.api.get_all_keys(prefix).await {
        Ok(entries) => entries,
        Err(failure) => return request.respond(Err(failure)).await,
    };
    let keys: Vec<_> = entries.into_iter().map(ExportedKey::from).collect();
    let mut response = Response::new(serde_json::to_string_pretty(&keys).unwrap_or_default().into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let name = HeaderValue::from_static("attachment; filename=\"keys.json\"");
    response.headers_mut().insert(CONTENT_DISPOSITION, name);
    crate::page_request::secure(response)
}

/// Imports previously exported keys.
pub(crate) async fn import(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let done = async {
        let text = fields.get("keys").unwrap_or_default();
        let pairs = tribune_api::kv_import::parse_import(text).map_err(|error| ApiFailure {
            status: StatusCode::BAD_REQUEST,
            text: format!("invalid key export: {error}"),
        })?;
        let keys: Vec<_> = pairs.into_iter().map(ExportedKey::from).collect();
        for part in keys.chunks(TRANSACTION_OPERATIONS_MAX) {
            let write =
                |it: &ExportedKey| json!({"KV": {"Verb": "set", "Key": it.key, "Value": it.value, "Flags": it.flags}});
            let operations: Vec<_> = part.iter().map(write).collect();
            request.api.put(ApiTarget::new("/v1/txn"), json!(operations).to_string()).await?;
        }
        Ok(request.link(&["kv"]))
    };
    request.redirect(done.await).await
}
