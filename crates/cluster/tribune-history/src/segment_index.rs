//! The blocks of a closed segment's file, so that a search decodes only those that may have a match.
//!
//! The index is not stored. The first search of a file builds it, and it takes about as much memory as the summary.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use crate::bloom_filter::BloomFilter;
use crate::record::HistoryRecord;
use crate::segment::{ClosedSegment, SegmentSummary};
use crate::segment_file::{read_records_at, visit_records};

/// The weight at which a block ends, which is that of about 64 small changes.
const BLOCK_WEIGHT: usize = 16 << 10;
/// The size of a block's filter. It gives a false positive rate of about 0.3% for 128 names.
const BLOCK_FILTER_BYTES: usize = 256;

/// Consecutive records of a file.
#[derive(Debug)]
pub(crate) struct RecordBlock {
    pub(crate) summary: SegmentSummary,
    place: Range<u64>,
}

impl RecordBlock {
    /// Returns its records, or `None` if the file has been damaged or purged since it was indexed.
    pub(crate) fn read(&self, file: &File) -> Option<Vec<HistoryRecord>> {
        let records: Vec<HistoryRecord> = read_records_at(file, &self.place)?;
        let is_same = records.first()?.position() == self.summary.start && records.last()?.end() == self.summary.end;
        is_same.then_some(records)
    }

    fn starting_with(record: &HistoryRecord, place: Range<u64>) -> Self {
        let mut summary = SegmentSummary::with_filter(record.position(), BloomFilter::with_bytes(BLOCK_FILTER_BYTES));
        summary.include(record);
        Self { summary, place }
    }
}

impl ClosedSegment {
    /// Returns the blocks of its file at `path`, oldest first, or `None` if that is damaged. Blocks on the disk.
    pub(crate) fn blocks(&self, path: &Path) -> io::Result<Option<&[RecordBlock]>> {
        if let Some(blocks) = self.index.get() {
            return Ok(Some(blocks));
        }

        let mut blocks: Vec<RecordBlock> = Vec::new();
        visit_records(path, |record: HistoryRecord, place| match blocks.last_mut() {
            Some(block) if block.summary.weight < BLOCK_WEIGHT => {
                block.summary.include(&record);
                block.place.end = place.end;
            }
            _ => blocks.push(RecordBlock::starting_with(&record, place)),
        })?;
        if blocks.last().is_none_or(|last| last.summary.end < self.summary.end) {
            return Ok(None);
        }
        Ok(Some(self.index.get_or_init(|| blocks.into_boxed_slice())))
    }
}
