//! The stored records: the changes of a log entry, completeness markers and gaps.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tribune_core::{Change, ChangeAuthor, ChangedValue, Timestamp};

use crate::cursor::HistoryCursor;

/// Maximum number of changes per record. A command may delete a million keys, and readers should not have to load them
/// all at once.
const CHANGES_PER_RECORD: usize = 256;

/// Maximum check output retained, in bytes. The first lines usually identify the problem.
const OUTPUT_BYTES_MAX: usize = 1 << 10;

/// The fixed size of a change in memory, and approximately on disk.
const CHANGE_OVERHEAD_BYTES: usize = 200;

/// One record of the history, in the order of [`HistoryRecord::position`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum HistoryRecord {
    /// Changes from one log entry.
    Changes(EntryChanges),
    /// The history is complete up to this position, even if nothing changed.
    Complete(HistoryCursor),
    /// The changes between the previous record and this position are unknown.
    Gap {
        at: HistoryCursor,
        /// When the gap ended.
        time: Timestamp,
    },
}

/// Changes of one entry of the log, or some of them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct EntryChanges {
    /// The position before the first of them.
    pub(crate) from: HistoryCursor,
    /// Whether these are the last of their entry.
    pub(crate) is_last: bool,
    /// When the entry was applied here.
    pub(crate) time: Timestamp,
    pub(crate) changes: Vec<Change>,
    /// The client that requested the entry, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) author: Option<Arc<ChangeAuthor>>,
}

impl HistoryRecord {
    /// The position before it.
    pub(crate) fn position(&self) -> HistoryCursor {
        match self {
            Self::Changes(entry) => entry.from,
            Self::Complete(at) | Self::Gap { at, .. } => *at,
        }
    }

    /// Returns the position after the record.
    pub(crate) fn end(&self) -> HistoryCursor {
        match self {
            Self::Changes(entry) => entry.position_behind(entry.changes.len()),
            Self::Complete(at) | Self::Gap { at, .. } => *at,
        }
    }

    /// Returns the approximate size in bytes.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Changes(entry) => entry.changes.iter().map(change_weight).sum(),
            Self::Complete(_) | Self::Gap { .. } => CHANGE_OVERHEAD_BYTES,
        }
    }
}

impl EntryChanges {
    /// Splits an entry's changes after `from` into records of bounded size.
    pub(crate) fn split(
        from: HistoryCursor,
        time: Timestamp,
        author: Option<Arc<ChangeAuthor>>,
        changes: Vec<Change>,
    ) -> impl Iterator<Item = HistoryRecord> {
        let count = changes.len();
        let mut rest = changes.into_iter().skip(from.ordinal as usize);
        let mut from = from;
        std::iter::from_fn(move || {
            let changes: Vec<Change> = rest.by_ref().take(CHANGES_PER_RECORD).map(shorten_output).collect();
            if changes.is_empty() {
                return None;
            }
            let is_last = from.ordinal as usize + changes.len() == count;
            let record = HistoryRecord::Changes(Self { from, is_last, time, changes, author: author.clone() });
            from = record.end();
            Some(record)
        })
    }

    /// Returns the position after the first `count` changes of this record.
    pub(crate) fn position_behind(&self, count: usize) -> HistoryCursor {
        if self.is_last && count == self.changes.len() {
            return HistoryCursor::behind(self.from.index);
        }
        HistoryCursor {
            ordinal: self.from.ordinal.saturating_add(u32::try_from(count).unwrap_or(u32::MAX)),
            ..self.from
        }
    }
}

/// Returns the approximate size of a change in bytes.
pub(crate) fn change_weight(change: &Change) -> usize {
    let length = |value: &Option<ChangedValue>| {
        value.as_ref().and_then(|value| value.value.as_ref()).map_or(0, |value| value.as_bytes().len())
    };
    let content = match change {
        Change::Check { output, .. } => output.len(),
        Change::Key { key, value, previous, .. } => key.as_str().len() + length(value) + length(previous),
        Change::Acl { value, previous, .. } | Change::Config { value, previous, .. } => {
            length(value) + length(previous)
        }
        Change::Purge(keys) => keys.as_str().len(),
        Change::Node { fields, .. } | Change::Instance { fields, .. } => {
            fields.iter().map(|it| size_of_val(it) + it.field.len() + it.from.len() + it.to.len()).sum()
        }
        Change::Session { .. } | Change::Leader { .. } | Change::DatacenterLink { .. } => 0,
    };
    CHANGE_OVERHEAD_BYTES + content
}

fn shorten_output(mut change: Change) -> Change {
    if let Change::Check { output, .. } = &mut change
        && output.len() > OUTPUT_BYTES_MAX
    {
        let end = output.floor_char_boundary(OUTPUT_BYTES_MAX);
        *output = Arc::from(&output[..end]);
    }
    change
}
