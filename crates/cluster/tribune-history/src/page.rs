//! Paged reads of the history: forward from a cursor, or backward from the newest change.

use std::fs::File;
use std::io;
use std::sync::Arc;

use tribune_core::{Change, ChangeAuthor, Index, Timestamp};

use crate::cursor::HistoryCursor;
use crate::filter::HistoryFilter;
use crate::record::{EntryChanges, HistoryRecord, change_weight};
use crate::segment::{ClosedSegment, SegmentContent, SegmentSummary};
use crate::timeline::Timeline;

/// Approximate page size limit in bytes. Key changes include values, and each of a thousand streams may hold a page.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// Maximum number of files read per page. A search for a rare change may return an empty page with a cursor to continue
/// from.
const FILES_PER_PAGE: usize = 64;

/// A history event and its position.
#[derive(Debug, Clone, PartialEq)]
pub struct PastChange {
    /// The position after the event.
    pub cursor: HistoryCursor,
    /// The index of the log entry that caused it, or 0 for a gap.
    pub index: Index,
    /// When this server applied the change.
    pub time: Timestamp,
    /// The event.
    pub event: PastEvent,
    /// The client that requested the change, if there was one and the caller may see it.
    pub author: Option<Arc<ChangeAuthor>>,
}

/// An entry in the history.
#[derive(Debug, Clone, PartialEq)]
pub enum PastEvent {
    /// A change to the state.
    Change(Change),
    /// This server missed the changes between this point and the next older change.
    Gap,
}

/// A page of the history.
#[derive(Debug, Clone, PartialEq)]
pub struct HistoryPage {
    /// The changes, in the requested order.
    pub changes: Vec<PastChange>,
    /// The position from which to read newer changes.
    pub cursor: HistoryCursor,
    /// For a newest-first page, the position from which to read older changes, if there may be any.
    pub older: Option<HistoryCursor>,
    /// For a newest-first page, the time up to which changes may have expired or been lost with their file.
    pub retained_since: Option<Timestamp>,
    /// Whether the page reaches the current end of the history.
    pub is_latest: bool,
}

/// An error from reading the history.
#[derive(Debug, Clone, thiserror::Error)]
pub enum HistoryReadError {
    /// The changes after the cursor have expired or were never recorded.
    #[error("history at this cursor is no longer available; the oldest cursor is {oldest}")]
    Gone {
        /// The oldest position from which the history is complete.
        oldest: HistoryCursor,
    },
    /// A file cannot be read.
    #[error("failed to read history: {0}")]
    Io(Arc<io::Error>),
}

impl From<io::Error> for HistoryReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(Arc::new(error))
    }
}

impl Timeline {
    /// Returns whether everything after this position is in memory.
    pub(crate) fn is_in_memory(&self, after: HistoryCursor) -> bool {
        self.closed.last().is_none_or(|segment| segment.summary.end <= after)
    }

    /// Reads changes after a position, oldest first. `None` starts at the oldest retained change.
    pub(crate) fn read_after(
        &self,
        after: Option<HistoryCursor>,
        filter: &HistoryFilter,
        limit: usize,
    ) -> Result<HistoryPage, HistoryReadError> {
        let after = after.unwrap_or(self.floor);
        if after < self.floor {
            return Err(HistoryReadError::Gone { oldest: self.floor });
        }

        let mut page = PageBuilder::new(filter, limit);
        let mut files = 0;
        for segment in self.closed.iter().filter(|segment| segment.summary.end > after) {
            if !may_match(&segment.summary, filter) {
                continue;
            }
            if files == FILES_PER_PAGE {
                return Ok(page.finish_forwards(segment.summary.start.max(after), false));
            }
            files += 1;
            let records = segment.records()?;
            if let Some(stopped) = page.add_after(after, records.iter().map(Arc::as_ref))? {
                return Ok(page.finish_forwards(stopped, false));
            }
        }

        let newest = self.newest.iter().skip(self.newest_after(after)).map(Arc::as_ref);
        if let Some(stopped) = page.add_after(after, newest)? {
            return Ok(page.finish_forwards(stopped, false));
        }
        // A cursor from a server that is ahead of this one stays where it is.
        Ok(page.finish_forwards(self.end.max(after), true))
    }

    /// Reads changes before a position, newest first. `None` starts at the newest change.
    pub(crate) fn read_before(
        &self,
        before: Option<HistoryCursor>,
        filter: &HistoryFilter,
        limit: usize,
    ) -> Result<HistoryPage, HistoryReadError> {
        let before = before.unwrap_or(HistoryCursor { index: Index(u64::MAX), ordinal: u32::MAX });
        let mut page = PageBuilder::new(filter, limit);
        let mut older = page.add_before(before, self.newest.iter().rev().map(Arc::as_ref));
        let mut files = 0;
        for segment in self.closed.iter().rev().filter(|segment| segment.summary.start < before) {
            if older.is_some() || page.is_too_old(segment.summary.last_time) {
                break;
            }
            if !page.may_add_from(&segment.summary) {
                continue;
            }

            if files == FILES_PER_PAGE {
                older = Some(segment.summary.end);
                break;
            }

            files += 1;
            older = match page.add_segment_before(before, segment) {
                Ok(stopped) => stopped,
                // The segment was removed in the meantime, along with all older ones.
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error.into()),
            };
        }

        let retained_since = self.retained_since;
        Ok(HistoryPage { changes: page.changes, cursor: self.end, older, retained_since, is_latest: true })
    }
}

