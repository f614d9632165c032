//! The change history and audit trail, newest first, as a page and as a section of other pages.

mod adjacent_steps;
mod digest;
mod entry;
mod rollout;

use std::collections::HashSet;

use axum::response::Response;
use http::StatusCode;
use jiff::Timestamp;
use maud::{Html, html};
use serde::Deserialize;
use tribune_api::history::HistoryBody;

pub(crate) use self::adjacent_steps::AdjacentSteps;
use self::adjacent_steps::OpenDeployments;
pub(crate) use self::digest::HistoryDigest;
pub(crate) use self::entry::{ChangeEntry, author};
pub(crate) use self::rollout::HistoryLine;
use self::rollout::{clock, is_startup};
use crate::api::{ApiFailure, ApiSession, ApiTarget, DecodedResponse, FOLLOW_WAIT};
use crate::components::{choice, grouped, panel, unavailable};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, with_parameters};

/// Number of changes per page. A deployment counts as one.
const PAGE_CHANGES: usize = 100;
/// Maximum number of changes per request, which is the API's limit.
pub(crate) const API_CHANGES_MAX: usize = 1000;
/// Maximum number of further requests with which the history page reads past its deployments.
const PAGE_READS_MAX: usize = 10;
/// Number of rows in the history section of other pages.
const RECENT_LINES: usize = 12;
/// A subject with this many changes is folded. Two are common in a deployment, or for an edit and its correction.
pub(crate) const REPEATS_MIN: usize = 3;
/// The indexes of provisional records are 2^28 ahead of the log. Half of that allows for a log that has since advanced.
const PROVISIONAL_LEAD_MIN: u64 = 1 << 27;

/// One page of the history.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "HistoryBody")]
pub(crate) struct PastChanges {
    /// Cursor from which to continue.
    pub(crate) cursor: String,
    /// Cursor for older changes, if there may be any.
    pub(crate) older: Option<String>,
    /// A time before which changes may have been removed.
    pub(crate) retained_since: Option<Timestamp>,
    pub(crate) changes: Vec<ChangeEntry>,
    /// The other steps of the deployments in `changes`, if they have been read.
    pub(crate) adjacent: AdjacentSteps,
}

impl From<HistoryBody> for PastChanges {
    fn from(body: HistoryBody) -> Self {
        Self {
            cursor: body.cursor,
            older: body.older,
            retained_since: body.retained_since.and_then(|time| time.parse().ok()),
            changes: body.changes.into_iter().map(ChangeEntry::from).collect(),
            adjacent: AdjacentSteps::default(),
        }
    }
}

impl PastChanges {
    /// Returns whether the history has recorded the write at `index`. It lags slightly behind the state.
    pub(crate) fn has_reached(&self, index: u64) -> bool {
        self.cursor.split('.').next().and_then(|end| end.parse::<u64>().ok()).is_none_or(|end| end > index)
    }

    /// Returns whether a record with this `ModifyIndex` was written without a leader, which the history never records.
    pub(crate) fn is_provisional(&self, modify_index: u64) -> bool {
        modify_index.checked_sub(PROVISIONAL_LEAD_MIN).is_some_and(|index| !self.has_reached(index))
    }

    /// Reads the earlier steps of the deployments that this page cuts off. `chosen` are its filters.
    pub(crate) async fn complete_deployments(&mut self, api: &ApiSession, chosen: &[(&str, &str)]) {
        let is_cut_off = self.older.is_some() || chosen.iter().any(|(name, _)| *name == "since");
        if is_cut_off && let Some(oldest) = self.oldest_time() {
            self.adjacent = AdjacentSteps::earlier(api, &self.changes, oldest, chosen).await;
        }
    }

    /// Like [`Self::complete_deployments`], for only some services of an unfiltered page.
    async fn complete_deployments_of(&mut self, api: &ApiSession, services: HashSet<&str>) {
        if self.older.is_some()
            && let Some(oldest) = self.oldest_time()
        {
            self.adjacent = AdjacentSteps::earlier_of(api, &self.changes, oldest, &services).await;
        }
    }

    fn oldest_time(&self) -> Option<Timestamp> {
        self.changes.last()?.time
    }

    fn lines(&self) -> Vec<HistoryLine> {
        self.adjacent.fold(&self.changes)
    }

