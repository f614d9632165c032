//! The sessions page: each session with its node, its terms and the locks that it holds.

use std::collections::HashMap;
use std::time::Duration;

use axum::response::Response;
use maud::{Html, html};
use tribune_api::duration_text::DurationPrecision::TwoUnits;
use tribune_api::duration_text::format_duration;
use tribune_api::session::{LABEL_SEPARATOR, SessionEntry};
use tribune_api::summary::LockSummary;

use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Pages, counted, unavailable};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// Number of rows per page.
const PAGE_LINES: usize = 100;
/// Maximum number of locks listed for one session.
const LOCKS_MAX: usize = 10;

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let (sessions, locks) = tokio::join!(
        request.api.get::<Vec<SessionEntry>>(ApiTarget::new("/v1/session/list")),
        request.api.get::<Vec<LockSummary>>(ApiTarget::new("/v1/tribune/locks")),
    );
    let mut held: HashMap<&str, Vec<&str>> = HashMap::new();
    for lock in locks.iter().flat_map(|response| &response.value) {
        held.entry(&lock.session).or_default().push(&lock.key);
    }

    let mut sessions = sessions?.value;
    sessions.sort_by_cached_key(|it| (!held.contains_key(it.id.as_str()), it.name.clone(), it.node.clone()));
    let pages = Pages::of(request, sessions.len(), PAGE_LINES);

    let body = html! {
        div.heading { h1 { "Sessions" } p.muted { (counted(sessions.len(), "session", "sessions")) " visible to your token" } }
        section.panel {
            @if sessions.is_empty() { p.note { "Applications create sessions to hold locks, for example with " code { "tribune lock" } "." } } @else {
                table.list.stacked {
                    thead { tr { th { "Session" } th { "Node" } th { "Locks" } th.wide { "TTL" } th.wide { "Lock delay" } th.wide { "When it ends" } } }
                    tbody { @for session in &sessions[pages.range()] { (line(request, session, held.get(session.id.as_str()).map_or(&[], Vec::as_slice))) } }
                }
            }
            @if let Err(failure) = &locks { (unavailable(&ApiFailure::new(failure.status, format!("the locks ({failure})")))) }
        }
        (pages.links(request))
    };
    Ok(Content::new(Tab::Sessions, "Sessions", body).polled())
}

/// Links to the node of a session. The label of a session from another datacenter has no page.
pub(crate) fn session_node(request: &PageRequest, node: &str) -> Html {
    html! {
        @if node.contains(LABEL_SEPARATOR) { (node) } @else { a href=(request.link(&["nodes", node])) { (node) } }
    }
}

fn line(request: &PageRequest, session: &SessionEntry, keys: &[&str]) -> Html {
    html! {
        tr data-key={ "session " (session.id) } {
            td { strong { (session.name) } div { code.muted { (session.id) } } }
            td.one-piece { (session_node(request, &session.node)) }
            td.fill {
                @for key in keys.iter().take(LOCKS_MAX) { div { a.row-link href=(crate::key::link(request, key)) { (key) } } }
                @if keys.len() > LOCKS_MAX { span.muted { (keys.len() - LOCKS_MAX) " more" } }
            }
            td.wide { (session.ttl) }
            td.wide.one-piece { (format_duration(Duration::from_nanos(session.lock_delay), TwoUnits)) }
            td.wide.one-piece { (session.behavior) " keys" }
        }
    }
}
