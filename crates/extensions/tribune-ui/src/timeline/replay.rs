//! Reconstructs the past states of an instance from the history and its current checks. Pure.
//!
//! A change names the status before it, and a check without changes has had its current status all along. Removing an
//! instance or node also removes its checks without a record, so their last status is known only from an earlier change.
//! Nothing is recorded without a leader either, so a check from a provisional catalog says nothing about the past.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tribune_api::health::HealthEntry;
use tribune_api::history::{ChangeAction, PastChangeKind};

use crate::components::Condition;
use crate::health::{HealthCheckExt, check_condition, combined_condition};
use crate::history::{ChangeEntry, PastChanges};

/// The state of an instance at one time, from least to most notable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InstanceState {
    Absent,
    /// The history does not say.
    Unknown,
    Known(Condition),
}

impl InstanceState {
    pub(super) fn status_text(self) -> &'static str {
        match self {
            Self::Absent => "not registered",
            Self::Unknown => "not recorded",
            Self::Known(condition) => condition.status_text(),
        }
    }

    pub(super) fn class(self) -> &'static str {
        if let Self::Known(condition) = self { condition.class() } else { "unknown" }
    }
}

/// The times at which an instance's state changed, oldest first.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct StateRow(Vec<(Timestamp, InstanceState)>);

/// An instance between two changes.
struct ReplayedInstance<'a> {
    exists: bool,
    /// Whether `checks` has any information about the instance's own checks.
    is_known: bool,
    /// The checks by ID.
    checks: BTreeMap<&'a str, ReplayedCheck>,
}

struct ReplayedCheck {
    condition: Condition,
    /// Whether the check belongs to the instance rather than the node.
    is_own: bool,
}

impl StateRow {
    /// Replays the changes for the instance `id` on `node`. `current` is `None` if it no longer exists.
    pub(super) fn replay(node: &str, id: &str, current: Option<&HealthEntry>, page: &PastChanges) -> Self {
        let is_relevant = |it: &&ChangeEntry| it.node == node && (it.service_id == id || it.service_id.is_empty());
        let changes: Vec<_> = page.changes.iter().rev().filter(is_relevant).collect();
        let mut instance = ReplayedInstance::before(&changes, current, page);
        let mut row = Self::default();
        row.push(Timestamp::MIN, instance.state());
        for change in &changes {
            instance.apply(change);
            row.push(change.time.unwrap_or(Timestamp::MIN), instance.state());
        }
        if has_provisional_check(current, page) {
            // The state may have changed at any time since the last record.
            row.push(changes.last().and_then(|change| change.time).unwrap_or(Timestamp::MIN), InstanceState::Unknown);
        }
        row
    }

    /// Starts the row at `start`, and marks the time before `known_since` as unknown.
    pub(super) fn clipped(self, start: Timestamp, known_since: Timestamp) -> Self {
        let mut row = Self(vec![(start, InstanceState::Unknown)]);
        self.0.into_iter().for_each(|(time, state)| row.push(time.max(known_since), state));
        row
    }

    /// Combines rows into one with the most notable state at each time.
    pub(super) fn merge<'a>(rows: impl Iterator<Item = &'a Self> + Clone) -> Self {
        let mut times: Vec<_> = rows.clone().flat_map(|row| row.0.iter().map(|(time, _)| *time)).collect();
        times.sort_unstable();
        let state_at = |row: &Self, time| row.0[..row.0.partition_point(|(at, _)| *at <= time)].last().map(|it| it.1);
        let mut merged = Self::default();
        for time in times {
            merged
                .push(time, rows.clone().filter_map(|row| state_at(row, time)).max().unwrap_or(InstanceState::Absent));
        }
        merged
    }

    /// Returns the start, end and state of each period.
    pub(super) fn spans(&self, now: Timestamp) -> impl Iterator<Item = (Timestamp, Timestamp, InstanceState)> {
        let ends = self.0.iter().skip(1).map(|(time, _)| *time).chain([now]);
        self.0.iter().zip(ends).map(|((from, state), to)| (*from, to.max(*from), *state))
    }

    /// Appends a state. It replaces one that began at the same time, as within a registration with several checks.
    fn push(&mut self, time: Timestamp, state: InstanceState) {
        self.0.pop_if(|(last, _)| *last >= time);
        if self.0.last().is_none_or(|(_, last)| *last != state) {
            self.0.push((time, state));
        }
    }
}