    /// Returns whether the page ends within a deployment, and has room for more lines.
    fn should_read_on(&self) -> bool {
        // The first result of a check loses its line once its deployment has been read.
        let lines = self.lines().iter().filter(|line| !is_startup(line.newest())).count();
        lines < PAGE_CHANGES && !OpenDeployments::at_start(&self.changes, self.oldest_time()).is_empty()
    }
}

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    const FILTERS: [&str; 7] = ["service", "node", "key", "prefix", "kind", "since", "author"];
    let chosen: Vec<_> = FILTERS.iter().filter_map(|name| Some((*name, request.query.get_non_empty(name)?))).collect();
    let older = request.query.get_non_empty("before");
    if let Some(known) = request.known.as_deref()
        && older.is_none()
    {
        wait_for_change(&request.api, known, &chosen, FOLLOW_WAIT).await?;
    }

    let path = older.into_iter().fold(newest(PAGE_CHANGES, &chosen), |path, cursor| path.parameter("before", cursor));
    let DecodedResponse { value: mut page, age, .. } = request.api.get::<PastChanges>(path).await?;
    // A long deployment links here for its steps.
    let lines = if request.query.get("fold") == Some("no") {
        page.changes.iter().map(HistoryLine::single).collect()
    } else {
        fill_page(&request.api, &mut page, older, &chosen).await;
        page.lines()
    };
    let shows_authors = request.api.may_read_acls().await;

    let body = html! {
        div.heading {
            h1 { "History" }
            p.muted {
                "What changed in " (request.api.datacenter)
                @if shows_authors { ", and who changed it" } @else { ". Authors are shown to tokens with acl:read." }
            }
        }
        (filters(request, shows_authors))
        @if page.changes.is_empty() && page.older.is_none() {
            section.empty { h2 { "No changes" } p.muted { "The retained history has no matching changes." } }
        } @else {
            section.panel.full-history { (change_list(request, &lines)) }
        }
        nav.pages aria-label="Pages" {
            @if older.is_some() { a.button href=(request.link_with("before", "")) { "Newest" } }
            @if let Some(older) = &page.older { a.button rel="next" href=(request.link_with("before", older)) { "Older" } }
        }
    };
    let content = Content::new(Tab::History, "History", body);
    Ok(if older.is_some() { content } else { content.following(page.cursor, age) })
}

/// Extends the changes before the cursor `before` to whole deployments, so that a large one does not fill many pages.
async fn fill_page(api: &ApiSession, page: &mut PastChanges, before: Option<&str>, chosen: &[(&str, &str)]) {
    for _ in 0..PAGE_READS_MAX {
        let Some(older) = page.older.clone() else { break };
        if !page.should_read_on() {
            break;
        }
        // If this read fails, the page merely ends sooner.
        let Ok(next) = read(api, API_CHANGES_MAX, &[chosen, &[("before", older.as_str())]].concat()).await else {
            break;
        };
        page.changes.extend(next.changes);
        page.older = next.older;
    }

    if let Some(surplus) = page.lines().get(PAGE_CHANGES).map(|line| line.newest().cursor.clone())
        && let Some(end) = page.changes.iter().position(|change| change.cursor == surplus)
    {
        page.changes.truncate(end);
        page.older = Some(surplus);
    }

    page.complete_deployments(api, chosen).await;
    if let Some(before) = before {
        page.adjacent.add_later(api, &page.changes, before, chosen).await;
    }
}

/// Blocks until there is a change after the cursor `known`, or until `wait` elapses.
pub(crate) async fn wait_for_change(
    api: &ApiSession,
    known: &str,
    chosen: &[(&str, &str)],
    wait: &str,
) -> Result<(), ApiFailure> {
    let path = ApiTarget::new("/v1/tribune/history").parameter("after", known).parameter("limit", "1");
    // Stale, so that pages stay live while there is no leader.
    let path = with_filters(path, chosen).parameter("wait", wait).parameter("stale", "");
    match api.wait_for(path).await {
        // An expired cursor should not prevent rendering the current state.
        Err(failure) if failure.status != StatusCode::GONE => Err(failure),
        _ => Ok(()),
    }
}

fn newest(limit: usize, chosen: &[(&str, &str)]) -> ApiTarget {
    let path = ApiTarget::new("/v1/tribune/history").parameter("reverse", "").parameter("limit", &limit.to_string());
    with_filters(path, chosen)
}

fn with_filters(path: ApiTarget, chosen: &[(&str, &str)]) -> ApiTarget {
    chosen.iter().fold(path, |path, (name, value)| path.parameter(name, value))
}

/// Returns up to `limit` of the most recent matching changes.
pub(crate) async fn read(api: &ApiSession, limit: usize, chosen: &[(&str, &str)]) -> Result<PastChanges, ApiFailure> {
    Ok(api.get(newest(limit, chosen)).await?.value)
}

/// Returns enough recent changes to fill a section after deployments have been folded.
pub(crate) async fn recent(api: &ApiSession, chosen: &[(&str, &str)]) -> Result<PastChanges, ApiFailure> {
    read_for_section(api, PAGE_CHANGES, chosen).await
}

/// Like [`read`], for changes that are shown by [`section`].
pub(crate) async fn read_for_section(
    api: &ApiSession,
    limit: usize,
    chosen: &[(&str, &str)],
) -> Result<PastChanges, ApiFailure> {
    let mut page = read(api, limit, chosen).await?;
    page.complete_deployments(api, chosen).await;
    Ok(page)
}

/// Renders the history section of a page, with a link to the full history.
pub(crate) fn section(request: &PageRequest, page: &Result<PastChanges, ApiFailure>, chosen: &[(&str, &str)]) -> Html {
    titled_section(request, "History", page, chosen)
}

