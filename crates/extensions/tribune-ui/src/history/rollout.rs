//! Folds a deployment into one line: the registrations and deregistrations of a service that follow each other closely,
//! and the first results of the new instances' checks. A check that turns unhealthy always keeps its own line.

use std::collections::{HashMap, HashSet};

use jiff::SignedDuration;
use maud::{Markup, html};
use tribune_api::history::{ChangeAction, PastChangeKind};

use super::entry::{ChangeEntry, author};
use crate::components::counted;
use crate::page_request::PageRequest;

/// The longest pause between two steps of one deployment.
const PAUSE_MAX: SignedDuration = SignedDuration::from_mins(2);

/// The changes that share a line, oldest first. There is at least one.
#[derive(Debug)]
pub(super) struct HistoryLine<'a>(Vec<&'a ChangeEntry>);

/// A deployment that may continue.
struct OpenRollout<'a> {
    line: usize,
    /// The instances that it has registered and that have not passed a check since, by node and ID.
    starting: HashSet<(&'a str, &'a str)>,
}

/// Groups changes into lines. Both are ordered newest first, and a deployment has the place of its last step.
pub(super) fn fold(changes: &[ChangeEntry]) -> Vec<HistoryLine<'_>> {
    let mut lines: Vec<(usize, HistoryLine<'_>)> = Vec::new();
    let mut open: HashMap<&str, OpenRollout<'_>> = HashMap::new();
    for (position, change) in changes.iter().enumerate().rev().filter(|(_, change)| !change.is_redundant()) {
        let is_step = change.kind == PastChangeKind::Instance;
        let instance = (change.node.as_str(), change.service_id.as_str());
        let continued = open.get(change.service.as_str()).filter(|rollout| {
            let pause =
                lines[rollout.line].1.newest().time.zip(change.time).map(|(last, now)| now.duration_since(last));
            pause.is_some_and(|pause| pause <= PAUSE_MAX)
                && (is_step || rollout.starting.contains(&instance) && is_startup(change))
        });

        let line = match continued.map(|rollout| rollout.line) {
            Some(line) => line,
            None => {
                lines.push((position, HistoryLine(Vec::new())));
                open.extend(is_step.then(|| {
                    (change.service.as_str(), OpenRollout { line: lines.len() - 1, starting: HashSet::new() })
                }));
                lines.len() - 1
            }
        };
        if is_step {
            lines[line].0 = position;
        }

        lines[line].1.0.push(change);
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

/// Returns whether a check change is a normal part of an instance's start.
fn is_startup(change: &ChangeEntry) -> bool {
    let has_failed = change.to != "passing" && (change.what != ChangeAction::Added || !change.output.is_empty());
    change.kind == PastChangeKind::Check && !change.is_maintenance() && !has_failed
}

impl HistoryLine<'_> {
    /// Returns the change that gives the line its time: the only one, or the last step of a deployment.
    pub(super) fn newest(&self) -> &ChangeEntry {
        self.0.iter().rfind(|change| change.kind == PastChangeKind::Instance).unwrap_or(&self.0[0])
    }

    pub(super) fn render(&self, request: &PageRequest) -> Markup {
        let first = self.0[0];
        let steps = self.0.iter().filter(|change| change.kind == PastChangeKind::Instance);
        let count = |action: ChangeAction| steps.clone().filter(|change| change.what == action).count();
        let counts = [
            ("registered", count(ChangeAction::Added)),
            ("updated", count(ChangeAction::Changed)),
            ("deregistered", count(ChangeAction::Removed)),
        ];
        let counts = counts.iter().filter(|(_, count)| *count > 0).enumerate().map(|(at, (action, count))| match at {
            0 => format!("{} {action}", counted(*count, "instance", "instances")),
            _ => format!("{count} {action}"),
        });

        html! {
            li data-key={ "change " (first.cursor) } {
                (clock(self.newest()))
                @if let Some(condition) = first.condition() { (condition.sign()) } @else { span.sign.event aria-hidden="true" {} }
                div.what {
                    @if steps.clone().count() > 1 {
                        details {
                            summary { "Deployment of " strong { (first.service) } ": " (counts.collect::<Vec<_>>().join(", ")) }
                            ol.steps { @for change in self.0.iter().rev() { li { (clock(change)) " " (change.sentence(request)) } } }
                        }
                    } @else {
                        (first.sentence(request)) " "
                        @if first.has_difference() { details.diff { summary { "Diff" } (first.difference()) } }
                    }
                }
                (self.authors(request))
            }
        }
    }

    /// Renders the first author, and says so if there are others.
    fn authors(&self, request: &PageRequest) -> Markup {
        let mut authors = self.0.iter().filter_map(|change| change.author.as_ref());
        let Some(first) = authors.next() else { return html! {} };
        html! { div.by { (author(request, first)) @if authors.any(|it| it.accessor_id != first.accessor_id) { " and others" } } }
    }
}

pub(super) fn clock(change: &ChangeEntry) -> Markup {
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
        fold(&changes).iter().rev().map(|line| line.0.len()).collect()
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
