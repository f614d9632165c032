//! The key page: the value, lock holder and earlier values, and check-and-set edits that preserve concurrent changes.

use std::time::Duration;

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde::Deserialize;
use similar::{ChangeTag, TextDiff};

use crate::api::{ApiFailure, ApiTarget};
use crate::components::{counted, lasting};
use crate::history::{self, ChangeEntry};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};

/// Maximum number of bytes in a hex dump. The full value is available in the export.
const HEX_BYTES_MAX: usize = 2048;
/// Number of context lines in a diff.
const CONTEXT_LINES: usize = 3;
/// Time limit for finding a minimal diff. After that, a larger diff is used.
const DIFFERENCE_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum size of pretty-printed JSON, which grows quickly with nesting depth.
const LINES_BYTES_MAX: usize = 1 << 20;

/// A key as returned by the API.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct KeyEntry {
    pub(crate) key: String,
    pub(crate) flags: u64,
    /// Base64-encoded, or `None` if the value is empty.
    pub(crate) value: Option<String>,
    modify_index: u64,
    session: Option<String>,
}

impl KeyEntry {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        decode(self.value.as_deref())
    }
}

fn decode(value: Option<&str>) -> Vec<u8> {
    STANDARD.decode(value.unwrap_or_default()).unwrap_or_default()
}

/// Renders the page for a key, which may not exist yet.
pub(crate) async fn content(visit: &PageRequest, name: &str) -> Result<Content, ApiFailure> {
    let found = find(visit, name).await?;
    if visit.query.has_flag("edit") {
        let value = found.as_ref().map(KeyEntry::bytes).unwrap_or_default();
        let form = edit_form(visit, name, found.as_ref(), &String::from_utf8_lossy(&value));
        return Ok(Content::new(Tab::Keys, name, surrounded(visit, name, &form)));
    }
    let changes = history::recent(visit, &[("key", name)]).await;
    let body = html! {
        @match &found {
            Some(entry) => {
                (value_view(visit, entry))
                (holder(visit, entry, &changes).await)
                (actions(visit, entry))
            }
            None => section.empty {
                h2 { "Key not found" }
                p { a.button href="?edit" { "Create key" } }
            }
        }
        (past_values(visit, name, &changes))
        (history::section(visit, &changes, &[("key", name)]))
    };
    Ok(Content::new(Tab::Keys, name, surrounded(visit, name, &body)))
}

async fn find(visit: &PageRequest, name: &str) -> Result<Option<KeyEntry>, ApiFailure> {
    let path = ApiTarget::new("/v1/kv").segment(name);
    // Without a leader no writes happen, so fall back to a stale read.
    let found = match visit.api.ask_leader().await {
        true => visit.api.get_current::<Vec<KeyEntry>>(path).await,
        false => visit.api.get(path).await,
    };
    match found {
        Ok(answer) => Ok(answer.value.into_iter().next()),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
        Err(failure) => Err(failure),
    }
}

fn surrounded(visit: &PageRequest, name: &str, body: &Markup) -> Markup {
    html! { (path(visit, name)) div.heading { h1 { (last_part(name)) } } (body) }
}

/// Renders breadcrumb links to the key's parent folders.
pub(crate) fn path(visit: &PageRequest, name: &str) -> Markup {
    let above = name.trim_end_matches('/');
    let folders: Vec<&str> = above.match_indices('/').map(|(at, _)| &above[..=at]).collect();
    html! {
        nav.path aria-label="Breadcrumb" {
            @if !name.is_empty() { a rel=[folders.is_empty().then_some("up")] href=(visit.link(&["kv"])) { "Keys" } }
            @for folder in &folders {
                " / " a rel=[(Some(folder) == folders.last()).then_some("up")] href=(visit.link_below("kv", folder)) { (last_part(folder)) }
            }
        }
    }
}

/// Returns the last path segment, ignoring trailing slashes.
pub(crate) fn last_part(name: &str) -> &str {
    let name = name.trim_end_matches('/');
    name.rsplit('/').next().filter(|part| !part.is_empty()).unwrap_or(name)
}

