//! The KV browser: folder listings and search.

mod creation;
mod folder_deletion;
mod import;
mod key_list;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::Response;
use axum::routing::{get, post};
use http::StatusCode;
use maud::{Html, html};
use tribune_api::kv::{KvPair, list_key_names};
use tribune_api::query_parameters::PercentEncoded;

use crate::api::{ApiFailure, ApiTarget, FOLLOW_WAIT};
use crate::components::{Pages, cancel_button, copyable, counted, dialog, shell_word};
use crate::key::name::{KEY_PARAMETER, folder_link, visible};
use crate::key::replication::{copy_notice, find_copy};
use crate::key::store;
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;
use crate::session::Reader;
use crate::{Site, key};

/// Number of rows per page.
const PAGE_LINES: usize = 200;

/// The names in a folder.
#[derive(Debug, Default)]
struct FolderListing {
    names: Vec<String>,
    /// The index on which the page can wait for a change, if there is one.
    index: Option<u64>,
    age: Option<Duration>,
}

pub(crate) fn routes() -> Router<Arc<Site>> {
    Router::new()
        .route("/{dc}/kv", get(show))
        .route("/{dc}/kv/", get(show))
        .route("/{dc}/kv/{*name}", get(show))
        .route("/{dc}/kv-open", post(creation::submit))
        .route("/{dc}/kv-copy/{*name}", post(key::copying::submit))
        .route("/{dc}/kv-delete/{*name}", post(key::deletion::submit))
        .route("/{dc}/kv-delete-folder/{*name}", get(folder_deletion::show).post(folder_deletion::submit))
        .route("/{dc}/kv-export", get(import::export))
        .route("/{dc}/kv-import", post(import::submit))
}

/// Shows a key or a folder. A path that ends in a slash is a folder, unless a parameter selects the key.
async fn show(request: PageRequest) -> Response {
    let name = request.name();
    if request.query.has_flag("edit") && key::is_editable(&request, name).await {
        return key::edit::show(&request).await;
    }
    let is_folder = name.is_empty() || (name.ends_with('/') && !request.query.has_flag(KEY_PARAMETER));
    let content = if is_folder { folder(&request, name).await } else { key::content(&request, name).await };
    request.respond(content).await
}

async fn folder(request: &PageRequest, prefix: &str) -> Result<Content, ApiFailure> {
    let searched = request.query.get_non_empty("search");
    let listing = match searched {
        Some(text) => FolderListing { names: search(request, prefix, text).await?, ..FolderListing::default() },
        None => list(request, prefix, "/").await?,
    };
    let names = &listing.names;
    let pages = Pages::of(request, names.len(), PAGE_LINES);
    let copy = find_copy(request, prefix).await;

    let body = html! {
        (key::path(request, prefix))
        div.heading {
            h1 { @if prefix.is_empty() { "Keys" } @else { (visible(key::last_part(prefix))) } }
            @if !names.is_empty() {
                p.muted { (counted(names.len(), "entry", "entries")) @if searched.is_some() { " found" } }
            }
            div.buttons { (actions(request, prefix, names, copy.is_some()).await) }
        }
        @if let Some(copy) = &copy { (copy_notice(request, copy, prefix)) }
        (search_form(request))
        @if !names.is_empty() {
            section.panel { table.list {
                thead { tr { th { "Name" } } }
                tbody { @for name in &names[pages.range()] { (line(request, prefix, name, searched.is_some())) } }
            } }
            (pages.links(request))
        } @else if let Some(text) = searched {
            (no_results(request, prefix, text).await)
        } @else {
            (no_keys(request, prefix, copy.is_some()).await)
        }
    };
    let content = Content::new(Tab::Keys, if prefix.is_empty() { "Keys" } else { prefix }, body);
    if searched.is_some() {
        return Ok(content);
    }
    Ok(match listing.index {
        // The lag of a copy changes without a write.
        Some(index) if copy.is_none() => content.following(index, listing.age),
        _ => content.polled(),
    })
}

/// Lists the names under a prefix, each up to the first `separator` that follows, unless that is empty.
async fn list(request: &PageRequest, prefix: &str, separator: &str) -> Result<FolderListing, ApiFailure> {
    if !store::is_addressable(prefix) {
        let entries = store::read_visible(&request.api, prefix).await?;
        let names = list_key_names(entries.iter().map(|entry| entry.key.as_str()), prefix, separator);
        return Ok(FolderListing { names: names.map(str::to_owned).collect(), ..FolderListing::default() });
    }

    let path = ApiTarget::new("/v1/kv").segment(prefix).parameter("keys", "").parameter("separator", separator);
    let response = match request.known.as_deref() {
        None => request.api.get_latest(path).await,
        known => request.api.follow(path, known, FOLLOW_WAIT).await,
    };
    match response {
        Ok(response) => Ok(FolderListing { names: response.value, index: Some(response.index), age: response.age }),
        // The API returns 404 for an empty prefix.
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(FolderListing::default()),
        Err(failure) => Err(failure),
    }
}

