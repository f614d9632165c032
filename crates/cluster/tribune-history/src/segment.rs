//! Closed history segments, stored in a file or in memory, with summaries that describe them without a read.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tribune_core::Timestamp;

use crate::bloom_filter::BloomFilter;
use crate::cursor::HistoryCursor;
use crate::record::HistoryRecord;
use crate::segment_file::{read_records, read_whole, write_whole};
use crate::segment_index::RecordBlock;

/// The records of a segment, in their order.
pub(crate) type SegmentRecords = imbl::Vector<Arc<HistoryRecord>>;

/// The metadata of a segment or of one of its blocks, available without reading its records.
#[derive(Debug, Clone)]
pub(crate) struct SegmentSummary {
    pub(crate) start: HistoryCursor,
    pub(crate) end: HistoryCursor,
    /// The end of the segment's last gap.
    pub(crate) last_gap: Option<HistoryCursor>,
    /// Time of the segment's last change.
    pub(crate) last_time: Timestamp,
    pub(crate) names: BloomFilter,
    /// The approximate size of its records in bytes.
    pub(crate) weight: usize,
}

/// The on-disk form of a summary, stored next to the segment file.
#[derive(Serialize, Deserialize)]
struct WrittenSummary {
    start: HistoryCursor,
    end: HistoryCursor,
    last_gap: Option<HistoryCursor>,
    last_time: Timestamp,
    weight: u64,
    names: Bytes,
    /// The length of the segment file, used to detect truncation by a power failure.
    length: u64,
}

impl SegmentSummary {
    /// Creates the summary of an empty segment at `start`.
    pub(crate) fn new(start: HistoryCursor) -> Self {
        Self::with_filter(start, BloomFilter::default())
    }

    /// Like [`Self::new`], with this empty filter.
    pub(crate) fn with_filter(start: HistoryCursor, names: BloomFilter) -> Self {
        Self { start, end: start, last_gap: None, last_time: Timestamp::default(), names, weight: 0 }
    }

    /// Updates the summary for an appended record.
    pub(crate) fn include(&mut self, record: &HistoryRecord) {
        self.end = self.end.max(record.end());
        self.weight += record.weight();
        match record {
            HistoryRecord::Changes(entry) => {
                self.last_time = self.last_time.max(entry.time);
                entry.changes.iter().for_each(|change| self.names.insert_names(change));
            }
            HistoryRecord::Gap { at, time } => {
                self.last_gap = Some(*at);
                self.last_time = self.last_time.max(*time);
            }
            HistoryRecord::Complete(_) => {}
        }
    }

    /// The summary of these records.
    pub(crate) fn of<'a>(records: impl IntoIterator<Item = &'a HistoryRecord>) -> Self {
        let mut records = records.into_iter().peekable();
        let mut summary = Self::new(records.peek().map_or_else(HistoryCursor::default, |first| first.position()));
        records.for_each(|record| summary.include(record));
        summary
    }

    /// Writes it beside the records.
    pub(crate) fn write_beside(&self, records: &Path) -> io::Result<()> {
        let Self { start, end, last_gap, last_time, .. } = *self;
        let weight = self.weight as u64;
        let names = self.names.as_bytes();
        let length = fs::metadata(records)?.len();
        let written = WrittenSummary { start, end, last_gap, last_time, weight, names, length };
        write_whole(&summary_path(records), &written)
    }

    /// Reads the summary, or rebuilds it from the records if it is missing or stale.
    fn read_beside(records: &Path, length: u64) -> io::Result<Self> {
        let written: Option<WrittenSummary> = read_whole(&summary_path(records));
        if let Some(written) = written.filter(|written| written.length == length)
            && let Some(names) = BloomFilter::from_bytes(&written.names)
        {
            let WrittenSummary { start, end, last_gap, last_time, weight, .. } = written;
            let weight = usize::try_from(weight).unwrap_or(usize::MAX);
            return Ok(Self { start, end, last_gap, last_time, names, weight });
        }
        let (read, _) = read_records(records)?;
        Ok(Self::of(&read))
    }
}

/// The file of a segment's summary.
pub(crate) fn summary_path(records: &Path) -> PathBuf {
    records.with_extension("summary")
}

/// A segment that gets no more records.
#[derive(Debug)]
pub(crate) struct ClosedSegment {
    pub(crate) summary: SegmentSummary,
    pub(crate) content: SegmentContent,
    /// The segment's size in bytes, on disk or in memory.
    pub(crate) bytes: u64,
    /// The blocks of its file, once that has been searched.
    pub(crate) index: OnceLock<Box<[RecordBlock]>>,
}

/// The storage of a segment's records.
#[derive(Debug)]
pub(crate) enum SegmentContent {
    Memory(SegmentRecords),
    File(PathBuf),
}

impl ClosedSegment {
    pub(crate) fn new(summary: SegmentSummary, content: SegmentContent, bytes: u64) -> Self {
        Self { summary, content, bytes, index: OnceLock::new() }
    }

    /// Opens an existing segment file.
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let bytes = fs::metadata(&path)?.len();
        Ok(Self::new(SegmentSummary::read_beside(&path, bytes)?, SegmentContent::File(path), bytes))
    }

    /// Returns the segment's records. Blocks while a file is read.
    pub(crate) fn records(&self) -> io::Result<SegmentRecords> {
        match &self.content {
            SegmentContent::Memory(records) => Ok(records.clone()),
            SegmentContent::File(path) => {
                let (mut records, _) = read_records(path)?;
                let end = self.summary.end;
                let time = self.summary.last_time;
                if records.last().is_none_or(|last| last.end() < end) {
                    // The file was damaged since it was written.
                    records.push(HistoryRecord::Gap { at: end, time });
                }
                Ok(records.into_iter().map(Arc::new).collect())
            }
        }
    }

    /// Returns the time of its first change. Blocks while a file is read.
    pub(crate) fn first_time(&self) -> io::Result<Timestamp> {
        for record in &self.records()? {
            if let HistoryRecord::Changes(entry) = &**record {
                return Ok(entry.time);
            }
        }
        Ok(self.summary.last_time)
    }

    /// Removes its files.
    pub(crate) fn delete(&self) {
        if let SegmentContent::File(path) = &self.content {
            for file in [path.clone(), summary_path(path)] {
                if let Err(error) = fs::remove_file(&file)
                    && error.kind() != io::ErrorKind::NotFound
                {
                    tracing::warn!(%error, file = %file.display(), "failed to remove old history file");
                }
            }
        }
    }
}
