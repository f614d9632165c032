//! What changed anywhere in the datacenter shortly before a service began to fail.
//!
//! A subject that changes all the time, such as a heartbeat key, is an unlikely cause. It takes one line, below the rest.

use std::collections::{HashMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use tribune_api::history::PastChangeKind;

use super::failure_start::FailureStart;
use crate::api::{ApiFailure, ApiSession};
use crate::components::{grouped, panel, unavailable};
use crate::history::{self, API_CHANGES_MAX, AdjacentSteps, ChangeEntry, HistoryLine, REPEATS_MIN};
use crate::page_request::PageRequest;

/// How far before a failure the page looks for changes.
const LOOKBACK: SignedDuration = SignedDuration::from_mins(15);
/// The kinds of change that can cause a failure.
const KINDS: &str = "key,instance,node,acl,config,leader,datacenter";
/// Maximum number of lines for occasional changes, and for repeated ones.
const LINES_MAX: usize = 6;
/// Maximum number of further lines that each list expands to. The history page has the rest.
const EXPANDED_LINES_MAX: usize = 100;
/// Maximum number of requests per search: enough for about 20 changes per second throughout [`LOOKBACK`].
const PAGES_MAX: usize = 20;
/// The search ends once it has found this many subjects other than instances, which bounds its memory.
const SUBJECTS_MAX: usize = 2000;

/// The changes before the start of a failure.
pub(super) struct FailureSuspects {
    time: Timestamp,
    is_estimate: bool,
    /// The position of the failure in the history.
    cursor: String,
    found: Result<FoldedChanges, ApiFailure>,
    /// The change that stands for each occasional line.
    marked: Vec<ChangeEntry>,
}

/// Changes, divided by how often their subject changed.
struct FoldedChanges {
    /// The deployments, and the changes of subjects with fewer than [`REPEATS_MIN`], newest first.
    occasional: Vec<HistoryLine>,
    /// The newest change of each other subject with its number of changes, fewest first.
    repeated: Vec<(ChangeEntry, usize)>,
    /// Whether the search covered all of [`LOOKBACK`].
    is_complete: bool,
}

/// Counts changes by subject, and keeps only the newest few of each. It keeps all that a deployment may count.
#[derive(Default)]
struct ChangeTally {
    counts: HashMap<[String; 8], usize>,
    kept: Vec<ChangeEntry>,
    /// Number of subjects in `counts` that are instances.
    instances: usize,
}

impl FailureSuspects {
    /// Loads the changes before a failure. Returns `None` if there is none, or if its place in the history is unknown.
    pub(super) async fn load(
        api: &ApiSession,
        changes: &[ChangeEntry],
        failure: Option<FailureStart<'_>>,
    ) -> Option<Self> {
        let failure = failure?;
        let (time, cursor) = failure.locate(changes)?;
        let found = search(api, cursor.clone(), time - LOOKBACK).await;
        let marked = found.iter().flat_map(|found| &found.occasional).map(|line| line.newest().clone()).collect();
        Some(Self { time, is_estimate: failure.is_estimate(), cursor, found, marked })
    }

    /// Returns the changes that have a line of their own, and the last step of each deployment, newest first.
    pub(super) fn occasional(&self) -> &[ChangeEntry] {
        &self.marked
    }

    pub(super) fn section(&self, request: &PageRequest) -> Html {
        let title = format!("Changes before the failure at {}", self.time.strftime("%H:%M:%S"));
        let body = self.found.as_ref().map_or_else(unavailable, |found| self.render(request, found));
        panel(&title, history::view_all(request, &[("before", self.cursor.as_str())]), body)
    }

    fn render(&self, request: &PageRequest, found: &FoldedChanges) -> Html {
        let FoldedChanges { occasional, repeated, is_complete } = found;
        let since = (self.time - LOOKBACK).to_string();
        let link = |before: &str| history::link(request, &[("kind", KINDS), ("since", &since), ("before", before)]);
        html! {
            (expandable(occasional, |lines| history::change_list(request, lines), |next| link(&next.newest().cursor)))
            (expandable(repeated, |lines| history::repeated_list(request, lines, *is_complete), |_| link(&self.cursor)))
            @if !is_complete {
                p.note { "There were too many changes to search all 15 minutes. Select View all for earlier ones." }
            } @else if occasional.is_empty() && repeated.is_empty() {
                p.note { "No keys, registrations or ACLs changed in the 15 minutes before the failure." }
            }
            @if self.is_estimate {
                p.note { "The time is an estimate: this server did not see the outage begin, as after its restart." }
            }
        }
    }
}

impl ChangeTally {
    /// Adds a change that is older than all previous ones.
    fn add(&mut self, change: ChangeEntry) {
        let is_of_instance = change.kind == PastChangeKind::Instance;
        let count = self.counts.entry(change.subject_id()).or_default();
        *count += 1;
        self.instances += usize::from(is_of_instance && *count == 1);
        if *count < REPEATS_MIN || is_of_instance {
            self.kept.push(change);
        }
    }

    fn is_full(&self) -> bool {
        self.counts.len() - self.instances >= SUBJECTS_MAX
    }

    fn fold(self, adjacent: &AdjacentSteps, is_complete: bool) -> FoldedChanges {
        let mut occasional = Vec::new();
        let mut repeated = Vec::new();
        let mut listed = HashSet::new();
        for line in adjacent.fold(&self.kept) {
            let subject = line.newest().subject_id();
            let count = self.counts.get(&subject).copied().unwrap_or_default();
            if count < REPEATS_MIN || line.is_deployment() {
                occasional.push(line);
            } else if listed.insert(subject) {
                repeated.push((line.newest().clone(), count));
            }
        }
        repeated.sort_by_key(|(_, count)| *count);
        FoldedChanges { occasional, repeated, is_complete }
    }
}

/// Reads the history backward from the cursor `before` to the time `since`.
async fn search(api: &ApiSession, mut before: String, since: Timestamp) -> Result<FoldedChanges, ApiFailure> {
    let since_text = since.to_string();
    let mut tally = ChangeTally::default();
    let mut known_since = Timestamp::MAX;
    for _ in 0..PAGES_MAX {
        let filters = [("kind", KINDS), ("before", before.as_str()), ("since", since_text.as_str())];
        let page = history::read(api, API_CHANGES_MAX, &filters).await?;
        known_since = page.changes.last().and_then(|oldest| oldest.time).unwrap_or(known_since);
        page.changes.into_iter().for_each(|change| tally.add(change));
        match page.older {
            None => {
                let adjacent = AdjacentSteps::earlier(api, &tally.kept, since, &[]).await;
                return Ok(tally.fold(&adjacent, true));
            }
            Some(_) if tally.is_full() => break,
            Some(older) => before = older,
        }
    }
    let adjacent = AdjacentSteps::earlier(api, &tally.kept, known_since, &[]).await;
    Ok(tally.fold(&adjacent, false))
}

/// Renders the first few lines, and the others behind a summary that counts them. A heartbeat key would bury them on the
/// history page, so only those beyond [`EXPANDED_LINES_MAX`] are left to the page that `link` returns.
fn expandable<T>(lines: &[T], render: impl Fn(&[T]) -> Html, link: impl Fn(&T) -> String) -> Html {
    let (shown, more) = lines.split_at(lines.len().min(LINES_MAX));
    let (expanded, omitted) = more.split_at(more.len().min(EXPANDED_LINES_MAX));
    html! {
        @if !shown.is_empty() { (render(shown)) }
        @if !more.is_empty() {
            details.more {
                summary { (grouped(more.len())) " more" }
                (render(expanded))
                @if let Some(next) = omitted.first() { p.note { (history::more_link(&link(next), omitted.len(), true)) } }
            }
        }
    }
}
