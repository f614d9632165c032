//! Deleting a folder, after a page that lists its keys.
//!
//! The API's recursive delete would also take keys that the user has not seen. So the form identifies the listed keys
//! and their versions, and each is deleted with a check-and-set.

use aws_lc_rs::digest::{Context, SHA256};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::kv::KvPair;

use super::export_link;
use super::key_list::key_list;
use crate::api::ApiFailure;
use crate::components::{Condition, counted, shell_word};
use crate::key::lock::LOST_LOCK_EFFECT;
use crate::key::name::{folder_link, last_part, parent_of, path, visible};
use crate::key::refusal;
use crate::key::replication::list_copies;
use crate::key::store::{self, KeyOperation};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

/// Number of keys in one transaction. Even the longest names then fit the default of `limits.txn_max_req_len`.
const BATCH_KEYS: usize = 100;

pub(super) async fn show(request: PageRequest) -> Response {
    let prefix = request.name();
    let entries = match read_deletable(&request).await {
        Ok(entries) if entries.is_empty() => return see_other(&folder_link(&request, prefix)),
        Ok(entries) => entries,
        Err(failure) => return request.respond(Err(failure)).await,
    };
    let body =
        html! { (path(&request, prefix)) div.heading { h1 { (title(prefix)) } } (confirmation(&request, entries)) };
    request.respond(Ok(Content::new(Tab::Keys, title(prefix), body))).await
}

pub(super) async fn submit(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let prefix = request.name();
    let mut deleted = 0;
    let outcome = delete(&request, fields.get("digest").unwrap_or_default(), &mut deleted).await;
    let count = counted(deleted, "key", "keys");
    let progress = match &outcome {
        Err(failure) if failure.status.is_server_error() => format!("Deleted {count}, and possibly more."),
        _ if deleted == 0 => "Nothing was deleted.".to_owned(),
        _ => format!("Deleted {count}."),
    };

    // The keys that are left are read again, because they may be newer than those that the user has confirmed.
    let left = match outcome {
        Err(failure) if failure.status != StatusCode::CONFLICT => Err(failure),
        _ => read_deletable(&request).await,
    };
    let (failure, body) = match left {
        Ok(left) if left.is_empty() => return see_other(&folder_link(&request, parent_of(prefix))),
        Ok(left) => {
            let failure = ApiFailure::new(StatusCode::CONFLICT, "the folder has changed since you looked at it");
            let command = format!("tribune kv delete -recurse {}", shell_word(prefix));
            let body = html! {
                (refusal::notice(&failure, &progress))
                (confirmation(&request, left))
                p.muted { "If a program keeps writing here, stop it first, or use " code { (command) } "." }
            };
            (failure, body)
        }
        Err(failure) => {
            let back = html! { p { a.button href=(folder_link(&request, prefix)) { "View the folder" } } };
            let body = html! { (refusal::notice(&failure, &progress)) (back) };
            (failure, body)
        }
    };
    refusal::respond(&request, &failure, path(&request, prefix), &title(prefix), body).await
}

/// Deletes the keys if they are the confirmed ones, and counts them in `deleted`.
async fn delete(request: &PageRequest, confirmed: &str, deleted: &mut usize) -> Result<(), ApiFailure> {
    let entries = read_deletable(request).await?;
    if digest(&entries) != confirmed {
        return Err(store::changed(request.name()));
    }
    for batch in entries.chunks(BATCH_KEYS) {
        let operations: Vec<_> = batch.iter().map(KeyOperation::Delete).collect();
        store::transact(&request.api, &operations).await?;
        *deleted += batch.len();
    }
    Ok(())
}

/// Returns the folder's keys. Fails unless the user can delete them all.
async fn read_deletable(request: &PageRequest) -> Result<Vec<KvPair>, ApiFailure> {
    let prefix = request.name();
    // Without the slash, `app` would include `apple`.
    if !prefix.ends_with('/') {
        return Err(ApiFailure::new(StatusCode::NOT_FOUND, format!("{prefix:?} is not a folder")));
    }
    if !store::may_write_all(&request.api, prefix).await? {
        let text = format!("your token may not delete all keys under {prefix:?}: delete single keys instead");
        return Err(ApiFailure::new(StatusCode::FORBIDDEN, text));
    }
    for copy in list_copies(request).await {
        if copy.prefix.starts_with(prefix) || prefix.starts_with(&copy.prefix) {
            let text = format!("{:?} is a read-only copy of datacenter {}", copy.prefix, copy.from);
            return Err(ApiFailure::new(StatusCode::BAD_REQUEST, text));
        }
    }
    store::read_all(&request.api, prefix).await
}

fn title(prefix: &str) -> String {
    format!("Delete folder {}", visible(last_part(prefix)))
}

fn confirmation(request: &PageRequest, entries: Vec<KvPair>) -> Html {
    let prefix = request.name();
    let digest = digest(&entries);
    let count = counted(entries.len(), "key", "keys");
    let (locked, others): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| !entry.session.is_empty());
    html! {
        form.panel.form.full method="post" action=(request.link_below("kv-delete-folder", prefix)) {
            (request.form_token.field())
            input type="hidden" name="digest" value=(digest);
            p {
                "This deletes " strong { (count) } " under " code { (visible(prefix)) } " in " (request.api.datacenter)
                ", including any in its subfolders. To keep a copy, " a download href=(export_link(request, prefix)) { "export them" } " first."
            }
            @if !locked.is_empty() {
                p.notice.warn role="alert" {
                    (Condition::Warning.sign()) strong { (counted(locked.len(), "key is", "keys are")) " locked. " }
                    "Deleting a key ends its lock: " (LOST_LOCK_EFFECT) "."
                }
            }
            div.buttons { button.danger { "Delete " (count) } a.button href=(folder_link(request, prefix)) { "Cancel" } }
        }
        (key_list(request, "Locked keys", &locked))
        (key_list(request, if locked.is_empty() { "Keys" } else { "Other keys" }, &others))
    }
}

/// Identifies the keys and their versions. Taking a lock also changes the version.
fn digest(entries: &[KvPair]) -> String {
    let mut context = Context::new(&SHA256);
    for entry in entries {
        context.update(format!("{:?}{}", entry.key, entry.modify_index).as_bytes());
    }
    STANDARD.encode(context.finish())
}
