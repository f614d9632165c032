//! Lets the user go on with a form after the login has expired or the agent has restarted.
//!
//! Before `assets/forms.js` submits a form, it asks here whether the login for which the form was rendered still holds.
//! It gets either the current CSRF token, or a login form to show in a dialog. The page is never left, so no submission
//! has to be stored and repeated, which another site could abuse. Single sign-on therefore happens in another tab.

use axum::response::{IntoResponse, Response};
use http::HeaderMap;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use maud::{Html, html};
use serde::Serialize;
use tracing::debug;

use super::{Reader, is_from_https, replace_login, secret_field, set_cookie, single_sign_on};
use crate::Site;
use crate::api::ApiSession;
use crate::federation::FederationState;
use crate::page_request::{PageRequest, secure, with_parameters};
use crate::submitted_form::SubmittedForm;

/// The response to the script.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
enum Resumption {
    /// The form may be submitted with this CSRF token.
    FormToken(String),
    /// The HTML of the form in which the user must log in first.
    LoginForm(String),
}

/// Returns the URL that checks whether a form may be submitted, whoever is logged in by then.
pub(super) fn link_for_anybody(site: &Site) -> String {
    format!("{}login/resume", site.config.content_path)
}

/// Returns the URL that checks whether the user still has the access that `api` has now.
pub(super) fn link(site: &Site, api: &ApiSession) -> String {
    if api.login.is_none() {
        return link_for_anybody(site);
    }
    let has_sent_token = api.is_remote && !api.withholds_token();
    let recipient = if has_sent_token { api.datacenter.as_str() } else { "" };
    with_parameters(&link_for_anybody(site), &[("logged-in", "true"), ("recipient", recipient)])
}

pub(crate) async fn check(request: PageRequest) -> Response {
    if request.query.has_flag("logged-in") && !is_still_logged_in(&request).await {
        debug!("asking the user to log in again before a form is submitted");
        return ask_for_login(&request, None).await;
    }
    respond(&Resumption::FormToken(request.form_token.value.clone()))
}

async fn is_still_logged_in(request: &PageRequest) -> bool {
    let Some(login) = &request.api.login else { return false };
    // A login in another tab has not allowed the form's datacenter to receive the token.
    if request.query.get("recipient").is_some_and(|recipient| !login.sends_token_to(recipient)) {
        return false;
    }
    // The token itself may have expired or been deleted.
    !matches!(Reader::find(&request.api).await, Reader::Anonymous)
}

pub(crate) async fn log_in(headers: HeaderMap, SubmittedForm { mut request, fields, .. }: SubmittedForm) -> Response {
    let mut cookie = None;
    if fields.get_non_empty("token").is_some() {
        match replace_login(&mut request, &headers, &fields).await {
            Ok(value) => cookie = Some(value),
            Err(failure) => return ask_for_login(&request, Some(&failure.text)).await,
        }
    } else if request.api.login.is_none() || matches!(Reader::find(&request.api).await, Reader::Anonymous) {
        // Without a token, the user says that they have logged in from another tab.
        return ask_for_login(&request, Some("You have not logged in yet.")).await;
    }
    // The dialog has named the recipient. Only members count, which also limits the number of names in a session.
    if let Some(recipient) = request.query.get("recipient")
        && FederationState::load(&request).await.datacenter(recipient).is_some()
        && let Some(login) = &request.api.login
    {
        login.add_token_recipient(recipient);
    }

    let mut response = respond(&Resumption::FormToken(request.form_token.value.clone()));
    if let Some(cookie) = cookie {
        set_cookie(&mut response, &request.site, is_from_https(&headers), &cookie, "");
    }
    response
}

async fn ask_for_login(request: &PageRequest, error: Option<&str>) -> Response {
    let has_provider = !single_sign_on::list_methods(request).await.methods.is_empty();
    respond(&Resumption::LoginForm(login_form(request, has_provider, error).into_string()))
}

fn login_form(request: &PageRequest, has_provider: bool, error: Option<&str>) -> Html {
    html! {
        form method="dialog" {
            h2 { "Log in again" }
            p { "Your login has ended. Your input is still on this page, and is sent once you have logged in." }
            @if let Some(recipient) = request.query.get("recipient") {
                p { "As before, your token is sent to " (recipient) ", whose servers can use it in every datacenter." }
            }
            input type="hidden" name=(super::FORM_FIELD) value=(request.form_token.value);
            @if has_provider {
                div.buttons {
                    a.button href={ (request.site.config.content_path) "login" } target="_blank" { "Log in from a new tab" }
                    button formnovalidate { "I have logged in" }
                }
            }
            (secret_field(error, true))
            div.buttons { button.primary { "Log in" } button value="cancel" formnovalidate { "Cancel" } }
        }
    }
}

fn respond(resumption: &Resumption) -> Response {
    let headers = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
    secure((headers, serde_json::json!(resumption).to_string()).into_response())
}
