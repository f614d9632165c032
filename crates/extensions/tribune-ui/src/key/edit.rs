//! Changes to a key. Each is a check-and-set, so that it never overwrites a change that the user has not seen.

use std::sync::Arc;

use axum::Router;
use axum::response::Response;
use axum::routing::post;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Markup, html};
use serde::de::IgnoredAny;
use tribune_api::kv::KvPair;

use super::{find, last_part, path};
use crate::Site;
use crate::api::{ApiFailure, ApiTarget};
use crate::components::Condition;
use crate::difference::difference;
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

pub(crate) fn routes() -> Router<Arc<Site>> {
    Router::new().route("/{dc}/kv-save/{*name}", post(save))
}

/// Renders the editor.
pub(super) async fn content(request: &PageRequest, name: &str) -> Result<Content, ApiFailure> {
    request.api.require_write("key", name).await?;
    let entry = find(request, name).await?.unwrap_or_default();
    let form = html! {
        @match value_field(&entry.value, true) {
            Some(field) => form.panel.form.full method="post" action=(request.link_below("kv-save", name)) {
                (request.form_token.field())
                input type="hidden" name="index" value=(entry.modify_index);
                (field)
                div.buttons { button.primary { "Review changes" } a.button href=(request.link_below("kv", name)) { "Cancel" } }
            },
            None => p.notice.warn {
                "This value is binary or has mixed line endings, and saving it here would alter it. Use " code { "tribune kv put" } "."
            },
        }
    };
    Ok(page(request, name, "Edit", &form))
}

/// Renders the text area for a value, or returns `None` if a browser would not submit it unchanged.
fn value_field(value: &[u8], has_focus: bool) -> Option<Markup> {
    let text = str::from_utf8(value).ok().filter(|text| !text.contains('\0'))?;
    let is_crlf = text.contains('\r');
    if is_crlf && text.replace("\r\n", "").contains(['\r', '\n']) {
        return None;
    }
    Some(html! {
        @if is_crlf { input type="hidden" name="crlf" value="1"; }
        textarea name="value" rows="20" spellcheck="false" aria-label="Value" autofocus[has_focus] { "\n" (text) }
    })
}

fn page(request: &PageRequest, name: &str, action: &str, body: &Markup) -> Content {
    Content::new(
        Tab::Keys,
        name,
        html! { (path(request, name)) div.heading { h1 { (action) " " (last_part(name)) } } (body) },
    )
}

/// Shows a diff, and saves once the user has confirmed, unless the key was modified concurrently.
pub(crate) async fn save(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let name = request.name();
    let done = async {
        // Browsers submit line breaks as CRLF, so an exact value travels in base64.
        let line_break = if fields.has_flag("crlf") { "\r\n" } else { "\n" };
        let input = || fields.get("value").unwrap_or_default().replace("\r\n", line_break).into_bytes();
        let value = fields.get("encoded").map_or_else(input, |encoded| STANDARD.decode(encoded).unwrap_or_default());
        if fields.has_flag("confirmed") {
            let index = fields.get("index").unwrap_or("0");
            let flags = fields.get("flags").unwrap_or("0");
            let path = ApiTarget::new("/v1/kv").segment(name).parameter("cas", index).parameter("flags", flags);
            if request.api.put(path, value.clone()).await?.trim_ascii() == b"true" {
                return Ok(None);
            }
        }

        // A deleted key is restored with the flags that it had.
        let flags = fields.get("flags").and_then(|flags| flags.parse().ok()).unwrap_or_default();
        let current = find(&request, name).await?.unwrap_or(KvPair { flags, ..KvPair::default() });
        let has_moved = fields.get("index").is_some_and(|index| index != current.modify_index.to_string());
        Ok(Some(page(&request, name, "Review changes to", &review(&request, &current, &value, has_moved))))
    };
    match done.await.transpose() {
        None => see_other(&request.link_below("kv", name)),
        Some(content) => request.respond(content).await,
    }
}

fn review(request: &PageRequest, current: &KvPair, value: &[u8], has_moved: bool) -> Markup {
    let name = request.name();
    let old = current.value.clone();
    let text = String::from_utf8_lossy(value);
    let target = request.link_below("kv-save", name);
    let fields = html! {
        (request.form_token.field())
        input type="hidden" name="index" value=(current.modify_index);
        input type="hidden" name="flags" value=(current.flags);
    };

    html! {
        @if has_moved {
            p.notice.warn role="alert" {
                (Condition::Warning.sign())
                strong { "This key was modified while you were editing it. " } "The diff below is against the current value."
            }
        }
        @if let Some(error) = json_error(name, &old, value) {
            p.notice.warn role="alert" { (Condition::Warning.sign()) strong { "The new value is not valid JSON: " } (error) "." }
        }
        div.panel.form.full {
            (difference(&String::from_utf8_lossy(&old), &text))
            form.buttons method="post" action=(target) {
                (fields)
                input type="hidden" name="confirmed" value="1";
                input type="hidden" name="encoded" value=(STANDARD.encode(value));
                button.primary { "Save" }
                a.button href=(request.link_below("kv", name)) { "Cancel" }
            }
            @if let Some(field) = value_field(value, false) {
                details {
                    summary { "Continue editing" }
                    form method="post" action=(target) {
                        (fields)
                        (field)
                        div.buttons { button { "Review changes" } }
                    }
                }
            }
        }
    }
}

/// Returns why `new` is not JSON, if the key's name, its old value or the start of the new one suggests that it should
/// be. A bracket alone suggests nothing, because INI and TOML files start with one.
fn json_error(name: &str, old: &[u8], new: &[u8]) -> Option<String> {
    let parse = |bytes| serde_json::from_slice::<IgnoredAny>(bytes);
    let was_json = matches!(old.trim_ascii_start().first(), Some(b'{' | b'[')) && parse(old).is_ok();
    let is_expected = was_json || name.ends_with(".json") || new.trim_ascii_start().starts_with(b"{");
    parse(new).err().filter(|_| is_expected).map(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_survive_a_text_area_are_editable() {
        let field = |value: &[u8]| value_field(value, false).map(|field| field.0.contains("crlf"));
        assert_eq!([field(b"a\nb"), field(b"a\r\nb\r\n")], [Some(false), Some(true)]);
        assert_eq!([field(b"a\0b"), field(b"a\rb"), field(b"a\r\nb\n"), field(b"\xff")], [None; 4]);
    }

    #[test]
    fn only_values_meant_as_json_are_checked() {
        let warns = |name, old: &str, new: &str| json_error(name, old.as_bytes(), new.as_bytes()).is_some();
        assert!(warns("a", "", r#"{"a": 1,}"#) && warns("a", "[1]", "[1,") && warns("a.json", "", "x"));
        assert!(!warns("a", "[1]", "[2]") && !warns("a", "7", "seven") && !warns("a", "[db]\nx = 1", "[db]\nx = 2"));
    }
}
