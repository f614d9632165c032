//! Folds a deployment into one line: the registrations and deregistrations of a service that follow each other closely,
//! and the first results of the new instances' checks. A check that turns unhealthy always keeps its own line.

use std::collections::{HashMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use tribune_api::history::{ChangeAction, PastChangeKind};

use super::entry::{ChangeEntry, author};
use super::{link, more_link};
use crate::components::{counted, grouped};
use crate::page_request::PageRequest;

/// The longest pause between two steps of one deployment.
const PAUSE_MAX: SignedDuration = SignedDuration::from_mins(2);
/// Maximum number of changes that a deployment expands to. The history page lists the rest.
const STEPS_SHOWN_MAX: usize = 50;

/// The changes that share a line.
#[derive(Debug)]
pub(crate) struct HistoryLine {
    /// Oldest first. There is at least one.
    changes: Vec<ChangeEntry>,
    /// Whether this is a deployment that may have further steps, which were not read.
    pub(super) is_partial: bool,
}

/// A deployment that may continue.
struct OpenRollout<'a> {
    line: usize,
    /// The instances that it has registered and that have not passed a check since, by node and ID.
    starting: HashSet<(&'a str, &'a str)>,
}

/// Groups changes into lines. Both are ordered newest first, and a deployment has the place of its last step.
pub(super) fn fold<'a>(changes: impl IntoIterator<Item = &'a ChangeEntry>) -> Vec<HistoryLine> {
    let changes: Vec<_> = changes.into_iter().collect();
    let mut lines: Vec<(usize, HistoryLine)> = Vec::new();
    let mut open: HashMap<&str, OpenRollout<'_>> = HashMap::new();
    for (position, change) in changes.into_iter().enumerate().rev().filter(|(_, change)| !change.is_redundant()) {
        let is_step = is_step(change);
        let instance = (change.node.as_str(), change.service_id.as_str());
        let continued = open.get(change.service.as_str()).filter(|rollout| {
            are_close(lines[rollout.line].1.newest().time, change.time)
                && (is_step || rollout.starting.contains(&instance) && is_startup(change))
        });

        let line = match continued.map(|rollout| rollout.line) {
            Some(line) => line,
            None => {
                lines.push((position, HistoryLine { changes: Vec::new(), is_partial: false }));
                open.extend(is_step.then(|| {
                    (change.service.as_str(), OpenRollout { line: lines.len() - 1, starting: HashSet::new() })
                }));
                lines.len() - 1
            }
        };
        if is_step {
            lines[line].0 = position;
        }

        lines[line].1.changes.push(change.clone());
        match open.get_mut(change.service.as_str()) {
            Some(rollout) if is_step => drop(rollout.starting.insert(instance)),
            // Once an instance has failed, its recovery is news.
            Some(rollout) if rollout.line != line => drop(rollout.starting.remove(&instance)),
            _ => {}
        }
    }

    lines.sort_by_key(|(position, _)| *position);
    lines.into_iter().map(|(_, line)| line).collect()
}

/// Returns whether two times are close enough for successive steps of a deployment.
pub(super) fn are_close(one: Option<Timestamp>, other: Option<Timestamp>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one.duration_since(other).abs() <= PAUSE_MAX)
}

/// Returns whether a change can be a step of a deployment.
pub(super) fn is_step(change: &ChangeEntry) -> bool {
    change.kind == PastChangeKind::Instance
}

/// Returns whether a check change is a normal part of an instance's start.
pub(super) fn is_startup(change: &ChangeEntry) -> bool {
    let has_failed = change.to != "passing" && (change.what != ChangeAction::Added || !change.output.is_empty());
    change.kind == PastChangeKind::Check && !change.is_maintenance() && !has_failed
}

impl HistoryLine {
    /// Returns a line with only this change.
    pub(super) fn single(change: &ChangeEntry) -> Self {
        Self { changes: vec![change.clone()], is_partial: false }
    }

    /// Returns the changes, oldest first.
    pub(super) fn changes(&self) -> &[ChangeEntry] {
        &self.changes
    }

    /// Returns the change that gives the line its time: the only one, or the last step of a deployment.
    pub(crate) fn newest(&self) -> &ChangeEntry {
        self.changes.iter().rfind(|change| is_step(change)).unwrap_or(&self.changes[0])
    }

    pub(crate) fn is_deployment(&self) -> bool {
        self.changes.iter().filter(|change| is_step(change)).nth(1).is_some()
    }

