//! The key editor, and the upload and download of a value. Saving is a check-and-set, so that it never overwrites a
//! change that the user has not seen.

use std::sync::Arc;

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http::StatusCode;
use http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_TYPE};
use maud::{Html, html};
use serde::de::IgnoredAny;
use tribune_api::kv::KvPair;
use tribune_api::query_parameters::PercentEncoded;

use super::{find, last_part, path};
use crate::Site;
use crate::api::{ApiFailure, ApiTarget};
use crate::difference::value_difference;
use crate::editor::text_draft::{TextArea, TextDraft, describe_bytes};
use crate::editor::{self, EditDraft, EditStep, EditorLinks, StoredObject, warning};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, secure};
use crate::submitted_form::SubmittedForm;

/// A key in the editor.
#[derive(Debug, Default)]
struct KeyDraft {
    value: TextDraft,
    /// Not editable. The form carries them so that a deleted key is created again with the flags that it had.
    flags: u64,
    is_locked: bool,
}

pub(crate) fn routes() -> Router<Arc<Site>> {
    Router::new().route("/{dc}/kv-save/{*name}", post(save)).route("/{dc}/kv-download/{*name}", get(download))
}

/// Responds with the editor of the page's key.
pub(crate) async fn show(request: &PageRequest) -> Response {
    let opened = async {
        request.api.require_write("key", request.name()).await?;
        editor::open::<KeyDraft>(request).await
    };
    match opened.await {
        Ok(response) => response,
        Err(failure) => request.respond(Err(failure)).await,
    }
}

async fn save(form: SubmittedForm) -> Response {
    editor::submit::<KeyDraft>(&form).await
}

/// Responds with the exact bytes of a value, as a file.
async fn download(request: PageRequest) -> Response {
    let name = request.name();
    let entry = match find(&request, name).await {
        Ok(Some(entry)) => entry,
        Ok(None) => {
            let failure = ApiFailure::new(StatusCode::NOT_FOUND, format!("the key {name} does not exist"));
            return request.respond(Err(failure)).await;
        }
        Err(failure) => return request.respond(Err(failure)).await,
    };
    let disposition = format!("attachment; filename*=UTF-8''{}", PercentEncoded(last_part(name)));
    let headers =
        [(CONTENT_TYPE, "application/octet-stream"), (CONTENT_DISPOSITION, &disposition), (CACHE_CONTROL, "no-store")];
    secure((headers, entry.value).into_response())
}

impl EditDraft for KeyDraft {
    const NOUN: &'static str = "key";
    const IS_ALWAYS_REVIEWED: bool = true;
    const RECREATION: &'static str = "Saving creates it again.";

    async fn load(request: &PageRequest) -> Result<Option<StoredObject<Self>>, ApiFailure> {
        // A submission may be reported as saved because of this read, so it must not be a stale one.
        let found =
            if request.is_submission { find_current(request).await? } else { find(request, request.name()).await? };
        Ok(found.map(|entry| StoredObject {
            version: entry.modify_index.to_string(),
            draft: Self {
                value: TextDraft::new(entry.value),
                flags: entry.flags,
                is_locked: !entry.session.is_empty(),
            },
        }))
    }

    fn from_form(form: &SubmittedForm) -> Result<Self, ApiFailure> {
        let value = match form.file("file") {
            Some(file) => TextDraft::new(file.to_vec()),
            None => TextDraft::from_form(&form.fields, "value")?,
        };
        let flags = form.fields.parse_number("flags");
        let flags = flags.map_err(|error| ApiFailure::new(StatusCode::BAD_REQUEST, error.message))?;
        Ok(Self { value, flags: flags.unwrap_or_default(), is_locked: false })
    }

    fn inherit(&mut self, stored: &Self) {
        self.flags = stored.flags;
    }

    fn contents(&self) -> Vec<u8> {
        self.value.bytes.clone()
    }

    async fn fields(&self, _: &PageRequest, step: EditStep) -> Html {
        let has_focus = step == EditStep::Edit;
        let area = TextArea { name: "value", label: "Value", placeholder: "", rows: 20, has_focus };
        html! {
            input type="hidden" name="flags" value=(self.flags);
            (self.value.fields(&area, html! { label { "Replace with a file" input type="file" name="file"; } }))
        }
    }

    async fn review(&self, request: &PageRequest, stored: Option<&Self>) -> Result<Html, ApiFailure> {
        let old = stored.map_or(&[][..], |stored| &stored.value.bytes);
        let new = &self.value.bytes;
        Ok(html! {
            @if stored.is_some_and(|stored| stored.is_locked) {
                (warning(html! { strong { "This key is locked. " } "Saving keeps the lock, but replaces the value that its holder has written." }))
            }
            @if let Some(error) = json_error(request.name(), old, new) {
                (warning(html! { strong { "The new value is not valid JSON: " } (error) "." }))
            }
            @if stored.is_some() || !new.is_empty() { (value_difference(old, new)) }
            p.muted { @if stored.is_some() { "The new value is " } @else { "The new key's value is " } (describe_bytes(new)) "." }
        })
    }

    async fn write(&self, request: &PageRequest, version: &str) -> Result<Option<String>, ApiFailure> {
        let path = ApiTarget::new("/v1/kv").segment(request.name());
        let path = path.parameter("cas", version).parameter("flags", &self.flags.to_string());
        let is_written = request.api.put(path, self.value.bytes.clone()).await?.trim_ascii() == b"true";
        Ok(is_written.then(|| Self::links(request).back))
    }

    fn links(request: &PageRequest) -> EditorLinks {
        let name = request.name();
        EditorLinks { action: request.link_below("kv-save", name), back: super::name::link(request, name) }
    }

    fn page(&self, request: &PageRequest, step: EditStep, form: Html) -> Content {
        let name = request.name();
        let action = match step {
            EditStep::Edit => "Edit",
            EditStep::Review => "Review changes to",
        };
        let body = html! { (path(request, name)) div.heading { h1 { (action) " " (last_part(name)) } } (form) };
        Content::new(Tab::Keys, name, body)
    }
}

/// Reads the page's key with every acknowledged write. Fails if there is no leader.
async fn find_current(request: &PageRequest) -> Result<Option<KvPair>, ApiFailure> {
    match request.api.get_current::<Vec<KvPair>>(ApiTarget::new("/v1/kv").segment(request.name())).await {
        Ok(response) => Ok(response.value.into_iter().next()),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns why `new` is not JSON, if the key's name, its old value or the start of the new one suggests that it should
/// be. A bracket alone suggests nothing, because INI and TOML files start with one.
fn json_error(name: &str, old: &[u8], new: &[u8]) -> Option<String> {
    let parse = |bytes| serde_json::from_slice::<IgnoredAny>(bytes);
    let was_json = matches!(old.trim_ascii_start().first(), Some(b'{' | b'[')) && parse(old).is_ok();
    let is_expected = was_json || name.ends_with(".json") || new.trim_ascii_start().starts_with(b"{");
    match parse(new) {
        Err(error) if is_expected => Some(error.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_meant_as_json_are_checked() {
        let warns = |name, old: &str, new: &str| json_error(name, old.as_bytes(), new.as_bytes()).is_some();
        assert!(warns("a", "", r#"{"a": 1,}"#) && warns("a", "[1]", "[1,") && warns("a.json", "", "x"));
        assert!(!warns("a", "[1]", "[2]") && !warns("a", "7", "seven") && !warns("a", "[db]\nx = 1", "[db]\nx = 2"));
    }
}
