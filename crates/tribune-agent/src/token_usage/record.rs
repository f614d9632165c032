//! The record of the use of tokens. The later row wins a merge, so servers converge whatever they have missed.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::acl::{AclId, HostTokens};
use tribune_core::{FoldedName, Timestamp};

/// Number of rows and instances after which a page ends.
const PAGE_ENTRIES_MAX: usize = 8192;

/// How long a row outlives its token or node, which a lagging server may not have yet.
const ORPHAN_RETENTION: Duration = Duration::from_hours(2);

/// What a row is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum UsageSubject {
    Token(AclId),
    Host(FoldedName),
}

/// The last use of a token, or the last report of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageRow {
    pub(super) subject: UsageSubject,
    /// The start of the hour of the use, or the time at which the report arrived.
    pub(super) time: Timestamp,
    /// What a host has reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) held: Option<HostTokens>,
}

/// A position in the changes of one record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageCursor {
    /// Tells the runs of servers apart, each of which numbers its changes anew.
    run: u64,
    change: u64,
}

/// The time for which a record has every use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct UsageCoverage {
    /// When the first server of the datacenter began its record. A later one has served nothing before its own.
    started: Timestamp,
    /// The last time at which uses may have gone unseen.
    last_gap: Timestamp,
}

/// Changes of a record, for another server or for the file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UsagePage {
    coverage: UsageCoverage,
    pub(super) rows: Vec<UsageRow>,
    pub(super) end: UsageCursor,
    pub(super) has_more: bool,
}

/// The rows, each with the number of its last change.
pub(super) struct UsageRecord {
    rows: BTreeMap<UsageSubject, (u64, UsageRow)>,
    coverage: UsageCoverage,
    position: UsageCursor,
    /// The start of the hour of the last pruning.
    pruned: Timestamp,
}

impl UsageRecord {
    pub(super) fn new(run: u64, now: Timestamp) -> Self {
        Self {
            rows: BTreeMap::new(),
            coverage: UsageCoverage { started: now, last_gap: Timestamp(0) },
            position: UsageCursor { run, change: 0 },
            pruned: now.start_of_hour(),
        }
    }

    pub(super) fn position(&self) -> UsageCursor {
        self.position
    }

