//! Error pages. Each states the problem and the next step.

use std::time::Duration;

use axum::response::Response;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::federation::DatacenterBody;

use super::{Content, NOT_LOGGED_IN, Tab, login_button};
use crate::api::{ApiFailure, ApiTarget};
use crate::federation::FederationState;
use crate::page_request::PageRequest;
use crate::session::Reader;

/// Returns the status and the page for a failure.
pub(crate) async fn explain(request: &PageRequest, failure: &ApiFailure) -> (StatusCode, Content) {
    let federation = FederationState::load(request).await;
    let member = federation.datacenter(&request.api.datacenter);
    if member.is_none()
        && let Some(names) = list_datacenters(request).await
        && !names.contains(&request.api.datacenter)
    {
        return (StatusCode::NOT_FOUND, unknown_datacenter(request, &names));
    }
    // The API redirects a path with such a name to another one, with a body that is meant for a browser.
    if failure.status.is_redirection() {
        let advice = html! { p { "No part of a name between slashes may be empty, \".\" or \"..\"." } };
        return (StatusCode::BAD_REQUEST, page("Invalid name", &advice));
    }
    if matches!(failure.status, StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED) {
        return (failure.status, refusal(request, failure).await);
    }

    let is_cut_off = member.is_some_and(DatacenterBody::is_cut_off);
    let is_transient = failure.status.is_server_error() && !request.is_submission;
    let (title, advice) = match failure.status {
        StatusCode::NOT_FOUND => ("Not found", "It may have been removed, or it may be in another datacenter."),
        _ if is_transient && is_cut_off => {
            ("No cached data", "This agent has no copy of this page. It loads as soon as the datacenter is back.")
        }
        _ if is_transient => ("Temporarily unavailable", "This page retries automatically."),
        status if status.is_server_error() => ("Request failed", "Check whether it took effect before you try again."),
        _ => ("Request failed", "Go back and try again."),
    };
    let body = html! { p data-retry=[is_transient.then_some("")] { (advice) } (reason(failure)) };
    (failure.status, page(title, &body))
}

/// Returns the datacenters that requests can be sent to, or `None` if no server has said which they are now.
async fn list_datacenters(request: &PageRequest) -> Option<Vec<String>> {
    let response = request.own_api().get(ApiTarget::new("/v1/catalog/datacenters")).await.ok()?;
    if response.age > Some(Duration::ZERO) { None } else { Some(response.value) }
}

fn unknown_datacenter(request: &PageRequest, names: &[String]) -> Content {
    let body = html! {
        p { (request.site.config.datacenter) " knows no datacenter named " code { (request.api.datacenter) } ". Open this page in one that it knows:" }
        div.buttons { @for name in names { a.button href=(request.link_elsewhere(name)) { (name) } } }
    };
    page("No such datacenter", &body)
}

async fn refusal(request: &PageRequest, failure: &ApiFailure) -> Content {
    let (title, advice) = if request.api.token.is_none() {
        (NOT_LOGGED_IN, "This page requires an ACL token with read access.")
    } else if matches!(Reader::find(&request.own_api()).await, Reader::Anonymous) {
        let advice = html! { p { "The session or its token has expired, or the token has been deleted." } };
        return page("Your login has ended", &html! { (advice) (login_button(request)) });
    } else if request.api.withholds_token() {
        ("Access denied", "Your token has not been sent to this datacenter, or lacks the required permission.")
    } else {
        ("Access denied", "Log in with a token that has the required permission.")
    };
    page(title, &html! { p { (advice) } (reason(failure)) (login_button(request)) })
}

/// Renders the page for a form with an invalid CSRF token. It offers no way to submit the form again, because another
/// site may have sent it.
pub(crate) fn expired_form(request: &PageRequest, typed: &[&str]) -> Content {
    let body = html! {
        p { "Nothing was changed. The login has ended, or the agent has restarted, since the form was opened." }
        @if !typed.is_empty() {
            p { "If you have typed the following, copy it, and open the form again." }
        }
        @for text in typed {
            p { textarea readonly rows=(text.lines().count().clamp(1, 20)) aria-label="Submitted text" { "\n" (text) } }
        }
        @if request.api.login.is_none() { (login_button(request)) }
    };
    page("This form has expired", &body)
}

fn reason(failure: &ApiFailure) -> Html {
    html! { p.muted { code { (failure.text) } } }
}

fn page(title: &str, body: &Html) -> Content {
    Content::new(Tab::None, title, html! { section.empty { h1 { (title) } (body) } })
}

pub(crate) async fn not_found(request: PageRequest) -> Response {
    request.respond(Err(ApiFailure::new(StatusCode::NOT_FOUND, "page not found"))).await
}