/// Renders the value as text, pretty-printed JSON or a hex dump.
fn value_view(visit: &PageRequest, entry: &KeyEntry) -> Markup {
    let bytes = entry.bytes();
    let text = str::from_utf8(&bytes).ok().filter(|text| !text.contains('\0'));
    let structure = text.filter(|text| text.trim_start().starts_with(['{', '['])).and_then(json_in_lines);
    let is_raw = visit.query.get("as") == Some("text");
    html! {
        p.muted {
            (counted(bytes.len(), "byte", "bytes"))
            @if entry.flags != 0 { ", flags " (entry.flags) }
            @if structure.is_some() {
                ", shown as "
                @if is_raw { "raw text · " a href=(visit.link_with("as", "")) { "view as JSON" } } @else { "JSON · " a href=(visit.link_with("as", "text")) { "view raw" } }
            }
        }
        @match (structure, text) {
            (Some(lines), _) if !is_raw => pre.value { (lines) },
            (_, Some("")) => p.muted { "The value is empty." },
            (_, Some(text)) => pre.value { (text) },
            _ => pre.value { (hex_lines(&bytes)) },
        }
    }
}

/// Pretty-prints JSON, preserving field order. Returns `None` if the text is not JSON or the result is too large.
fn json_in_lines(text: &str) -> Option<String> {
    let mut lines = vec![0; LINES_BYTES_MAX];
    let mut left = lines.as_mut_slice();
    let mut written = serde_json::Deserializer::from_str(text);
    serde_transcode::transcode(&mut written, &mut serde_json::Serializer::pretty(&mut left)).ok()?;
    written.end().ok()?;
    let length = LINES_BYTES_MAX - left.len();
    lines.truncate(length);
    String::from_utf8(lines).ok()
}

fn hex_lines(bytes: &[u8]) -> String {
    let line = |(number, part): (usize, &[u8])| {
        let hex: Vec<_> = part.iter().map(|byte| format!("{byte:02x}")).collect();
        let text: String = part.iter().map(|byte| if byte.is_ascii_graphic() { *byte as char } else { '.' }).collect();
        format!("{:06x}  {:<47}  {text}\n", number * 16, hex.join(" "))
    };
    let shown = &bytes[..bytes.len().min(HEX_BYTES_MAX)];
    let rest = if shown.len() < bytes.len() { "…" } else { "" };
    shown.chunks(16).enumerate().map(line).collect::<String>() + rest
}

/// The session that holds the key.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Holder {
    name: String,
    node: String,
}

async fn holder(visit: &PageRequest, entry: &KeyEntry, changes: &[ChangeEntry]) -> Markup {
    let Some(session) = entry.session.as_deref().filter(|session| !session.is_empty()) else { return html! {} };
    let path = ApiTarget::new("/v1/session/info").segment(session);
    let holder = visit.api.get_or_default::<Vec<Holder>>(path).await.into_iter().next().unwrap_or_default();
    let since = changes.iter().find(|change| change.what == "locked").and_then(|change| change.time);
    html! {
        p.notice role="note" {
            strong { "Locked" }
            @if let Some(since) = since { " for " (lasting(since, visit.now)) }
            @if !holder.node.is_empty() { " by " a href=(visit.link(&["nodes", &holder.node])) { (holder.node) } }
            @if !holder.name.is_empty() { " as " (holder.name) }
            ", session " code { (session) }
        }
    }
}

fn actions(visit: &PageRequest, entry: &KeyEntry) -> Markup {
    let act = |action: &str| visit.link_below(action, &entry.key);
    html! {
        section.actions {
            a.button href="?edit" { "Edit" }
            details {
                summary { "Copy or rename" }
                form method="post" action=(act("kv-copy")) {
                    (visit.form_token.field())
                    label { "New name" input name="to" value=(entry.key) required spellcheck="false"; }
                    button name="do" value="copy" { "Copy" }
                    button name="do" value="rename" { "Rename" }
                }
            }
            details {
                summary { "Delete" }
                form method="post" action=(act("kv-delete")) {
                    (visit.form_token.field())
                    input type="hidden" name="index" value=(entry.modify_index);
                    button.danger { "Delete " (last_part(&entry.key)) }
                }
            }
        }
    }
}

