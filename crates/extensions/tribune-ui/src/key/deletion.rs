//! Deleting a key. The form has the version that the user saw, so a later write or lock makes it ask again.

use axum::response::Response;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::kv::KvPair;

use super::lock::KeyLockHolder;
use super::name::{folder_link, folder_of, last_part, link, path, visible};
use super::store::{self, KeyOperation};
use super::{refusal, value};
use crate::api::ApiFailure;
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

pub(super) fn form(request: &PageRequest, entry: &KvPair, holder: Option<&KeyLockHolder>, cancel: &Html) -> Html {
    html! {
        form method="post" action=(request.link_below("kv-delete", &entry.key)) {
            (request.form_token.field())
            input type="hidden" name="index" value=(entry.modify_index);
            p {
                "Delete " code { (visible(&entry.key)) } " in " (request.api.datacenter) "?"
                @if entry.key.ends_with('/') { " The keys in the folder of that name stay." }
            }
            @if let Some(holder) = holder { (holder.warning(request, "Deleting")) }
            div.buttons { button.danger { "Delete key" } (cancel) }
        }
    }
}

pub(crate) async fn submit(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let name = request.name();
    let modify_index = fields.get("index").and_then(|index| index.parse().ok()).unwrap_or_default();
    let seen = KvPair { key: name.to_owned(), modify_index, ..KvPair::default() };
    // This also succeeds if the key is gone, as it is when the form is submitted again.
    match store::transact(&request.api, &[KeyOperation::Delete(&seen)]).await {
        Ok(()) => see_other(&folder_link(&request, folder_of(name))),
        Err(failure) if failure.status == StatusCode::CONFLICT => ask_again(&request, &failure).await,
        Err(failure) => request.respond(Err(failure)).await,
    }
}

async fn ask_again(request: &PageRequest, failure: &ApiFailure) -> Response {
    let name = request.name();
    let entry = match store::find(request, name).await {
        Ok(Some(entry)) => entry,
        Ok(None) => return see_other(&folder_link(request, folder_of(name))),
        Err(failure) => return request.respond(Err(failure)).await,
    };
    let holder = KeyLockHolder::find(request, &entry).await;
    let cancel = html! { a.button href=(link(request, name)) { "Cancel" } };
    let body = html! {
        (refusal::notice(failure, "Nothing was deleted."))
        div.panel.form.full { (form(request, &entry, holder.as_ref(), &cancel)) }
        (value::stored(&entry))
    };
    refusal::respond(request, failure, path(request, name), &format!("Delete {}", last_part(name)), body).await
}