/// Like [`section`], with another title.
pub(crate) fn titled_section(
    request: &PageRequest,
    title: &str,
    page: &Result<PastChanges, ApiFailure>,
    chosen: &[(&str, &str)],
) -> Html {
    let body = match page {
        Err(failure) => unavailable(failure),
        Ok(page) if page.changes.is_empty() && page.older.is_none() => {
            html! { p.note { "No changes in the retained history." } }
        }
        Ok(page) => recent_list(request, page, chosen),
    };
    panel(title, view_all(request, chosen), body)
}

/// Renders the first lines of a page, and a link to the rest.
fn recent_list(request: &PageRequest, page: &PastChanges, chosen: &[(&str, &str)]) -> Html {
    let lines = page.lines();
    let (shown, omitted) = lines.split_at(lines.len().min(RECENT_LINES));
    let next = omitted.first().map(|line| &line.newest().cursor).or(page.older.as_ref());
    html! {
        (change_list(request, shown))
        @if let Some(next) = next {
            @let link = link(request, &[chosen, &[("before", next.as_str())]].concat());
            p.note { (more_link(&link, omitted.len(), page.older.is_none())) }
        }
    }
}

/// Renders a link to the `count` lines that a list omits. Unless `is_exact`, there are more, which were not read.
pub(crate) fn more_link(link: &str, count: usize, is_exact: bool) -> Html {
    html! {
        a href=(link) {
            @if count == 0 { "Some changes are left out" } @else { @if !is_exact { "At least " } (grouped(count)) " more" }
        }
    }
}

/// Returns the URL of the history page with these filters.
pub(crate) fn link(request: &PageRequest, chosen: &[(&str, &str)]) -> String {
    with_parameters(&request.link(&["history"]), chosen)
}

/// Renders a link to the history page with these filters.
pub(crate) fn view_all(request: &PageRequest, chosen: &[(&str, &str)]) -> Html {
    html! { a href=(link(request, chosen)) { "View all" } }
}

fn filters(request: &PageRequest, shows_authors: bool) -> Html {
    const KINDS: [(&str, &str); 8] = [
        ("", "All"),
        ("check", "Checks"),
        ("instance", "Instances"),
        ("node", "Nodes"),
        ("key", "Keys"),
        ("session", "Sessions"),
        ("leader,datacenter,config", "Cluster"),
        ("acl", "Access"),
    ];

    let get = |name| request.query.get(name).unwrap_or_default();
    // Key pages link here with `key`. Otherwise, filtering by prefix is more useful.
    let key = if get("key").is_empty() { ("prefix", "Key prefix") } else { ("key", "Key") };
    let mut authors = vec![("", "All changes"), ("any", "Audit trail")];
    authors.extend(Some((get("author"), "One author")).filter(|(author, _)| !["", "any"].contains(author)));

    html! {
        form.filters {
            @for (name, label) in [("service", "Service"), ("node", "Node"), key] {
                input.short type="search" name=(name) value=(get(name)) spellcheck="false" placeholder=(label) aria-label=(label);
            }
            @for name in ["kind", "author"] { @if !get(name).is_empty() { input type="hidden" name=(name) value=(get(name)); } }
            button { "Filter" }
            (choice(request, "Kind", "kind", get("kind"), &KINDS[..KINDS.len() - usize::from(!shows_authors)]))
            @if shows_authors { (choice(request, "Author", "author", get("author"), &authors)) }
        }
    }
}

/// Renders changes with their times and authors, grouped by day.
pub(crate) fn change_list(request: &PageRequest, lines: &[HistoryLine]) -> Html {
    let day_of = |line: &HistoryLine| line.newest().time.map(|time| time.strftime("%A, %-d %B").to_string());
    let today = request.now.strftime("%A, %-d %B").to_string();

    html! {
        ol.changes {
            @for lines in lines.chunk_by(|a, b| day_of(a) == day_of(b)) {
                @if let Some(day) = lines.first().and_then(day_of) {
                    li.day { @if day == today { "Today" } @else { (day) } ", UTC" }
                }
                @for line in lines { (line.render(request)) }
            }
        }
    }
}

/// Renders the newest change of each subject with the number of changes that it stands for. Unless `is_exact`, the
/// numbers were counted in only a part of the period.
pub(crate) fn repeated_list(request: &PageRequest, changes: &[(ChangeEntry, usize)], is_exact: bool) -> Html {
    html! {
        ol.changes {
            li.day { "Repeated changes (only the latest is shown)" }
            @for (change, count) in changes {
                // Without a key, the script does not highlight the row at each change.
                li {
                    (clock(change))
                    span.sign.event aria-hidden="true" {}
                    div.what {
                        (change.sentence(request)) " " span.times { "(" @if !is_exact { "at least " } (grouped(*count)) " changes)" } " "
                        @if change.has_difference() { details.diff { summary { "Diff" } (change.difference()) } }
                    }
                    @if let Some(by) = &change.author { div.by { (author(request, by)) } }
                }
            }
        }
    }
}
