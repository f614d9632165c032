//! The key page: the value, its lock holder, and its changes with their authors.

pub(crate) mod actions;
pub(crate) mod edit;
pub(crate) mod replication;

use http::StatusCode;
use maud::{Markup, html};
use tribune_api::history::{ChangeAction, PastChangeKind};
use tribune_api::kv::KvPair;
use tribune_api::session::SessionEntry;

use crate::api::{ApiFailure, ApiTarget, FOLLOW_WAIT};
use crate::components::{cancel_button, choice, counted, dialog, lasting, panel, unavailable};
use crate::history::{self, ChangeEntry};
use crate::layout::{Content, Tab};
use crate::locks::session_node;
use crate::page_request::PageRequest;

/// Maximum number of changes shown with their diffs.
const CHANGES_MAX: usize = 12;
/// Maximum number of bytes in a hex dump. The full value is available in the export.
const HEX_BYTES_MAX: usize = 2048;
/// Maximum size of pretty-printed JSON, which grows quickly with nesting depth.
const LINES_BYTES_MAX: usize = 1 << 20;

/// Renders the page for a key, which may not exist yet.
pub(crate) async fn content(request: &PageRequest, name: &str) -> Result<Content, ApiFailure> {
    let about = [("key", name)];
    if let Some(known) = &request.known {
        history::wait_for_change(&request.api, known, &about, FOLLOW_WAIT).await?;
    }

    // The history is read first, so that a later write wakes the next request.
    let (page, may_write) =
        tokio::join!(history::read(&request.api, CHANGES_MAX, &about), request.api.may_write("key", name));
    let found = find(request, name).await?;
    let copy = replication::find_copy(request, name).await;
    let may_write = may_write && copy.is_none();
    let changes = page.as_ref().map_or(&[][..], |page| &page.changes);

    let body = html! {
        (path(request, name))
        div.heading {
            h1 { (last_part(name)) }
            @if may_write { div.buttons {
                @if let Some(entry) = &found { (actions(request, entry)) } @else { a.button.primary href="?edit" { "Create key" } }
            } }
        }
        @if let Some(copy) = &copy { (replication::copy_notice(request, copy, name)) }
        @match &found {
            Some(entry) => { (holder(request, entry, changes).await) (value_view(request, entry)) },
            None => section.panel { p.note { "This key does not exist." } },
        }
        (panel("Changes", history::view_all(request, &about), match &page {
            Ok(_) => change_list(request, changes, may_write),
            Err(failure) => unavailable(failure),
        }))
    };
    let content = Content::new(Tab::Keys, name, body);
    Ok(match &page {
        // The lag of a copy changes without a write.
        Ok(page) if copy.is_none() => content.following(&page.cursor, None),
        _ => content.polled(),
    })
}

