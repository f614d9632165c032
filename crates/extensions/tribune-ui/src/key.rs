//! The key page: the value, its lock holder, and its changes with their authors.

mod changes;
pub(crate) mod copying;
pub(crate) mod deletion;
pub(crate) mod edit;
pub(crate) mod lock;
pub(crate) mod name;
pub(crate) mod refusal;
pub(crate) mod replication;
pub(crate) mod store;
mod value;

use maud::{Html, html};
use tribune_api::history::ChangeAction;
use tribune_api::kv::{KvPair, check_key_name};

use self::lock::KeyLockHolder;
pub(crate) use self::name::{last_part, link, path};
use self::store::find;
use crate::api::{ApiFailure, FOLLOW_WAIT};
use crate::components::{Condition, cancel_button, dialog};
use crate::history;
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// Returns whether the editor can write a key of this name, given the permission.
pub(crate) async fn is_editable(request: &PageRequest, name: &str) -> bool {
    check_key_name(name).is_ok() && replication::find_copy(request, name).await.is_none()
}

/// Renders the page for a key, which may not exist yet.
pub(crate) async fn content(request: &PageRequest, name: &str) -> Result<Content, ApiFailure> {
    if changes::requested_cursor(request).is_some() {
        return Ok(older_changes(request, name).await);
    }
    if let Some(known) = &request.known {
        history::wait_for_change(&request.api, known, &[("key", name)], FOLLOW_WAIT).await?;
    }

    // The history is read first, so that a later write wakes the next request.
    let (page, may_write) = tokio::join!(changes::read(request, name), request.api.may_write("key", name));
    let found = find(request, name).await?;
    let copy = replication::find_copy(request, name).await;
    let may_write = may_write && copy.is_none();
    let name_fault = check_key_name(name).err();
    let may_edit = may_write && name_fault.is_none();
    let holder = match &found {
        Some(entry) => KeyLockHolder::find(request, entry).await,
        None => None,
    };
    let newest = page.as_ref().map_or(&[][..], |page| &page.changes);
    let locked_at = newest.iter().find(|change| change.what == ChangeAction::Locked).and_then(|change| change.time);

    let body = html! {
        (path(request, name))
        div.heading {
            (heading(request, name))
            div.buttons {
                @if may_edit { a.button.primary href="?edit" { @if found.is_some() { "Edit" } @else { "Create key" } } }
                @if let Some(entry) = &found {
                    a.button href=(request.link_below("kv-download", name)) { "Download" }
                    @if may_write { (dialogs(request, entry, holder.as_ref())) }
                }
            }
        }
        @if let Some(copy) = &copy { (replication::copy_notice(request, copy, name)) }
        @if let Some(fault) = &name_fault {
            p.notice.warn role="note" {
                (Condition::Warning.sign()) strong { "This is not a valid name: " } (fault) ". "
                "Only a transaction can read or write such a key."
                @if found.is_some() && may_write { " Rename it to edit it." }
            }
        }
        @if let Some(holder) = &holder { (holder.notice(request, locked_at)) }
        @match &found {
            Some(entry) => (value::formatted(request, entry)),
            None => section.panel { p.note { "This key does not exist." } },
        }
        (changes::section(request, name, &page, may_edit))
    };
    let content = Content::new(Tab::Keys, name, body);
    Ok(match &page {
        // The lag of a copy changes without a write.
        Ok(page) if copy.is_none() => content.following(&page.cursor, None),
        _ => content.polled(),
    })
}

/// Renders a further page of changes. It leaves out the value, because it does not update.
async fn older_changes(request: &PageRequest, name: &str) -> Content {
    let page = changes::read(request, name).await;
    let may_restore = request.api.may_write("key", name).await && is_editable(request, name).await;
    let body = html! {
        (path(request, name))
        div.heading { (heading(request, name)) }
        (changes::section(request, name, &page, may_restore))
    };
    Content::new(Tab::Keys, name, body)
}

fn heading(request: &PageRequest, key: &str) -> Html {
    html! {
        h1 { (name::visible(&key[name::parent_of(key).len()..])) }
        @if key.ends_with('/') {
            p.muted { "A key with the name of " a href=(name::folder_link(request, key)) { "a folder" } }
        }
    }
}

fn dialogs(request: &PageRequest, entry: &KvPair, holder: Option<&KeyLockHolder>) -> Html {
    html! {
        (dialog("Copy or rename", "copy", copying::form(request, entry, &entry.key, holder, &cancel_button("copy"))))
        (dialog("Delete", "delete", deletion::form(request, entry, holder, &cancel_button("delete"))))
    }
}