fn edit_form(visit: &PageRequest, name: &str, entry: Option<&KeyEntry>, value: &str) -> Markup {
    html! {
        @if entry.is_some_and(|entry| str::from_utf8(&entry.bytes()).is_err()) {
            p.notice.warn { "This value is binary, and saving it here would corrupt it. Use " code { "tribune kv put" } "." }
        } @else {
            form.edit method="post" action=(visit.link_below("kv-save", name)) {
                (visit.form_token.field())
                input type="hidden" name="index" value=(entry.map_or(0, |entry| entry.modify_index));
                textarea name="value" rows="20" spellcheck="false" aria-label="Value" autofocus { "\n" (value) }
                button.primary { "Preview changes" }
                a href=(visit.link_below("kv", name)) { "Cancel" }
            }
        }
    }
}

/// Shows a diff, and saves once the user has confirmed, unless the key was modified concurrently.
pub(crate) async fn save(visit: PageRequest, body: Bytes) -> Response {
    let name = visit.name().to_owned();
    let done = async {
        let fields = visit.form_token.accept(&body)?;
        // Browsers submit line breaks as CRLF.
        let value = fields.get("value").unwrap_or_default().replace("\r\n", "\n");
        let index = fields.get("index").unwrap_or("0");
        if fields.has_flag("confirmed") {
            let path = ApiTarget::new("/v1/kv").segment(&name).parameter("cas", index);
            if visit.api.put(path, value.clone()).await?.trim_ascii() == b"true" {
                return Ok(None);
            }
        }
        let now = find(&visit, &name).await?;
        let current = now.as_ref().map_or(0, |entry| entry.modify_index).to_string();
        let has_moved = fields.get("index").is_some_and(|index| index != current);
        Ok(Some(confirmation(&visit, &name, now.as_ref(), &value, has_moved)))
    };
    match done.await {
        Ok(None) => see_other(&visit.link_below("kv", &name)),
        Ok(Some(page)) => visit.respond(Ok(Content::new(Tab::Keys, &name, surrounded(&visit, &name, &page)))).await,
        Err(failure) => visit.respond(Err(failure)).await,
    }
}

fn confirmation(visit: &PageRequest, name: &str, now: Option<&KeyEntry>, value: &str, has_moved: bool) -> Markup {
    let old = now.map(KeyEntry::bytes).unwrap_or_default();
    html! {
        @if has_moved {
            p.notice.warn role="alert" {
                strong { "This key was modified while you were editing it. " }
                "The diff below is against the current value."
            }
        }
        (difference(&String::from_utf8_lossy(&old), value))
        form method="post" action=(visit.link_below("kv-save", name)) {
            (visit.form_token.field())
            input type="hidden" name="confirmed" value="1";
            input type="hidden" name="index" value=(now.map_or(0, |entry| entry.modify_index));
            details {
                summary { "Continue editing" }
                textarea name="value" rows="16" spellcheck="false" aria-label="Value" { "\n" (value) }
            }
            button.primary { "Save" }
            a href=(visit.link_below("kv", name)) { "Cancel" }
        }
    }
}

/// Renders a line diff with context.
fn difference(old: &str, new: &str) -> Markup {
    let diff = TextDiff::configure().timeout(DIFFERENCE_TIMEOUT).diff_lines(old, new);
    let groups = diff.grouped_ops(CONTEXT_LINES);
    html! {
        @if groups.is_empty() { p.muted { "No changes." } }
        @for group in &groups {
            pre.difference {
                @for change in group.iter().flat_map(|operation| diff.iter_changes(operation)) {
                    @match change.tag() {
                        ChangeTag::Delete => del { "− " (change.value().trim_end_matches('\n')) "\n" },
                        ChangeTag::Insert => ins { "+ " (change.value().trim_end_matches('\n')) "\n" },
                        ChangeTag::Equal => span { "  " (change.value().trim_end_matches('\n')) "\n" },
                    }
                }
            }
        }
    }
}