fn may_match(summary: &SegmentSummary, filter: &HistoryFilter) -> bool {
    filter.not_before.is_none_or(|time| summary.last_time >= time) && filter.may_match(&summary.names)
}

/// Collects changes until a page is full.
struct PageBuilder<'a> {
    filter: &'a HistoryFilter,
    limit: usize,
    changes: Vec<PastChange>,
    bytes: usize,
}

impl<'a> PageBuilder<'a> {
    fn new(filter: &'a HistoryFilter, limit: usize) -> Self {
        Self { filter, limit: limit.max(1), changes: Vec::new(), bytes: 0 }
    }

    fn is_full(&self) -> bool {
        self.changes.len() >= self.limit || self.bytes >= PAGE_BYTES_MAX
    }

    fn is_too_old(&self, time: Timestamp) -> bool {
        self.filter.not_before.is_some_and(|not_before| time < not_before)
    }

    /// Adds the changes after a position. Returns the stop position if the page fills up.
    fn add_after<'r>(
        &mut self,
        after: HistoryCursor,
        records: impl Iterator<Item = &'r HistoryRecord>,
    ) -> Result<Option<HistoryCursor>, HistoryReadError> {
        for record in records {
            let entry = match record {
                HistoryRecord::Changes(entry) if !self.is_too_old(entry.time) => entry,
                // A previously unknown gap, caused by a damaged file.
                HistoryRecord::Gap { at, .. } if *at > after => {
                    return match self.changes.last() {
                        Some(last) => Ok(Some(last.cursor)),
                        None => Err(HistoryReadError::Gone { oldest: *at }),
                    };
                }
                _ => continue,
            };
            for change_index in 0..entry.changes.len() {
                let cursor = entry.position_behind(change_index + 1);
                if cursor > after && self.add_change(entry, change_index) && self.is_full() {
                    return Ok(Some(cursor));
                }
            }
        }
        Ok(None)
    }

    /// Returns whether a newest-first page may get anything from these records. It reports gaps whatever the filter.
    fn may_add_from(&self, summary: &SegmentSummary) -> bool {
        summary.last_gap.is_some() || may_match(summary, self.filter)
    }

    /// Like [`Self::add_before`], for a closed segment. Of a file, it decodes only the blocks that it needs.
    fn add_segment_before(
        &mut self,
        before: HistoryCursor,
        segment: &ClosedSegment,
    ) -> io::Result<Option<HistoryCursor>> {
        let SegmentContent::File(path) = &segment.content else { return self.add_whole_before(before, segment) };
        let Some(blocks) = segment.blocks(path)? else { return self.add_whole_before(before, segment) };
        let file = File::open(path)?;
        let count_at_start = self.changes.len();
        let bytes_at_start = self.bytes;
        for block in blocks.iter().rev() {
            if block.summary.start >= before || !self.may_add_from(&block.summary) {
                continue;
            }
            let Some(records) = block.read(&file) else {
                tracing::debug!(path = %path.display(), "history file has changed since it was indexed");
                self.changes.truncate(count_at_start);
                self.bytes = bytes_at_start;
                return self.add_whole_before(before, segment);
            };
            if let Some(stopped) = self.add_before(before, records.iter().rev()) {
                return Ok(Some(stopped));
            }
        }
        Ok(None)
    }

    fn add_whole_before(
        &mut self,
        before: HistoryCursor,
        segment: &ClosedSegment,
    ) -> io::Result<Option<HistoryCursor>> {
        Ok(self.add_before(before, segment.records()?.iter().rev().map(Arc::as_ref)))
    }

    /// Adds the changes before a position from newest-first records. Returns the stop position if the page fills up.
    fn add_before<'r>(
        &mut self,
        before: HistoryCursor,
        records: impl Iterator<Item = &'r HistoryRecord>,
    ) -> Option<HistoryCursor> {
        for record in records.filter(|record| record.position() < before) {
            let entry = match record {
                HistoryRecord::Changes(entry) if !self.is_too_old(entry.time) => entry,
                HistoryRecord::Gap { at, time } if !self.is_too_old(*time) => {
                    let cursor = *at;
                    let index = Index(0);
                    let time = *time;
                    self.changes.push(PastChange { cursor, index, time, event: PastEvent::Gap, author: None });
                    continue;
                }
                _ => continue,
            };
            for change_index in (0..entry.changes.len()).rev() {
                let position = entry.position_behind(change_index);
                if position < before && self.add_change(entry, change_index) && self.is_full() {
                    return Some(position);
                }
            }
        }
        None
    }

    /// Adds a change if it matches the filter.
    fn add_change(&mut self, entry: &EntryChanges, change_index: usize) -> bool {
        let change = &entry.changes[change_index];
        if !self.filter.matches_author(entry.author.as_deref()) || !self.filter.matches(change) {
            return false;
        }
        // The end of a page must not depend on the length of a hidden value either.
        let change = change.redacted_for(&self.filter.authority);
        self.bytes += change_weight(&change);
        self.changes.push(PastChange {
            cursor: entry.position_behind(change_index + 1),
            index: entry.from.index,
            time: entry.time,
            event: PastEvent::Change(change),
            author: match &entry.author {
                Some(author) if self.filter.shows_authors() => Some(author.clone()),
                _ => None,
            },
        });
        true
    }

    fn finish_forwards(self, cursor: HistoryCursor, is_latest: bool) -> HistoryPage {
        HistoryPage { changes: self.changes, cursor, older: None, retained_since: None, is_latest }
    }
}
