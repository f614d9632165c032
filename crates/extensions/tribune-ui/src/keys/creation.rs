//! The form for the name of a new key, which leads to the editor.

use axum::response::Response;
use maud::{Html, html};

use crate::key::name::{folder_link, path, require_valid, visible};
use crate::key::refusal;
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

/// Renders the form, with `name` in its field.
pub(super) fn form(request: &PageRequest, prefix: &str, name: &str, cancel: &Html) -> Html {
    html! {
        form method="post" action=(request.link(&["kv-open"])) {
            (request.form_token.field())
            input type="hidden" name="prefix" value=(prefix);
            label {
                "Name, relative to " code { @if prefix.is_empty() { "/" } @else { (visible(prefix)) } }
                input name="name" value=(name) required autofocus spellcheck="false" placeholder="folder/name";
            }
            div.buttons { button.primary { "Continue" } (cancel) }
        }
    }
}

pub(super) async fn submit(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let prefix = fields.get("prefix").unwrap_or_default();
    let typed = fields.get("name").unwrap_or_default();
    let name = format!("{prefix}{}", typed.trim().trim_start_matches('/'));
    let Err(failure) = require_valid(&name) else {
        return see_other(&format!("{}?edit", request.link_below("kv", &name)));
    };

    let cancel = html! { a.button href=(folder_link(&request, prefix)) { "Cancel" } };
    let body = html! {
        (refusal::notice(&failure, "Choose another name."))
        div.panel.form.full { (form(&request, prefix, typed, &cancel)) }
    };
    // The breadcrumbs of any key in the folder end with the folder.
    refusal::respond(&request, &failure, path(&request, &format!("{prefix}name")), "New key", body).await
}
