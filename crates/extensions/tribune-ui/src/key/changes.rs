//! A key's changes with their authors and diffs, page by page, each with a button that undoes it.

use maud::{Html, html};
use tribune_api::history::PastChangeKind;

use crate::api::ApiFailure;
use crate::components::{lasting, panel, unavailable};
use crate::history::{self, ChangeEntry, PastChanges};
use crate::page_request::{PageRequest, with_parameters};

/// Number of changes below the value.
const NEWEST_CHANGES: usize = 12;
/// Number of changes on each further page.
const OLDER_CHANGES: usize = 50;

/// Returns the cursor at which the page starts, unless it shows the newest changes.
pub(super) fn requested_cursor(request: &PageRequest) -> Option<&str> {
    request.query.get_non_empty("before")
}

/// Reads the requested page.
pub(super) async fn read(request: &PageRequest, name: &str) -> Result<PastChanges, ApiFailure> {
    match requested_cursor(request) {
        Some(cursor) => history::read(&request.api, OLDER_CHANGES, &[("key", name), ("before", cursor)]).await,
        None => history::read(&request.api, NEWEST_CHANGES, &[("key", name)]).await,
    }
}

/// Renders the panel, and the links to the other pages.
pub(super) fn section(
    request: &PageRequest,
    name: &str,
    page: &Result<PastChanges, ApiFailure>,
    may_restore: bool,
) -> Html {
    let is_newest = requested_cursor(request).is_none();
    let older = page.as_ref().ok().and_then(|page| page.older.as_deref());
    let list = html! {
        @match page {
            Err(failure) => (unavailable(failure)),
            Ok(page) if !page.changes.is_empty() => ol.revisions {
                @for change in &page.changes { (line(request, change, may_restore)) }
            },
            Ok(_) if older.is_some() => p.note { "No changes in this part of the history." },
            Ok(_) if is_newest => p.note { "No changes in the retained history." },
            Ok(_) => p.note { "No older changes in the retained history." },
        }
    };
    let history =
        html! { a href=(with_parameters(&request.link(&["history"]), &[("key", name)])) { "Open in History" } };
    html! {
        (panel(if is_newest { "Changes" } else { "Older changes" }, history, list))
        @if !is_newest || older.is_some() {
            nav.pages aria-label="Pages" {
                @if !is_newest { a.button href=(request.link_with("before", "")) { "Newest" } }
                @if let Some(older) = older { a.button rel="next" href=(request.link_with("before", older)) { "Older" } }
            }
        }
    }
}

/// Renders a change with its author and diff, and a button that restores the value before it.
fn line(request: &PageRequest, change: &ChangeEntry, may_restore: bool) -> Html {
    html! {
        li data-key={ "change " (change.cursor) } {
            header {
                div {
                    strong { @if change.kind == PastChangeKind::Gap { "Earlier changes are missing" } @else { (change.action()) } }
                    @if let Some(time) = change.time { " " (lasting(time, request.now)) " ago" }
                    @if let Some(author) = &change.author { " " (history::author(request, author)) }
                }
                @if let Some(previous) = &change.previous {
                    @if may_restore && change.has_difference() {
                        form method="post" action=(request.link_below("kv-save", &change.key)) {
                            (request.form_token.field())
                            input type="hidden" name="encoded" value=(previous);
                            input type="hidden" name="flags" value=(change.flags);
                            button title="Review a change back to the value before this one" { "Restore earlier value" }
                        }
                    }
                }
            }
            @if change.has_difference() { (change.difference()) }
        }
    }
}