fn has_provisional_check(current: Option<&HealthEntry>, page: &PastChanges) -> bool {
    current.is_some_and(|instance| instance.checks.iter().any(|check| page.is_provisional(check.modify_index)))
}

fn is_removal(change: &ChangeEntry) -> bool {
    change.what == ChangeAction::Removed && matches!(change.kind, PastChangeKind::Instance | PastChangeKind::Node)
}

impl<'a> ReplayedInstance<'a> {
    /// Returns the instance as it was before the first change.
    fn before(changes: &[&'a ChangeEntry], current: Option<&'a HealthEntry>, page: &PastChanges) -> Self {
        let removal = changes.iter().position(|change| is_removal(change));
        let is_intact = removal.is_none() && current.is_some();
        let has_all_checks = is_intact && !has_provisional_check(current, page);
        let current = current.into_iter().flat_map(|instance| &instance.checks);
        let current = current.filter(|check| !page.is_provisional(check.modify_index));
        let current = current.filter(|check| is_intact || check.service_id.is_empty());
        let mut checks = BTreeMap::new();
        for check in current {
            let replayed = ReplayedCheck { condition: check.condition(), is_own: !check.service_id.is_empty() };
            checks.insert(check.check_id.as_str(), replayed);
        }
        let is_earlier =
            |at: usize, change: &ChangeEntry| change.service_id.is_empty() || removal.is_none_or(|it| at < it);
        for (_, change) in
            changes.iter().enumerate().rev().filter(|(at, it)| it.kind == PastChangeKind::Check && is_earlier(*at, it))
        {
            Self::set_check(&mut checks, change, &change.from);
        }

        let exists = changes
            .iter()
            .find(|change| change.kind == PastChangeKind::Instance)
            .is_none_or(|first| first.what != ChangeAction::Added);
        Self { exists, is_known: has_all_checks || checks.values().any(|check| check.is_own), checks }
    }

    fn set_check(checks: &mut BTreeMap<&'a str, ReplayedCheck>, change: &'a ChangeEntry, status: &str) {
        if status.is_empty() {
            checks.remove(change.check_id.as_str());
        } else {
            let condition = check_condition(&change.check_id, status);
            checks.insert(&change.check_id, ReplayedCheck { condition, is_own: !change.service_id.is_empty() });
        }
    }

    fn apply(&mut self, change: &'a ChangeEntry) {
        if change.kind == PastChangeKind::Check {
            Self::set_check(&mut self.checks, change, &change.to);
        } else if is_removal(change) {
            self.exists = false;
            self.checks.retain(|_, check| !check.is_own && change.kind == PastChangeKind::Instance);
        } else if change.kind == PastChangeKind::Instance && change.what == ChangeAction::Added {
            self.exists = true;
            self.is_known = true;
        }
    }

    fn state(&self) -> InstanceState {
        if !self.exists {
            return InstanceState::Absent;
        }
        match combined_condition(self.checks.values().map(|check| check.condition)) {
            Condition::Passing if !self.is_known => InstanceState::Unknown,
            condition => InstanceState::Known(condition),
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_api::health::HealthCheck;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// Returns a history with steps of the form `SECOND KIND WHAT [CHECK FROM>TO]`. The check `http` belongs to the instance.
    fn history(steps: &[&str]) -> PastChanges {
        let parse = |step: &&str| {
            let words: Vec<_> = step.split([' ', '>']).map(str::to_owned).collect();
            let word = |at: usize| words.get(at).cloned().unwrap_or_default();
            let is_own = word(1) == "instance" || word(3) == "http";
            ChangeEntry {
                time: Some(at(word(0).parse().unwrap())),
                kind: serde_json::from_value(word(1).into()).unwrap(),
                what: serde_json::from_value(word(2).into()).unwrap(),
                service_id: if is_own { "web" } else { "" }.to_owned(),
                check_id: word(3),
                from: word(4),
                to: word(5),
                ..ChangeEntry::default()
            }
        };
        let changes = steps.iter().rev().map(parse).collect();
        PastChanges { cursor: "10.0".to_owned(), changes, ..PastChanges::default() }
    }

    fn replay(current: Option<&str>, steps: &[&str]) -> StateRow {
        let check = |status: &str| HealthCheck {
            check_id: "http".into(),
            service_id: "web".into(),
            status: status.into(),
            ..Default::default()
        };
        let current = current.map(|status| HealthEntry { checks: vec![check(status)], ..Default::default() });
        StateRow::replay("", "web", current.as_ref(), &history(steps))
    }

    fn describe(row: &StateRow) -> String {
        row.0
            .iter()
            .map(|(time, state)| format!("{} {}", time.as_second(), state.status_text()))
            .collect::<Vec<_>>()
            .join(", ")
    }

    #[test]
    fn past_states_are_reconstructed_from_changes() {
        let check =
            |current, steps, expected| assert_eq!(describe(&replay(current, steps).clipped(at(0), at(0))), expected);
        check(Some("critical"), &[], "0 critical");
        check(Some("critical"), &["5 check changed http passing>critical"], "0 passing, 5 critical");
        check(
            Some("passing"),
            &["5 instance added", "5 check added http >critical", "7 check changed http critical>passing"],
            "0 not registered, 5 critical, 7 passing",
        );

        check(
            Some("passing"),
            &[
                "2 check added _node_maintenance >critical",
                "3 check changed serfHealth passing>critical",
                "4 check removed _node_maintenance critical>",
                "5 check changed serfHealth critical>passing",
            ],
            "0 passing, 2 in maintenance, 4 critical, 5 passing",
        );
        check(
            None,
            &["3 check changed http passing>warning", "5 node removed"],
            "0 passing, 3 warning, 5 not registered",
        );
    }

    #[test]
    fn periods_without_history_are_unknown() {
        let again = ["3 instance removed", "5 instance added", "5 check added http >passing"];
        let row = replay(Some("passing"), &again).clipped(at(0), at(0));
        assert_eq!(describe(&row), "0 not recorded, 3 not registered, 5 passing");
        let row = replay(Some("critical"), &["5 check changed http passing>critical"]).clipped(at(0), at(8));
        assert_eq!(describe(&row), "0 not recorded, 8 critical");
    }

    #[test]
    fn a_provisional_check_does_not_color_the_past() {
        const PROVISIONAL: u64 = 10 + (1 << 28);
        let row = |id: &str, modify_index: u64, steps: &[&str]| {
            let check = HealthCheck {
                check_id: id.into(),
                service_id: "web".into(),
                status: "critical".into(),
                modify_index,
                ..Default::default()
            };
            let current = HealthEntry { checks: vec![check], ..Default::default() };
            describe(&StateRow::replay("", "web", Some(&current), &history(steps)).clipped(at(0), at(0)))
        };

        let steps = ["5 instance added", "5 check added http >warning", "7 check changed http warning>passing"];
        for id in ["tribune-reachable:web", "http"] {
            assert_eq!(row(id, PROVISIONAL, &steps), "0 not registered, 5 warning, 7 not recorded");
            assert_eq!(row(id, PROVISIONAL, &[]), "0 not recorded");
        }
        // The history merely lags behind a new output.
        assert_eq!(row("http", 12, &[]), "0 critical");
    }

    #[test]
    fn merged_rows_show_the_worst_state() {
        let first = replay(None, &["1 instance added", "4 check added http >critical", "6 instance removed"]);
        let rows =
            [first, replay(None, &["2 instance added", "9 instance removed"])].map(|it| it.clipped(at(0), at(0)));
        let expected = "0 not registered, 1 passing, 4 critical, 6 passing, 9 not registered";
        assert_eq!(describe(&StateRow::merge(rows.iter())), expected);
    }
}
