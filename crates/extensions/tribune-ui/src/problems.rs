//! The problems that `tribune status` would report with the user's token. The UI has no rules of its own for them.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::{Method, StatusCode};
use maud::{Html, html};
use serde_json::value::RawValue;
use tribune_api::diagnosis::{
    ClusterStatus, Problem, ProblemKind, ProblemSeverity, QueryFailure, StatusQuery, StatusResponses, StatusSource,
    diagnose,
};

use crate::api::{ApiFailure, ApiTarget, decode};
use crate::components::Condition;
use crate::federation::FederationState;
use crate::freshness::DataFreshness;
use crate::page_request::PageRequest;

/// The time that a page waits for one request. Anything slower is reported as a problem.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for a list of the catalog, from servers that have just responded. A million failing checks take a while,
/// and a shorter wait would fail each time. The script gives up on a page after about a minute.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(40);

/// The page's datacenter as the source of a diagnosis.
struct PageSource<'a> {
    request: &'a PageRequest,
    /// Whether the datacenter has named its leader. A slow list is then a long one, and no sign of an outage.
    has_leader: bool,
}

/// Diagnoses the page's datacenter. Returns its problems, and the facts from which they follow.
pub(crate) async fn load(
    request: &PageRequest,
    federation: &FederationState,
    freshness: DataFreshness,
) -> (Vec<Problem>, ClusterStatus) {
    // Only this datacenter's view of its links can explain why another does not respond.
    if request.api.is_remote && matches!(freshness, DataFreshness::Cached | DataFreshness::NoServers) {
        return (federation.body.problems.clone(), ClusterStatus::default());
    }
    let known = StatusResponses {
        datacenter: request.api.datacenter.clone(),
        node: request.site.config.node.clone(),
        is_remote: request.api.is_remote,
        has_leader: freshness.is_current(),
        ..StatusResponses::default()
    };
    let source = PageSource { request, has_leader: known.has_leader };
    let status = Box::pin(known.collect(&source)).await.into();
    (diagnose(&status, request.now), status)
}

/// Renders each problem with its remedy, except the one that [`rehearsal_notice`] shows.
pub(crate) fn render<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Html {
    render_each(problems.into_iter().filter(|problem| problem.kind != ProblemKind::Rehearsal))
}

/// Renders the notice with which every page of a rehearsal copy starts.
pub(crate) fn rehearsal_notice(federation: &FederationState) -> Html {
    render_each(federation.body.problems.iter().filter(|problem| problem.kind == ProblemKind::Rehearsal))
}

fn render_each<'a>(problems: impl Iterator<Item = &'a Problem>) -> Html {
    html! {
        @for problem in problems {
            @let condition = match problem.severity {
                ProblemSeverity::Critical => Condition::Critical,
                ProblemSeverity::Warning => Condition::Warning,
                ProblemSeverity::Planned => Condition::Maintenance,
            };
            p.notice.problem.(condition.class()) {
                (condition.sign()) strong { (with_commands(&problem.what)) } " " (with_commands(&problem.next))
            }
        }
    }
}

/// Renders text in which commands are quoted in backticks.
pub(crate) fn with_commands(text: &str) -> Html {
    html! { @for (at, part) in text.split('`').enumerate() { @if at % 2 == 1 { code { (part) } } @else { (part) } } }
}

/// All requests go through the page's session, which keeps the token from another datacenter.
impl StatusSource for PageSource<'_> {
    async fn fetch(&self, queries: &[StatusQuery]) -> Vec<Result<Box<RawValue>, QueryFailure>> {
        let fetch_one = |query: &StatusQuery| {
            let limit = if self.has_leader && query.reads_catalog() { CATALOG_TIMEOUT } else { RESPONSE_TIMEOUT };
            self.request.api.within(limit, send(self.request, *query))
        };
        let responses = join_all(queries.iter().map(fetch_one)).await;
        let convert =
            |failure: ApiFailure| QueryFailure { status: Some(failure.status.as_u16()), reason: failure.text };
        responses.into_iter().map(|response| response.map_err(convert)).collect()
    }

    async fn may_read_acls(&self) -> bool {
        let api = &self.request.api;
        api.within(RESPONSE_TIMEOUT, async { Ok(api.may_read_acls().await) }).await.unwrap_or(false)
    }

    async fn pause(&self, duration: Duration) {
        self.request.api.page_permit.pause(tokio::time::sleep(duration)).await;
    }
}

async fn send(request: &PageRequest, query: StatusQuery) -> Result<Box<RawValue>, ApiFailure> {
    // An open page repeats its requests, so those that are denied would fill `tribune acl status`.
    let is_denied = match query {
        StatusQuery::AGENT => request.api.is_denied_reading("agent", &request.site.config.node).await,
        StatusQuery::AUTOPILOT => request.api.is_denied_reading("operator", "").await,
        _ => false,
    };
    if is_denied {
        return Err(ApiFailure::new(StatusCode::FORBIDDEN, "Permission denied"));
    }

    let mut target = ApiTarget::new(&format!("/v1/{}", query.path));
    if query == StatusQuery::FEDERATION {
        target = target.parameter("no-wait", "");
    }
    if let Some((name, value)) = query.parameter {
        target = target.parameter(name, value);
    }
    if query.is_stale {
        target = target.parameter("stale", "");
    }
    if let Some(filter) = query.filter() {
        target = target.parameter("filter", &filter);
    }
    Ok(decode(&request.api.call(Method::GET, target, Bytes::new()).await?)?.value)
}
