//! The steps of deployments that lie outside the changes that a page has read.
//!
//! A page reads a fixed number of changes, which may end in the middle of a deployment. Without the other steps, each
//! page would count another number of instances.

use std::collections::{HashMap, HashSet};

use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};

use super::rollout::{self, HistoryLine, are_close, is_startup, is_step};
use super::{API_CHANGES_MAX, ChangeEntry, PastChanges, read, with_filters};
use crate::api::{ApiSession, ApiTarget};

/// Maximum number of requests for earlier steps, which allows for 10,000 of them. A service whose instances come and go
/// all the time has no first step, and is counted as "at least".
const READS_MAX: usize = 10;
/// The period that one request covers, which bounds the server's search.
const READ_PERIOD: SignedDuration = SignedDuration::from_hours(1);

/// The steps that continue the deployments among some changes. Both lists are ordered newest first.
#[derive(Debug, Default)]
pub(crate) struct AdjacentSteps {
    later: Vec<ChangeEntry>,
    earlier: Vec<ChangeEntry>,
    /// The cursors of the steps beyond which a deployment may continue.
    loose_ends: HashSet<String>,
}

/// The outermost known change of each deployment that may continue, by service.
pub(super) struct OpenDeployments(HashMap<String, ChangeEntry>);

impl AdjacentSteps {
    /// Reads the steps before `changes`, which were selected by `chosen` and lack no step since `known_since`.
    pub(crate) async fn earlier(
        api: &ApiSession,
        changes: &[ChangeEntry],
        mut known_since: Timestamp,
        chosen: &[(&str, &str)],
    ) -> Self {
        let mut found = Self::default();
        let (Some(filters), Some(oldest)) = (step_filters(chosen), changes.last()) else { return found };
        let mut open = OpenDeployments::at_start(changes, Some(known_since));
        let mut seen = oldest.cursor.clone();
        let mut before = seen.clone();
        for _ in 0..READS_MAX {
            if open.is_empty() {
                break;
            }
            let since = known_since.saturating_sub(READ_PERIOD).unwrap_or(Timestamp::MIN);
            let since_text = since.to_string();
            let filters = [&filters[..], &[("before", before.as_str()), ("since", since_text.as_str())]].concat();
            let Ok(page) = read(api, API_CHANGES_MAX, &filters).await else { break };

            // A cursor lies after its change, so a page may start with the one that was seen last.
            let steps = page.changes.iter().filter(|step| step.cursor != seen);
            found.earlier.extend(steps.filter(|step| open.continue_with(step)).cloned());
            if let Some(last) = page.changes.last() {
                seen.clone_from(&last.cursor);
            }
            known_since = if page.older.is_some() { page.oldest_time().unwrap_or(known_since) } else { since };
            before = page.older.unwrap_or_else(|| seen.clone());
            open.retain_close_to(Some(known_since));
        }
        found.loose_ends.extend(open.into_cursors());
        found
    }

    /// Like [`Self::earlier`], for only some services among unfiltered changes. Other deployments may have more steps.
    pub(super) async fn earlier_of(
        api: &ApiSession,
        changes: &[ChangeEntry],
        known_since: Timestamp,
        services: &HashSet<&str>,
    ) -> Self {
        let mut others = OpenDeployments::at_start(changes, Some(known_since));
        let wanted: Vec<_> = others.0.extract_if(|service, _| services.contains(service.as_str())).collect();
        let reads = wanted.into_iter().map(|(service, outermost)| async move {
            Self::earlier(api, &[outermost], known_since, &[("service", &service)]).await
        });
        let mut found = Self { loose_ends: others.into_cursors().collect(), ..Self::default() };
        for steps in join_all(reads).await {
            found.earlier.extend(steps.earlier);
            found.loose_ends.extend(steps.loose_ends);
        }
        found.earlier.sort_by_key(|step| std::cmp::Reverse(step.index));
        found
    }

    /// Adds the steps after `changes`, which are the changes before `cursor`.
    pub(super) async fn add_later(
        &mut self,
        api: &ApiSession,
        changes: &[ChangeEntry],
        cursor: &str,
        chosen: &[(&str, &str)],
    ) {
        let Some(filters) = step_filters(chosen) else { return };
        let mut open = OpenDeployments::ending_with(changes.iter().rev().filter(|change| is_step(change)));
        open.retain_close_to(changes.first().and_then(|newest| newest.time));
        let mut after = cursor.to_owned();
        for _ in 0..READS_MAX {
            if open.is_empty() {
                break;
            }
            let path = ApiTarget::new("/v1/tribune/history").parameter("after", &after);
            let path = with_filters(path.parameter("limit", &API_CHANGES_MAX.to_string()), &filters);
            let Ok(response) = api.get::<PastChanges>(path).await else { break };

            let page = response.value;
            self.later.extend(page.changes.iter().filter(|step| open.continue_with(step)).cloned());
            // An empty page ends all deployments.
            open.retain_close_to(page.changes.last().and_then(|newest| newest.time));
            after = page.cursor;
        }
        self.later.reverse();
        self.loose_ends.extend(open.into_cursors());
    }

    /// Groups `changes` and these steps into lines, newest first.
    pub(crate) fn fold(&self, changes: &[ChangeEntry]) -> Vec<HistoryLine> {
        let mut lines = rollout::fold(self.later.iter().chain(changes).chain(&self.earlier));
        for line in &mut lines {
            line.is_partial = line.changes().iter().any(|change| self.loose_ends.contains(&change.cursor));
        }
        lines
    }
}

impl OpenDeployments {
    /// Returns the deployments among `changes` that may have begun before `known_since`.
    pub(super) fn at_start(changes: &[ChangeEntry], known_since: Option<Timestamp>) -> Self {
        // The first results of the checks may be all that is left of a deployment.
        let is_part = |it: &&ChangeEntry| is_step(it) || (is_startup(it) && !it.service.is_empty());
        let mut open = Self::ending_with(changes.iter().filter(is_part));
        open.retain_close_to(known_since);
        open
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn ending_with<'a>(changes: impl Iterator<Item = &'a ChangeEntry>) -> Self {
        let last: HashMap<_, _> = changes.map(|change| (&change.service, change)).collect();
        Self(last.into_iter().map(|(service, change)| (service.clone(), change.clone())).collect())
    }

    /// Returns whether `step` continues a deployment, and makes it the outermost change of that one.
    fn continue_with(&mut self, step: &ChangeEntry) -> bool {
        match self.0.get_mut(&step.service) {
            Some(outermost) if is_step(step) && are_close(outermost.time, step.time) => {
                outermost.clone_from(step);
                true
            }
            _ => false,
        }
    }

    /// Ends the deployments that have paused for too long, given that all steps up to `edge` are known.
    fn retain_close_to(&mut self, edge: Option<Timestamp>) {
        self.0.retain(|_, outermost| are_close(outermost.time, edge));
    }

    fn into_cursors(self) -> impl Iterator<Item = String> {
        self.0.into_values().map(|outermost| outermost.cursor)
    }
}

/// Returns the filters for the steps that `chosen` selects at any time, or `None` if it selects none.
fn step_filters<'a>(chosen: &[(&'a str, &'a str)]) -> Option<Vec<(&'a str, &'a str)>> {
    let mut filters = vec![("kind", "instance")];
    for &(name, value) in chosen {
        match name {
            "kind" if !value.split(',').any(|kind| kind == "instance") => return None,
            "kind" | "since" => {}
            _ => filters.push((name, value)),
        }
    }
    Some(filters)
}
