//! A list of the keys that an action affects.

use maud::{Html, html};
use tribune_api::kv::KvPair;

use crate::components::{counted, grouped, panel};
use crate::key;
use crate::page_request::PageRequest;

/// Maximum number of keys in one list.
const LISTED_KEYS_MAX: usize = 200;

/// Renders a panel with the first keys, and the number of the others. Renders nothing if there are none.
pub(super) fn key_list(request: &PageRequest, title: &str, entries: &[KvPair]) -> Html {
    if entries.is_empty() {
        return html! {};
    }
    let more = entries.len().saturating_sub(LISTED_KEYS_MAX);
    let list = html! {
        table.list.affected { tbody {
            @for entry in entries.iter().take(LISTED_KEYS_MAX) {
                tr {
                    td { a.row-link href=(key::link(request, &entry.key)) { (key::name::visible(&entry.key)) } }
                    td.number.muted { (counted(entry.value.len(), "byte", "bytes")) }
                }
            }
        } }
        @if more > 0 { p.note { "And " (grouped(more)) " more." } }
    };
    panel(&format!("{title} ({})", grouped(entries.len())), html! {}, list)
}
