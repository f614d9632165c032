//! Copying and renaming a key. Neither overwrites a key, and both take only the version that the user saw.

use aws_lc_rs::digest::{Context, SHA256};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::kv::{KvPair, NACOS_ATTRIBUTES_SUFFIX};

use super::lock::KeyLockHolder;
use super::name::{last_part, link, path, require_valid};
use super::store::{self, KeyOperation};
use super::{refusal, value};
use crate::api::{ApiFailure, ApiSession};
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

/// A submitted form.
#[derive(Debug)]
struct KeyCopyOrder<'a> {
    to: &'a str,
    is_rename: bool,
    /// The modify index of the version that the user saw.
    index: u64,
    /// The [`digest`] of that version, by which a repeated submission recognizes the result of the first.
    digest: &'a str,
}

/// Renders the form, with `to` in its field.
pub(super) fn form(
    request: &PageRequest,
    entry: &KvPair,
    to: &str,
    holder: Option<&KeyLockHolder>,
    cancel: &Html,
) -> Html {
    html! {
        form method="post" action=(request.link_below("kv-copy", &entry.key)) {
            (request.form_token.field())
            input type="hidden" name="index" value=(entry.modify_index);
            input type="hidden" name="digest" value=(digest(entry));
            label { "New name" input name="to" value=(to) required autofocus spellcheck="false"; }
            @if entry.has_nacos_attributes_at(&entry.key) {
                p.muted { "The key with the attributes of this Nacos configuration goes with it." }
            }
            @if entry.key.ends_with('/') { p.muted { "The keys in the folder of that name stay where they are." } }
            @if let Some(holder) = holder { (holder.warning(request, "Renaming")) }
            div.buttons { button.primary name="do" value="copy" { "Copy" } button name="do" value="rename" { "Rename" } (cancel) }
        }
    }
}

pub(crate) async fn submit(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let typed = fields.get("to").unwrap_or_default();
    // Trimming a name that the user has not touched would rename a key such as "pad ".
    let to = if typed == request.name() { typed } else { typed.trim().trim_start_matches('/') };
    let order = KeyCopyOrder {
        to,
        is_rename: fields.get("do") == Some("rename"),
        index: fields.get("index").and_then(|index| index.parse().ok()).unwrap_or_default(),
        digest: fields.get("digest").unwrap_or_default(),
    };
    let failure = match carry_out(&request, &order).await {
        Ok(()) => return see_other(&link(&request, order.to)),
        // The write may have been applied, so the form must not be offered as if it had not.
        Err(failure) if failure.status.is_server_error() => return request.respond(Err(failure)).await,
        Err(failure) => failure,
    };

    let source = match store::find(&request, request.name()).await {
        Ok(source) => source,
        Err(failure) => return request.respond(Err(failure)).await,
    };
    if failure.status == StatusCode::CONFLICT && is_done(&request, &order, source.as_ref()).await {
        return see_other(&link(&request, order.to));
    }
    ask_again(&request, &order, source.as_ref(), &failure).await
}

async fn carry_out(request: &PageRequest, order: &KeyCopyOrder<'_>) -> Result<(), ApiFailure> {
    let name = request.name();
    require_valid(order.to)?;
    if order.to == name {
        return Err(ApiFailure::new(StatusCode::BAD_REQUEST, "the new name is the same as the old one"));
    }
    // The user probably expects the key to move into that folder.
    if order.to.ends_with('/') && !name.ends_with('/') {
        let text = format!("{:?} is the name of a folder: add the name of the key", order.to);
        return Err(ApiFailure::new(StatusCode::BAD_REQUEST, text));
    }

    let source = match store::find(request, name).await? {
        Some(source) if source.modify_index == order.index => source,
        Some(_) => return Err(store::changed(name)),
        None => return Err(ApiFailure::new(StatusCode::CONFLICT, format!("the key {name:?} no longer exists"))),
    };
    // Nacos clients cannot read a configuration without the attributes that its flags announce.
    let has_attributes = source.has_nacos_attributes_at(name) || source.has_nacos_attributes_at(order.to);
    let mut originals = vec![source];
    if has_attributes {
        originals.extend(store::find(request, &format!("{name}{NACOS_ATTRIBUTES_SUFFIX}")).await?);
    }

    let mut copies = originals.clone();
    for copy in &mut copies {
        copy.key.replace_range(..name.len(), order.to);
    }
    write(&request.api, &copies, if order.is_rename { &originals } else { &[] }).await
}

/// Creates the copies and deletes the originals, in one transaction if they fit.
async fn write(api: &ApiSession, copies: &[KvPair], originals: &[KvPair]) -> Result<(), ApiFailure> {
    let mut operations = Vec::new();
    operations.extend(copies.iter().map(KeyOperation::Create));
    operations.extend(originals.iter().map(KeyOperation::Delete));
    match store::transact(api, &operations).await {
        // A transaction has the value in base64, so it holds only three quarters of the largest one.
        Err(failure) if failure.status == StatusCode::PAYLOAD_TOO_LARGE => {}
        outcome => return outcome,
    }

    let keys: Vec<_> = copies.iter().chain(originals).map(|entry| entry.key.as_str()).collect();
    let verdicts = store::authorize(api, "write", &keys).await?;
    for (key, is_allowed) in keys.iter().zip(verdicts) {
        if !is_allowed {
            return Err(store::denied(key));
        }
    }
    if !store::put(api, &copies[0], Some(0)).await? {
        return Err(store::already_exists(&copies[0].key));
    }
    if operations.len() == 1 {
        return Ok(());
    }
    store::transact(api, &operations[1..]).await.map_err(|failure| {
        let text = format!("the value was copied to {:?}, but then the request failed: {failure}", copies[0].key);
        ApiFailure::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })
}

/// Returns whether an earlier submission of the form has already carried it out.
async fn is_done(request: &PageRequest, order: &KeyCopyOrder<'_>, source: Option<&KvPair>) -> bool {
    if order.is_rename && source.is_some() {
        return false;
    }
    let Ok(Some(copy)) = store::find(request, order.to).await else { return false };
    copy.create_index > order.index && digest(&copy) == order.digest
}

async fn ask_again(
    request: &PageRequest,
    order: &KeyCopyOrder<'_>,
    source: Option<&KvPair>,
    failure: &ApiFailure,
) -> Response {
    let name = request.name();
    let body = html! {
        (refusal::notice(failure, if order.is_rename { "Nothing was renamed." } else { "Nothing was copied." }))
        @if let Some(source) = source {
            @let holder = KeyLockHolder::find(request, source).await;
            @let cancel = html! { a.button href=(link(request, name)) { "Cancel" } };
            div.panel.form.full { (form(request, source, order.to, holder.as_ref(), &cancel)) }
            (value::stored(source))
        } @else {
            p { a.button href=(link(request, name)) { "View its changes" } }
        }
    };
    refusal::respond(request, failure, path(request, name), &format!("Copy or rename {}", last_part(name)), body).await
}

/// Identifies the value and the flags.
fn digest(entry: &KvPair) -> String {
    let mut context = Context::new(&SHA256);
    context.update(&entry.flags.to_be_bytes());
    context.update(&entry.value);
    STANDARD.encode(context.finish())
}