async fn find(request: &PageRequest, name: &str) -> Result<Option<KvPair>, ApiFailure> {
    match request.api.get_latest::<Vec<KvPair>>(ApiTarget::new("/v1/kv").segment(name)).await {
        Ok(response) => Ok(response.value.into_iter().next()),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Renders breadcrumb links to the key's parent folders.
pub(crate) fn path(request: &PageRequest, name: &str) -> Markup {
    let above = name.trim_end_matches('/');
    let folders: Vec<&str> = above.match_indices('/').map(|(at, _)| &above[..=at]).collect();
    html! {
        nav.path aria-label="Breadcrumb" {
            @if !name.is_empty() { a rel=[folders.is_empty().then_some("up")] href=(request.link(&["kv"])) { "Keys" } }
            @for folder in &folders {
                " / " a rel=[(Some(folder) == folders.last()).then_some("up")] href=(request.link_below("kv", folder)) { (last_part(folder)) }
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
fn value_view(request: &PageRequest, entry: &KvPair) -> Markup {
    let bytes = entry.value.as_slice();
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let structure = text.filter(|text| text.trim_start().starts_with(['{', '['])).and_then(json_in_lines);
    let is_raw = request.query.get("as") == Some("text");
    let flags = if entry.flags == 0 { String::new() } else { format!(", flags {}", entry.flags) };
    let format = html! {
        @if structure.is_some() { (choice(request, "Format", "as", if is_raw { "text" } else { "" }, &[("", "Formatted"), ("text", "Raw")])) }
    };

    let value = html! {
        @match (structure, text) {
            (Some(lines), _) if !is_raw => pre.value { (lines) },
            (_, Some("")) => p.note { "The value is empty." },
            (_, Some(text)) => pre.value { (text) },
            _ => pre.value { (hex_lines(bytes)) },
        }
    };
    panel(&format!("Value ({}{flags})", counted(bytes.len(), "byte", "bytes")), format, value)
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

async fn holder(request: &PageRequest, entry: &KvPair, changes: &[ChangeEntry]) -> Markup {
    let session = &entry.session;
    if session.is_empty() {
        return html! {};
    }

    let path = ApiTarget::new("/v1/session/info").segment(session);
    let holder = request.api.get_or_default::<Vec<SessionEntry>>(path).await.into_iter().next().unwrap_or_default();
    let since = changes.iter().find(|change| change.what == ChangeAction::Locked).and_then(|change| change.time);
    html! {
        p.notice role="note" {
            strong { "Locked" }
            @if let Some(since) = since { " for " (lasting(since, request.now)) }
            @if !holder.node.is_empty() { " by " (session_node(request, &holder.node)) }
            @if !holder.name.is_empty() { " as " (holder.name) }
            ", session " code { (session) }
        }
    }
}

fn actions(request: &PageRequest, entry: &KvPair) -> Markup {
    let copy = html! {
        form method="post" action=(request.link_below("kv-copy", &entry.key)) {
            (request.form_token.field())
            label { "New name" input name="to" value=(entry.key) required spellcheck="false"; }
            div.buttons {
                button.primary name="do" value="copy" { "Copy" } button name="do" value="rename" { "Rename" } (cancel_button("copy"))
            }
        }
    };

    let delete = html! {
        form method="post" action=(request.link_below("kv-delete", &entry.key)) {
            (request.form_token.field())
            input type="hidden" name="index" value=(entry.modify_index);
            p { "Delete " code { (entry.key) } " in " (request.api.datacenter) "?" }
            div.buttons { button.danger { "Delete key" } (cancel_button("delete")) }
        }
    };
    html! { a.button.primary href="?edit" { "Edit" } (dialog("Copy or rename", "copy", copy)) (dialog("Delete", "delete", delete)) }
}

/// Renders each change with its author and diff, and a button that restores the value before it.
fn change_list(request: &PageRequest, changes: &[ChangeEntry], may_write: bool) -> Markup {
    let line = |change: &ChangeEntry| {
        html! {
            li data-key={ "change " (change.cursor) } {
                header {
                    div {
                        strong { @if change.kind == PastChangeKind::Gap { "Earlier changes are missing" } @else { (change.action()) } }
                        @if let Some(time) = change.time { " " (lasting(time, request.now)) " ago" }
                        @if let Some(author) = &change.author { " " (history::author(request, author)) }
                    }
                    @if let Some(previous) = change.previous.as_ref().filter(|_| may_write && change.has_difference()) {
                        form method="post" action=(request.link_below("kv-save", &change.key)) {
                            (request.form_token.field())
                            input type="hidden" name="encoded" value=(previous);
                            input type="hidden" name="flags" value=(change.flags);
                            button title="Review a change back to the value before this one" { "Restore earlier value" }
                        }
                    }
                }
                @if change.has_difference() { (change.difference()) }
            }
        }
    };
    html! {
        @if changes.is_empty() { p.note { "No changes in the retained history." } }
        ol.revisions { @for change in changes { (line(change)) } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_formatting_preserves_key_order() {
        assert_eq!(json_in_lines(r#"{"b":1,"a":[]}"#).as_deref(), Some("{\n  \"b\": 1,\n  \"a\": []\n}"));
        assert_eq!(json_in_lines("{} and more"), None);
        let deep = format!("{}{}{}", "[".repeat(120), vec!["1"; 20_000].join(","), "]".repeat(120));
        assert_eq!(json_in_lines(&deep), None, "forty kilobytes would become five megabytes");
    }

    #[test]
    fn last_part_returns_the_final_key_segment() {
        assert_eq!(["a/b", "a/b/", "a", "/"].map(last_part), ["b", "b", "a", ""]);
    }
}
