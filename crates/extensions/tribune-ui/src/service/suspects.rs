//! What changed anywhere in the datacenter shortly before a service began to fail.
//!
//! A subject that changes all the time, such as a heartbeat key, is an unlikely cause. It takes one line, below the rest.

use std::collections::HashMap;

use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use tribune_api::health::HealthCheck;

use crate::api::{ApiFailure, ApiSession};
use crate::components::{grouped, panel, unavailable};
use crate::history::{self, ChangeEntry, REPEATS_MIN};
use crate::page_request::PageRequest;

/// How far before a failure the page looks for changes.
const LOOKBACK: SignedDuration = SignedDuration::from_mins(15);
/// The kinds of change that can cause a failure.
const KINDS: &str = "key,instance,node,acl,config,leader,datacenter";
/// Maximum number of lines for occasional changes, and for repeated ones.
const LINES_MAX: usize = 6;
/// Number of changes per request, which is the API's limit.
const PAGE_CHANGES: usize = 1000;
/// Maximum number of requests per search: enough for about 20 changes per second throughout [`LOOKBACK`].
const PAGES_MAX: usize = 20;
/// The search ends once it has found this many subjects, which bounds its memory.
const SUBJECTS_MAX: usize = 2000;

/// The changes before the start of a failure.
pub(super) struct FailureSuspects {
    time: Timestamp,
    /// The position of the failure in the history.
    cursor: String,
    found: Result<FoldedChanges, ApiFailure>,
}

/// Changes, divided by how often their subject changed.
struct FoldedChanges {
    /// The changes of subjects with fewer than [`REPEATS_MIN`], newest first.
    occasional: Vec<ChangeEntry>,
    /// The newest change of each other subject with its number of changes, fewest first.
    repeated: Vec<(ChangeEntry, usize)>,
    /// Whether the search covered all of [`LOOKBACK`].
    is_complete: bool,
}

/// Counts changes by subject, and keeps only the newest few of each.
#[derive(Default)]
struct ChangeTally {
    counts: HashMap<[String; 8], usize>,
    kept: Vec<ChangeEntry>,
}

impl FailureSuspects {
    /// Loads the changes before `check` began to fail at `time`. Returns `None` if that is not among `changes`.
    pub(super) async fn load(
        api: &ApiSession,
        changes: &[ChangeEntry],
        time: Timestamp,
        check: &HealthCheck,
    ) -> Option<Self> {
        let is_failure =
            |it: &&ChangeEntry| it.node == check.node && it.check_id == check.check_id && it.to == check.status;
        let cursor = changes.iter().find(is_failure)?.cursor.clone();
        let found = search(api, cursor.clone(), time - LOOKBACK).await;
        Some(Self { time, cursor, found })
    }

    /// Returns the changes that were not folded, newest first.
    pub(super) fn occasional(&self) -> &[ChangeEntry] {
        self.found.as_ref().map_or(&[][..], |found| &found.occasional)
    }

    pub(super) fn section(&self, request: &PageRequest) -> Markup {
        let title = format!("Changes before the failure at {}", self.time.strftime("%H:%M:%S"));
        let body = self.found.as_ref().map_or_else(unavailable, |found| found.render(request));
        panel(&title, history::view_all(request, &[("before", self.cursor.as_str())]), body)
    }
}

impl FoldedChanges {
    fn render(&self, request: &PageRequest) -> Markup {
        let shown = &self.repeated[..self.repeated.len().min(LINES_MAX)];
        let omitted = self.repeated.len() - shown.len();
        html! {
            @if !self.occasional.is_empty() { (history::change_list(request, &self.occasional, LINES_MAX)) }
            @if !shown.is_empty() { (history::repeated_list(request, shown)) }
            @if omitted > 0 { p.note { (grouped(omitted)) " more changed repeatedly." } }
            @if !self.is_complete {
                p.note { "There were too many changes to search all 15 minutes. Select View all for earlier ones." }
            } @else if self.occasional.is_empty() && shown.is_empty() {
                p.note { "No keys, registrations or ACLs changed in the 15 minutes before the failure." }
            }
        }
    }
}

impl ChangeTally {
    /// Adds a change that is older than all previous ones.
    fn add(&mut self, change: ChangeEntry) {
        let count = self.counts.entry(change.subject_id()).or_default();
        *count += 1;
        if *count < REPEATS_MIN {
            self.kept.push(change);
        }
    }

    fn fold(mut self, is_complete: bool) -> FoldedChanges {
        let mut occasional = Vec::new();
        let mut repeated = Vec::new();
        for change in self.kept {
            let subject = change.subject_id();
            match self.counts.get(&subject).copied() {
                Some(count) if count < REPEATS_MIN => occasional.push(change),
                Some(count) => {
                    self.counts.remove(&subject);
                    repeated.push((change, count));
                }
                // A newer change already stands for this one.
                None => {}
            }
        }
        repeated.sort_by_key(|(_, count)| *count);
        FoldedChanges { occasional, repeated, is_complete }
    }
}

/// Reads the history backward from the cursor `before` to the time `since`.
async fn search(api: &ApiSession, mut before: String, since: Timestamp) -> Result<FoldedChanges, ApiFailure> {
    let since = since.to_string();
    let mut tally = ChangeTally::default();
    for _ in 0..PAGES_MAX {
        let filters = [("kind", KINDS), ("before", before.as_str()), ("since", since.as_str())];
        let page = history::read(api, PAGE_CHANGES, &filters).await?;
        page.changes.into_iter().for_each(|change| tally.add(change));
        match page.older {
            None => return Ok(tally.fold(true)),
            Some(_) if tally.counts.len() >= SUBJECTS_MAX => break,
            Some(older) => before = older,
        }
    }
    Ok(tally.fold(false))
}
