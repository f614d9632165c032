//! The page that takes the place of a dialog whose action was refused. It has the reason, and the form to try again.

use axum::response::Response;
use maud::{Html, html};

use crate::api::ApiFailure;
use crate::components::Condition;
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// Renders the reason as a sentence, and then the `outcome`, such as "Nothing was deleted."
pub(crate) fn notice(failure: &ApiFailure, outcome: &str) -> Html {
    let mut characters = failure.text.trim_end_matches('.').chars();
    let first: String = characters.next().into_iter().flat_map(char::to_uppercase).collect();
    html! {
        p.notice.bad role="alert" { (Condition::Critical.sign()) (first) (characters.as_str()) ". " strong { (outcome) } }
    }
}

/// Responds with the status of the failure and a page that begins with the breadcrumbs in `path`.
pub(crate) async fn respond(
    request: &PageRequest,
    failure: &ApiFailure,
    path: Html,
    title: &str,
    body: Html,
) -> Response {
    let page = html! { (path) div.heading { h1 { (title) } } (body) };
    let mut response = request.respond(Ok(Content::new(Tab::Keys, title, page))).await;
    *response.status_mut() = failure.status;
    response
}