    pub(super) fn render(&self, request: &PageRequest) -> Html {
        let first = &self.changes[0];
        html! {
            li data-key={ "change " (first.cursor) } {
                (clock(self.newest()))
                @if let Some(condition) = first.condition() { (condition.sign()) } @else { span.sign.event aria-hidden="true" {} }
                div.what {
                    @if self.is_deployment() {
                        details { summary { "Deployment of " strong { (first.service) } ": " (self.counts()) } (self.steps(request)) }
                    } @else {
                        (first.sentence(request)) " "
                        @if first.has_difference() { details.diff { summary { "Diff" } (first.difference()) } }
                    }
                }
                (self.authors(request))
            }
        }
    }

    /// Says how many instances a deployment has affected. One that was updated twice counts once.
    fn counts(&self) -> String {
        let bound = if self.is_partial { "at least " } else { "" };
        let mut counts = Vec::new();
        for (action, verb) in [
            (ChangeAction::Added, "registered"),
            (ChangeAction::Changed, "updated"),
            (ChangeAction::Removed, "deregistered"),
        ] {
            let steps = self.changes.iter().filter(|change| is_step(change) && change.what == action);
            let count = steps.map(|step| (&step.node, &step.service_id)).collect::<HashSet<_>>().len();
            if count > 0 {
                let count = if counts.is_empty() { counted(count, "instance", "instances") } else { grouped(count) };
                counts.push(format!("{bound}{count} {verb}"));
            }
        }
        counts.join(", ")
    }

    /// Renders the newest changes of a deployment, and a link to the others.
    fn steps(&self, request: &PageRequest) -> Html {
        let (omitted, shown) = self.changes.split_at(self.changes.len().saturating_sub(STEPS_SHOWN_MAX));
        html! {
            ol.steps { @for change in shown.iter().rev() { li { (clock(change)) " " (change.sentence(request)) } } }
            @if let Some(next) = omitted.last() {
                @let filters = [("service", next.service.as_str()), ("before", next.cursor.as_str()), ("fold", "no")];
                // The checks of the instances on other pages have not been read.
                (more_link(&link(request, &filters), omitted.len(), false))
            }
        }
    }

    /// Renders the first author, and says so if there are others.
    fn authors(&self, request: &PageRequest) -> Html {
        let mut authors = self.changes.iter().filter_map(|change| change.author.as_ref());
        let Some(first) = authors.next() else { return html! {} };
        html! { div.by { (author(request, first)) @if authors.any(|it| it.accessor_id != first.accessor_id) { " and others" } } }
    }
}

pub(super) fn clock(change: &ChangeEntry) -> Html {
    html! {
        span.clock title=[change.time.map(|time| time.strftime("%Y-%m-%d %H:%M:%S%.3f UTC"))] {
            @if let Some(time) = change.time { (time.strftime("%H:%M:%S")) }
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    /// Folds steps of the form `SECOND KIND WHAT INSTANCE [TO]`, oldest first, and returns the size of each line.
    fn line_sizes(steps: &[&str]) -> Vec<usize> {
        let parse = |step: &&str| {
            let words: Vec<_> = step.split(' ').map(str::to_owned).collect();
            ChangeEntry {
                time: Timestamp::from_second(words[0].parse().unwrap()).ok(),
                kind: serde_json::from_value(words[1].clone().into()).unwrap(),
                what: serde_json::from_value(words[2].clone().into()).unwrap(),
                service: words[3].split('-').next().unwrap().to_owned(),
                service_id: words[3].clone(),
                to: words.get(4).cloned().unwrap_or_default(),
                ..ChangeEntry::default()
            }
        };
        let changes: Vec<_> = steps.iter().rev().map(parse).collect();
        fold(&changes).iter().rev().map(|line| line.changes.len()).collect()
    }

    #[test]
    fn a_deployment_is_one_line_even_if_others_interleave() {
        let steps = [
            "0 instance added web-3",
            "0 check added web-3 critical",
            "1 instance added db-1",
            "2 check changed web-3 passing",
            "90 instance removed web-1",
            "500 instance removed web-2",
        ];
        assert_eq!(line_sizes(&steps), [1, 4, 1]);
    }

    #[test]
    fn an_instance_that_is_updated_again_counts_once() {
        let update = |id: &str| ChangeEntry {
            time: Some(Timestamp::UNIX_EPOCH),
            kind: PastChangeKind::Instance,
            what: ChangeAction::Changed,
            service_id: id.to_owned(),
            ..ChangeEntry::default()
        };
        assert_eq!(fold(&["web-1", "web-2", "web-1"].map(update))[0].counts(), "2 instances updated");
    }

    #[test]
    fn a_failure_and_its_recovery_are_never_folded() {
        let steps = [
            "0 instance added web-3",
            "1 check changed web-3 critical",
            "2 check changed web-3 passing",
            "3 check changed web-1 passing",
        ];
        assert_eq!(line_sizes(&steps), [1, 1, 1, 1]);
    }
}