/// Renders the key's earlier values, each with a restore button.
fn past_values(visit: &PageRequest, name: &str, changes: &[ChangeEntry]) -> Markup {
    let texts: Vec<_> = changes
        .iter()
        .skip(1)
        .filter_map(|change| Some((change, String::from_utf8(decode(Some(change.value.as_deref()?))).ok()?)))
        .collect();
    html! {
        @if !texts.is_empty() {
            section {
                h2 { "Earlier values" }
                @for (change, text) in &texts {
                    details {
                        summary { @if let Some(time) = change.time { (time.strftime("%-d %B, %H:%M:%S")) } }
                        pre.value { (text) }
                        form method="post" action=(visit.link_below("kv-save", name)) {
                            (visit.form_token.field())
                            input type="hidden" name="value" value=(text);
                            button { "Restore this value" }
                        }
                    }
                }
            }
        }
    }
}

pub(crate) async fn delete(visit: PageRequest, body: Bytes) -> Response {
    let name = visit.name().to_owned();
    let done = async {
        let fields = visit.form_token.accept(&body)?;
        let path = ApiTarget::new("/v1/kv").segment(&name).parameter("cas", fields.get("index").unwrap_or_default());
        let (_, answer) = visit.api.send(Method::DELETE, path, Bytes::new()).await?;
        if answer.trim_ascii() == b"true" { Ok(()) } else { Err(changed_meanwhile()) }
    };
    match done.await {
        Ok(()) => see_other(&visit.link_below("kv", &name[..name.rfind('/').map_or(0, |at| at + 1)])),
        Err(failure) => visit.respond(Err(failure)).await,
    }
}

/// Copies the value to another key. A rename also deletes the original.
pub(crate) async fn copy(visit: PageRequest, body: Bytes) -> Response {
    let name = visit.name().to_owned();
    let done = async {
        let fields = visit.form_token.accept(&body)?;
        let to = fields.get("to").unwrap_or_default().trim().trim_start_matches('/').to_owned();
        let Some(entry) = find(&visit, &name).await? else { return Err(changed_meanwhile()) };
        // Index 0 only creates the key, so a typo cannot overwrite an existing one.
        let mut operations = vec![serde_json::json!({"KV": {"Verb": "cas", "Key": to, "Index": 0,
            "Value": entry.value.clone().unwrap_or_default(), "Flags": entry.flags}})];
        if fields.get("do") == Some("rename") {
            let delete = serde_json::json!({"KV": {"Verb": "delete-cas", "Key": name, "Index": entry.modify_index}});
            operations.push(delete);
        }
        let written = visit.api.put(ApiTarget::new("/v1/txn"), serde_json::json!(operations).to_string()).await;
        let text = format!("{to} already exists, or {name} was modified concurrently");
        written.map_err(|failure| match failure.status {
            StatusCode::CONFLICT => ApiFailure { text, ..failure },
            _ => failure,
        })?;
        Ok(to)
    };
    match done.await {
        Ok(to) => see_other(&visit.link_below("kv", &to)),
        Err(failure) => visit.respond(Err(failure)).await,
    }
}

fn changed_meanwhile() -> ApiFailure {
    let text = "the key was modified concurrently: reload it and try again".to_owned();
    ApiFailure { status: StatusCode::CONFLICT, text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_difference_shows_what_is_lost_and_what_comes() {
        let shown = difference("a\nb\nc\n", "a\n<b>\nc\n").into_string();
        assert!(shown.contains("<del>− b\n</del>") && shown.contains("<ins>+ &lt;b&gt;\n</ins>"), "{shown}");
        assert!(difference("a", "a").into_string().contains("No changes"));
    }

    #[test]
    fn json_keeps_its_order() {
        assert_eq!(json_in_lines(r#"{"b":1,"a":[]}"#).as_deref(), Some("{\n  \"b\": 1,\n  \"a\": []\n}"));
        assert_eq!(json_in_lines("{} and more"), None);
        let deep = format!("{}{}{}", "[".repeat(120), vec!["1"; 20_000].join(","), "]".repeat(120));
        assert_eq!(json_in_lines(&deep), None, "forty kilobytes would become five megabytes");
    }

    #[test]
    fn the_last_part_of_a_name_is_what_people_call_it() {
        assert_eq!(["a/b", "a/b/", "a", "/"].map(last_part), ["b", "b", "a", ""]);
    }
}
