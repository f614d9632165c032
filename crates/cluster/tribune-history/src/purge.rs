//! Removes the values of keys from recorded changes. The changes keep their positions, times and authors.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tribune_core::{Change, ChangedValue, KeySelection};

use crate::bloom_filter::MentionedName;
use crate::record::HistoryRecord;
use crate::segment::{ClosedSegment, SegmentContent, SegmentRecords};
use crate::segment_file::{read_records, replace_records};

impl ClosedSegment {
    /// Returns the segment without the values of `keys`, or `None` if its file has none. Blocks on the disk.
    pub(crate) fn purge(&self, keys: &KeySelection) -> io::Result<Option<Self>> {
        if !self.summary.names.may_hold(MentionedName::keys(keys)) {
            return Ok(None);
        }
        let summary = self.summary.clone();
        match &self.content {
            SegmentContent::Memory(records) => {
                let content = SegmentContent::Memory(purge_records(records, keys));
                Ok(Some(Self::new(summary, content, self.bytes)))
            }
            SegmentContent::File(path) => {
                let Some(bytes) = purge_file(path, keys)? else { return Ok(None) };
                summary.write_beside(path)?;
                Ok(Some(Self::new(summary, SegmentContent::File(path.clone()), bytes)))
            }
        }
    }
}

/// Returns the records without the values of `keys`.
pub(crate) fn purge_records(records: &SegmentRecords, keys: &KeySelection) -> SegmentRecords {
    let mut purged = SegmentRecords::new();
    for record in records {
        let mut record = HistoryRecord::clone(record);
        purge_record(&mut record, keys);
        purged.push_back(Arc::new(record));
    }
    purged
}

/// Replaces a file that has values of `keys`, and returns its new length. Returns `None` if it has none.
pub(crate) fn purge_file(path: &Path, keys: &KeySelection) -> io::Result<Option<u64>> {
    let (mut records, _) = read_records(path)?;
    let mut is_changed = false;
    for record in &mut records {
        is_changed |= purge_record(record, keys);
    }
    if !is_changed {
        return Ok(None);
    }
    replace_records(path, &records).map(Some)
}

/// Returns whether the record had a value of `keys`.
fn purge_record(record: &mut HistoryRecord, keys: &KeySelection) -> bool {
    let HistoryRecord::Changes(entry) = record else { return false };
    let mut is_changed = false;
    for change in &mut entry.changes {
        if let Change::Key { key, value, previous, .. } = change
            && keys.contains(key)
        {
            for version in [value, previous].into_iter().flatten() {
                is_changed |= *version != ChangedValue::PURGED;
                *version = ChangedValue::PURGED;
            }
        }
    }
    is_changed
}