/// Returns the keys whose name, or optionally value, contains `text`, ignoring case.
async fn search(request: &PageRequest, prefix: &str, text: &str) -> Result<Vec<String>, ApiFailure> {
    let search_term = text.to_lowercase();
    let is_named = |name: &str| name.to_lowercase().contains(&search_term);
    if !request.query.has_flag("values") {
        return Ok(list(request, prefix, "").await?.names.into_iter().filter(|name| is_named(name)).collect());
    }
    let entries = store::read_visible(&request.api, prefix).await?;
    let holds = |entry: &KvPair| String::from_utf8_lossy(&entry.value).to_lowercase().contains(&search_term);
    Ok(entries.into_iter().filter(|entry| is_named(&entry.key) || holds(entry)).map(|entry| entry.key).collect())
}

/// Returns whether no key under the prefix can be hidden from the user.
async fn sees_all(request: &PageRequest, prefix: &str) -> bool {
    store::may_write_all(&request.api, prefix).await.unwrap_or(false)
}

async fn no_results(request: &PageRequest, prefix: &str, text: &str) -> Html {
    html! {
        section.empty {
            h2 { "No results" }
            @if request.query.has_flag("values") { p { "No key here has “" (text) "” in its name or value." } }
            @else {
                p { "No key here has “" (text) "” in its name. " a href=(request.link_with("values", "on")) { "Search values too" } }
            }
            @if !sees_all(request, prefix).await { p.muted { "Keys that you may not read were not searched." } }
        }
    }
}

/// Renders an empty listing. The API leaves out the keys that the user may not read, so the folder need not be empty.
async fn no_keys(request: &PageRequest, prefix: &str, is_copy: bool) -> Html {
    if sees_all(request, prefix).await {
        return html! {
            section.empty {
                h2 { @if prefix.is_empty() { "No keys yet" } @else { "No keys in this folder" } }
                @if !is_copy && store::is_addressable(prefix) {
                    p { "Create one with:" }
                    (copyable(&format!("tribune kv put {} value", shell_word(&format!("{prefix}name")))))
                }
            }
        };
    }

    let login = html! { p { a.button.primary href=(request.login_link()) { "Log in" } } };
    html! {
        section.empty {
            @if matches!(Reader::find(&request.own_api()).await, Reader::Anonymous) {
                h2 { "You are not logged in" }
                p { "Anonymous users can read no keys here. Log in to see more." }
                (login)
            } @else if request.api.token.is_some() && request.api.withholds_token() {
                h2 { "No keys that anonymous users can read" }
                p { "To see others, send your token to " (request.api.datacenter) "." }
            } @else {
                h2 { "No keys that your token can read" }
                p { "If there are any here, log in with a token that has " code { "key:read" } " on them." }
                (login)
            }
        }
    }
}

fn search_form(request: &PageRequest) -> Html {
    html! {
        form.filters {
            input type="search" name="search" value=[request.query.get("search")] placeholder="Search this folder"
                aria-label="Search this folder" spellcheck="false";
            label { input type="checkbox" name="values" checked[request.query.has_flag("values")]; "Include values" }
            button { "Search" }
        }
    }
}

/// Renders a row. A search finds only keys. Otherwise a name that ends in a slash is a subfolder, or the folder's own key.
fn line(request: &PageRequest, prefix: &str, name: &str, is_search: bool) -> Html {
    let is_own_key = name == prefix;
    let is_folder = name.ends_with('/') && !is_own_key && !is_search;
    let start = if is_own_key { key::name::parent_of(prefix) } else { prefix };
    let shown = visible(name.strip_prefix(start).unwrap_or(name));
    html! {
        tr data-key={ "key " (name) } {
            td.name {
                @if is_folder {
                    span.sign.folder role="img" aria-label="Folder" {}
                    a.row-link href=(folder_link(request, name)) { (shown) }
                } @else {
                    span.sign aria-hidden="true" {}
                    a.row-link href=(key::link(request, name)) { (shown) }
                    @if is_own_key { " " span.muted { "a key with the name of this folder" } }
                }
            }
        }
    }
}

/// Renders the actions on a folder. Those that write need the permission on the folder or on one of its first entries.
async fn actions(request: &PageRequest, prefix: &str, names: &[String], is_copy: bool) -> Html {
    const ENTRIES_CHECKED: usize = 32;
    let checked: Vec<_> = [prefix].into_iter().chain(names.iter().take(ENTRIES_CHECKED).map(String::as_str)).collect();
    let writable = if is_copy { Vec::new() } else { request.api.may_write_each("key", &checked).await };
    html! {
        @if !writable.is_empty() && store::is_addressable(prefix) {
            (dialog("New key", "create", creation::form(request, prefix, "", &cancel_button("create"))))
            (dialog("Import", "import", import::form(request, "", &cancel_button("import"))))
        }
        @if !names.is_empty() {
            a.button download href=(export_link(request, prefix)) { "Export" }
            @if !prefix.is_empty() && writable.contains(&prefix) {
                a.button href=(request.link_below("kv-delete-folder", prefix)) { "Delete folder" }
            }
        }
    }
}

fn export_link(request: &PageRequest, prefix: &str) -> String {
    format!("{}?prefix={}", request.link(&["kv-export"]), PercentEncoded(prefix))
}