    /// Returns the time from which the record has every use.
    pub(super) fn counted_since(&self) -> Timestamp {
        self.coverage.started.max(self.coverage.last_gap)
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = &UsageRow> {
        self.rows.values().map(|(_, row)| row)
    }

    pub(super) fn has_host(&self, node: &str) -> bool {
        self.rows.contains_key(&UsageSubject::Host(FoldedName::new(node)))
    }

    /// Keeps a row unless the record has a later one.
    pub(super) fn merge(&mut self, row: UsageRow) {
        if self.rows.get(&row.subject).is_none_or(|(_, kept)| kept.time < row.time) {
            self.position.change += 1;
            self.rows.insert(row.subject.clone(), (self.position.change, row));
        }
    }

    /// Stores a report that has just arrived. It replaces the previous one even if the clock has gone back.
    pub(super) fn put_host(&mut self, node: FoldedName, tokens: HostTokens, now: Timestamp) {
        let subject = UsageSubject::Host(node);
        let time = match self.rows.get(&subject) {
            Some((_, kept)) if kept.held.as_ref() == Some(&tokens) => return,
            Some((_, kept)) => now.max(kept.time.saturating_add(Duration::from_millis(1))),
            None => now,
        };
        self.merge(UsageRow { subject, time, held: Some(tokens) });
    }

    /// Notes that uses may have gone unseen until `now`.
    pub(super) fn note_gap(&mut self, now: Timestamp) {
        self.merge_coverage(UsageCoverage { last_gap: now, ..self.coverage });
    }

    fn merge_coverage(&mut self, other: UsageCoverage) {
        let merged = UsageCoverage {
            started: self.coverage.started.min(other.started),
            last_gap: self.coverage.last_gap.max(other.last_gap),
        };
        if merged != self.coverage {
            self.coverage = merged;
            self.position.change += 1;
        }
    }

    pub(super) fn merge_page(&mut self, page: UsagePage) {
        for row in page.rows {
            self.merge(row);
        }
        // The other record vouches for its time only with all of its rows.
        if !page.has_more {
            self.merge_coverage(page.coverage);
        }
    }

    /// Returns the next changes after `cursor`, or the first ones if that is of another run.
    pub(super) fn page_after(&self, cursor: UsageCursor) -> UsagePage {
        let after = if cursor.run == self.position.run { cursor.change } else { 0 };
        let mut changed: Vec<&(u64, UsageRow)> = self.rows.values().filter(|(change, _)| *change > after).collect();
        changed.sort_unstable_by_key(|(change, _)| *change);

        let mut page = UsagePage { coverage: self.coverage, rows: Vec::new(), end: self.position, has_more: false };
        let mut entries = 0;
        for (change, row) in changed {
            if entries >= PAGE_ENTRIES_MAX {
                page.end.change = change - 1;
                page.has_more = true;
                break;
            }
            let held = row.held.iter().flat_map(|held| &held.tokens);
            entries += 1 + held.map(|token| 1 + token.instances.len()).sum::<usize>();
            page.rows.push(row.clone());
        }
        page
    }

    pub(super) fn whole(&self) -> UsagePage {
        UsagePage { coverage: self.coverage, rows: self.rows().cloned().collect(), end: self.position, has_more: false }
    }

    /// Removes the rows of tokens and nodes that are gone. It does so once per hour.
    pub(super) fn prune(&mut self, now: Timestamp, exists: impl Fn(&UsageSubject) -> bool) {
        if std::mem::replace(&mut self.pruned, now.start_of_hour()) != now.start_of_hour() {
            self.rows.retain(|subject, (_, row)| now.duration_since(row.time) < ORPHAN_RETENTION || exists(subject));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn used(token: u128, hour: u64) -> UsageRow {
        let subject = UsageSubject::Token(AclId::from_bytes(token.to_be_bytes()));
        UsageRow { subject, time: Timestamp(hour * HOUR), held: None }
    }

    #[test]
    fn a_new_server_inherits_the_rows_and_only_then_their_time() {
        let mut old = UsageRecord::new(1, Timestamp(HOUR));
        (0..=PAGE_ENTRIES_MAX as u128).for_each(|token| old.merge(used(token, 2)));
        let mut new = UsageRecord::new(2, Timestamp(9 * HOUR));
        new.merge(used(0, 9));

        let mut cursor = UsageCursor { run: 7, change: 100 };
        for counted_since in [9 * HOUR, HOUR] {
            let page = old.page_after(cursor);
            cursor = page.end;
            new.merge_page(page);
            assert_eq!(new.counted_since(), Timestamp(counted_since));
        }
        assert_eq!((new.rows().count(), new.rows().next()), (PAGE_ENTRIES_MAX + 1, Some(&used(0, 9))));
        assert!(old.page_after(cursor).rows.is_empty());

        old.note_gap(Timestamp(5 * HOUR));
        new.merge_page(old.page_after(cursor));
        assert_eq!(new.counted_since(), Timestamp(5 * HOUR));
    }

    #[test]
    fn the_latest_report_wins_and_a_repeated_one_is_no_change() {
        let mut record = UsageRecord::new(1, Timestamp(0));
        let report = |edition| HostTokens { edition, tokens: Vec::new() };
        record.put_host(FoldedName::new("n"), report(1), Timestamp(50));
        let position = record.position();
        record.put_host(FoldedName::new("n"), report(1), Timestamp(60));
        assert_eq!(record.position(), position);
        record.put_host(FoldedName::new("n"), report(2), Timestamp(40));
        assert_eq!(record.rows().next().unwrap().held, Some(report(2)));
    }

    #[test]
    fn only_old_rows_of_missing_tokens_are_pruned() {
        let mut record = UsageRecord::new(1, Timestamp(0));
        [used(1, 1), used(2, 1), used(3, 9)].into_iter().for_each(|row| record.merge(row));
        record.prune(Timestamp(10 * HOUR), |subject| *subject == used(1, 0).subject);
        assert!(record.rows().eq(&[used(1, 1), used(3, 9)]));
    }
}
