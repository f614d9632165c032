//! Asks before the user's token is sent to another datacenter, whose servers could then use it in all others.
//!
//! No page has to take part: until the user agrees, every request for that datacenter withholds the token.

use axum::response::Response;
use http::StatusCode;
use maud::{Html, html};

use crate::api::ApiFailure;
use crate::federation::FederationState;
use crate::layout::{Content, LayoutContext};
use crate::page_request::PageRequest;
use crate::session::{Reader, return_link};
use crate::submitted_form::SubmittedForm;

/// Says what a page about another datacenter lacks without the token, and offers to send it if that would help.
pub(crate) fn notice(request: &PageRequest, content: &Content, context: &LayoutContext) -> Html {
    let name = &request.api.datacenter;
    let (Reader::Named { is_local, .. }, Some(member)) = (&context.reader, context.federation.datacenter(name)) else {
        return html! {};
    };
    if !request.api.withholds_token() || content.tab.is_about_all() {
        return html! {};
    }
    let may_leave = !is_local && member.limited_trust().is_none();

    html! {
        div.notice.consent {
            p {
                "Your token has not been sent to " (name) ". Apart from nodes and services, you can see and do only "
                "what anonymous users can."
                @if may_leave { " If you send it, the servers of " (name) " can use it in every datacenter." }
            }
            @if may_leave && request.api.login.is_some() {
                form method="post" action=(request.link(&["send-token"])) {
                    (request.form_token.field())
                    input type="hidden" name="from" value=(request.link_elsewhere(name));
                    button { "Send my token to " (name) }
                }
            } @else if may_leave {
                a.button href=(request.login_link()) { "Log in" }
            }
        }
    }
}

/// Lets the datacenter receive the token for the rest of the login session.
pub(crate) async fn confirm(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let confirmed = async {
        let name = &request.api.datacenter;
        // This also limits the number of names in a session.
        if FederationState::load(&request).await.datacenter(name).is_none() {
            return Err(ApiFailure::new(StatusCode::NOT_FOUND, format!("there is no datacenter {name}")));
        }
        if let Some(login) = &request.api.login {
            login.add_token_recipient(name);
        }
        Ok(return_link(&request.site, &fields).to_owned())
    };
    request.redirect(confirmed.await).await
}
