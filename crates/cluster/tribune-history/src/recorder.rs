//! The history writer, which is the only code that modifies the [`Timeline`] and the files.
//!
//! A segment is closed when it is full, and the oldest segments are removed when they exceed the size or age limit.
//! Entries replayed from the log after a restart are recognized by their position and skipped.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tracing::{info, warn};
use tribune_core::{Change, Index, KeySelection, State, Timestamp};

use crate::batch_queue::{AppliedChanges, AppliedEntry, HistoryEvent};
use crate::cursor::HistoryCursor;
use crate::history::HistoryConfig;
use crate::purge::{purge_file, purge_records};
use crate::record::{EntryChanges, HistoryRecord};
use crate::segment::{ClosedSegment, SegmentContent, SegmentSummary};
use crate::segment_file::{RecordFile, encode_record, read_records, read_whole, write_whole};
use crate::status_times::StatusTimes;
use crate::timeline::Timeline;

/// Number of segments that the history is divided into. The newest is in memory, and the oldest is removed as a whole.
const SEGMENTS: u64 = 256;

/// Minimum segment size, regardless of the configured history size.
const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// Minimum number of segments between writes of the status file. At startup, it is brought up to date from the later
/// segments.
const SEGMENTS_PER_STATUS_FILE: usize = 16;
/// With many checks, the interval is one segment per this many checks, whose status times take about as much space as a
/// typical segment.
const CHECKS_PER_SEGMENT: usize = 16_384;

const STATUS_FILE: &str = "status-times";
const SEGMENT_SUFFIX: &str = "changes";

/// The status times of all checks as of a position.
type WrittenStatusTimes = (HistoryCursor, StatusTimes);

#[derive(Debug)]
pub(crate) struct Recorder {
    config: HistoryConfig,
    /// The current state, used to reconcile status times after a gap.
    states: Arc<ArcSwap<State>>,
    timeline: Timeline,
    published: Arc<ArcSwap<Timeline>>,
    /// Gets the end of the timeline whenever it moves.
    progress: Arc<watch::Sender<HistoryCursor>>,
    /// The summary of the newest segment.
    summary: SegmentSummary,
    /// The newest segment's file. `None` for an in-memory history and while it cannot be written.
    file: Option<RecordFile>,
    /// Encoded records that are not in the file yet.
    unwritten: Vec<u8>,
    /// Whether the file lacks records that are in memory.
    is_file_behind: bool,
    /// The number of the next segment's file.
    next_number: u64,
    /// Whether batches were lost since the last one.
    has_lost: bool,
    /// The end of the history when the status file was last written.
    status_file_end: HistoryCursor,
}

impl Recorder {
    /// Opens the existing history, blocking while it reads the summaries and the newest segment. With a directory,
    /// [`Recorder::read_status_times`] must be called before anything is recorded.
    pub(crate) fn open(
        config: HistoryConfig,
        states: Arc<ArcSwap<State>>,
        now: Timestamp,
        published: Arc<ArcSwap<Timeline>>,
        progress: Arc<watch::Sender<HistoryCursor>>,
    ) -> io::Result<Self> {
        let mut recorder = Self {
            config,
            states,
            timeline: Timeline { status_times: StatusTimes::new(now), ..Timeline::default() },
            published,
            progress,
            summary: SegmentSummary::new(HistoryCursor::default()),
            file: None,
            unwritten: Vec::new(),
            is_file_behind: false,
            next_number: 0,
            has_lost: false,
            status_file_end: HistoryCursor::default(),
        };
        if let Some(directory) = recorder.config.directory.clone() {
            fs::create_dir_all(&directory)?;
            recorder.read_segments(&directory)?;
        }

        recorder.publish();
        Ok(recorder)
    }

    fn read_segments(&mut self, directory: &Path) -> io::Result<()> {
        let files = segment_files(directory)?;
        self.next_number = files.last().map_or(0, |(number, _)| number + 1);
        for (_, path) in files {
            let segment = ClosedSegment::open(path)?;
            if segment.summary.weight == 0 {
                segment.delete();
                continue;
            }
            // A file that was lost or truncated by a power failure leaves a gap.
            if segment.summary.start != self.timeline.end {
                self.timeline.floor = segment.summary.start;
                self.note_dropped(segment.first_time()?);
            }
            self.timeline.floor = self.timeline.floor.max(segment.summary.last_gap.unwrap_or_default());
            self.timeline.end = segment.summary.end;
            self.timeline.closed.push_back(Arc::new(segment));
        }
        self.reopen_newest()
    }

    /// Reopens the last segment for appending.
    fn reopen_newest(&mut self) -> io::Result<()> {
        self.summary = SegmentSummary::new(self.timeline.end);
        let Some(last) = self.timeline.closed.pop_back() else { return Ok(()) };
        if let SegmentContent::File(path) = &last.content {
            let (records, length) = read_records(path)?;
            self.summary = SegmentSummary::of(&records);
            self.timeline.end = self.summary.end;
            self.timeline.newest = records.into_iter().map(Arc::new).collect();
            self.file = Some(RecordFile::reopen(path.clone(), length)?);
        }
        Ok(())
    }

    /// Loads the check status times, which takes a second or more for a million checks.
    pub(crate) fn read_status_times(&mut self) {
        let Some(directory) = &self.config.directory else { return };
        let written: Option<WrittenStatusTimes> = read_whole(&directory.join(STATUS_FILE));
        let known = written.map(|(at, times)| {
            self.timeline.status_times = times;
            at
        });
        let known = known.unwrap_or_default();
        self.status_file_end = known;

        let timeline = self.timeline.clone();
        for segment in timeline.closed.iter().filter(|segment| segment.summary.end > known) {
            match segment.records() {
                Ok(records) => self.follow_statuses(records.iter().map(Arc::as_ref), known),
                Err(error) => warn!(%error, "failed to read history segment"),
            }
        }

        self.follow_statuses(timeline.newest.iter().map(Arc::as_ref), known);
        self.publish();
    }

    fn follow_statuses<'a>(&mut self, records: impl Iterator<Item = &'a HistoryRecord>, after: HistoryCursor) {
        for record in records.filter(|record| record.end() > after) {
            if let HistoryRecord::Changes(entry) = record {
                entry.changes.iter().for_each(|change| self.timeline.status_times.follow(change, entry.time));
            }
        }
    }

    /// Records `events` and publishes the result once. `is_cut` indicates that later events were dropped.
    pub(crate) fn record_events(&mut self, events: impl IntoIterator<Item = HistoryEvent>, is_cut: bool) {
        for event in events {
            match event {
                HistoryEvent::Applied(batch) if self.has_lost => self.record_gap(batch.through, batch.time),
                HistoryEvent::Applied(batch) => self.record_batch(batch),
                HistoryEvent::Replaced(through, time) if HistoryCursor::behind(through) > self.timeline.end => {
                    self.record_gap(through, time);
                }
                HistoryEvent::Replaced(..) => {}
                HistoryEvent::Checkpoint => self.push_record(HistoryRecord::Complete(self.timeline.end)),
            }
            if self.is_segment_full() {
                self.close_segment();
            }
        }

        self.write_records();
        self.has_lost |= is_cut;
        self.publish();
    }

    fn record_batch(&mut self, batch: AppliedChanges) {
        for entry in batch.entries {
            self.record_entry(entry, batch.time);
        }
        self.timeline.end = self.timeline.end.max(HistoryCursor::behind(batch.through));
        self.remove_outdated(batch.time);
    }

    fn record_entry(&mut self, AppliedEntry { index, author, changes }: AppliedEntry, time: Timestamp) {
        let from = self.timeline.end.max(HistoryCursor { index, ordinal: 0 });
        if from.index > index {
            return;
        }
        // The purge comes before its record, so that it is repeated if the server crashes in between.
        if let [Change::Purge(keys)] = changes.as_slice() {
            self.purge(keys);
        }
        for record in EntryChanges::split(from, time, author, changes) {
            if let HistoryRecord::Changes(entry) = &record {
                entry.changes.iter().for_each(|change| self.timeline.status_times.follow(change, time));
            }
            self.push_record(record);
            if self.is_segment_full() {
                self.close_segment();
            }
        }
    }

    /// Records a gap that ends at this index.
    fn record_gap(&mut self, through: Index, time: Timestamp) {
        let last_purge = self.states.load().history_purged();
        if last_purge > Index(0) && last_purge >= self.timeline.end.index {
            info!("purging the values of all keys from the history, because this server has missed a purge");
            self.purge(&KeySelection::Below("".into()));
        }

        let at = HistoryCursor::behind(through).max(self.timeline.end);
        self.has_lost = false;
        self.timeline.floor = at;
        self.timeline.status_times.forget_all_but(&self.states.load(), time);
        self.push_record(HistoryRecord::Gap { at, time });
        // Replaying changes onto the previous status file would not reproduce this reconciliation.
        self.write_status_times();
    }

    /// Removes the values of `keys` from all recorded changes. A file that cannot be rewritten is deleted.
    fn purge(&mut self, keys: &KeySelection) {
        // Newest first, because a failure removes all older segments, which would otherwise lose their positions.
        for position in (0..self.timeline.closed.len()).rev() {
            match self.timeline.closed[position].purge(keys) {
                Ok(Some(purged)) => self.timeline.closed[position] = Arc::new(purged),
                Ok(None) => {}
                Err(error) => {
                    warn!(%error, "failed to purge a history file; deleting it and all older ones");
                    for _ in 0..=position {
                        self.remove_oldest();
                    }
                    break;
                }
            }
        }

        self.write_records();
        self.timeline.newest = purge_records(&self.timeline.newest, keys);
        let Some(path) = self.file.as_ref().map(|file| file.path().to_owned()) else { return };
        if let Err(error) = self.purge_newest_file(&path, keys) {
            warn!(%error, "failed to purge the newest history file; deleting it");
            self.file = None;
            self.is_file_behind = true;
            if let Err(error) = fs::remove_file(&path) {
                warn!(%error, file = %path.display(), "failed to delete a history file that has purged values");
            }
        }
    }

    fn purge_newest_file(&mut self, path: &Path, keys: &KeySelection) -> io::Result<()> {
        if let Some(length) = purge_file(path, keys)? {
            self.file = Some(RecordFile::reopen(path.to_owned(), length)?);
        }
        Ok(())
    }

    fn push_record(&mut self, record: HistoryRecord) {
        self.summary.include(&record);
        self.timeline.end = self.timeline.end.max(record.end());
        if self.config.directory.is_some()
            && let Err(error) = encode_record(&record, &mut self.unwritten)
        {
            warn!(%error, "failed to encode history record");
            self.is_file_behind = true;
        }
        self.timeline.newest.push_back(Arc::new(record));
    }

    /// Writes the encoded records. If the disk is full, they stay in memory and the file gets a gap.
    fn write_records(&mut self) {
        if self.unwritten.is_empty() {
            return;
        }
        let encoded = std::mem::take(&mut self.unwritten);
        let written = self.append_to_file(&encoded);
        if let Err(error) = written {
            if !self.is_file_behind {
                warn!(%error, "failed to write history; current changes will be missing after a restart");
            }
            self.is_file_behind = true;
        }
        self.unwritten = encoded;
        self.unwritten.clear();
    }

    fn append_to_file(&mut self, encoded: &[u8]) -> io::Result<()> {
        if self.file.is_none()
            && let Some(directory) = &self.config.directory
        {
            let path = directory.join(format!("{:020}.{SEGMENT_SUFFIX}", self.next_number));
            let mut file = RecordFile::create(path)?;
            let mut start = Vec::new();
            encode_record(&HistoryRecord::Complete(self.summary.start), &mut start)?;
            file.append(&start)?;
            self.next_number += 1;
            self.file = Some(file);
        }

        let Some(file) = &mut self.file else { return Ok(()) };
        if self.is_file_behind {
            let time = self.summary.last_time;
            let mut gap = Vec::new();
            encode_record(&HistoryRecord::Gap { at: self.timeline.end, time }, &mut gap)?;
            file.append(&gap)?;
            self.summary.last_gap = Some(self.timeline.end);
            self.is_file_behind = false;
            return Ok(());
        }
        file.append(encoded)
    }

    fn segment_bytes(&self) -> u64 {
        (self.config.bytes_max / SEGMENTS).max(SEGMENT_BYTES_MIN)
    }

    fn is_segment_full(&self) -> bool {
        let in_file = self.file.as_ref().map_or(0, RecordFile::length);
        in_file.max(self.summary.weight as u64) >= self.segment_bytes()
    }

    /// Begins the next segment.
    fn close_segment(&mut self) {
        self.push_record(HistoryRecord::Complete(self.timeline.end));
        self.write_records();
        let summary = std::mem::replace(&mut self.summary, SegmentSummary::new(self.timeline.end));
        let records = std::mem::take(&mut self.timeline.newest);
        let (content, bytes) = match (self.file.take(), &self.config.directory) {
            (Some(file), _) => {
                if let Err(error) = summary.write_beside(file.path()) {
                    warn!(%error, "failed to write history segment summary; it will be rebuilt at the next start");
                }
                (SegmentContent::File(file.path().to_owned()), file.length())
            }
            (None, None) => (SegmentContent::Memory(records), summary.weight as u64),
            (None, Some(_)) => {
                // Nothing could be written, and the records cannot all stay in memory.
                self.timeline.floor = self.timeline.end;
                self.note_dropped(summary.last_time);
                return;
            }
        };

        // Records missing from the file are now lost.
        self.timeline.floor = self.timeline.floor.max(summary.last_gap.unwrap_or_default());
        self.timeline.closed.push_back(Arc::new(ClosedSegment::new(summary, content, bytes)));

        let is_newer = |segment: &&Arc<ClosedSegment>| segment.summary.end > self.status_file_end;
        let since = self.timeline.closed.iter().rev().take_while(is_newer).count();
        let interval = SEGMENTS_PER_STATUS_FILE.max(self.timeline.status_times.check_count() / CHECKS_PER_SEGMENT);
        // A failed write is retried after another interval.
        if since > 0 && since.is_multiple_of(interval) {
            self.write_status_times();
        }
        self.remove_surplus();
    }

    fn write_status_times(&mut self) {
        let Some(directory) = &self.config.directory else { return };
        let times = (self.timeline.end, &self.timeline.status_times);
        match write_whole(&directory.join(STATUS_FILE), &times) {
            Ok(()) => self.status_file_end = self.timeline.end,
            Err(error) => warn!(%error, "failed to write check status times"),
        }
    }

    /// Removes the oldest segments when there are too many bytes.
    fn remove_surplus(&mut self) {
        let mut bytes: u64 = self.timeline.closed.iter().map(|segment| segment.bytes).sum();
        while bytes > self.config.bytes_max.saturating_sub(self.segment_bytes()) {
            let Some(oldest) = self.remove_oldest() else { return };
            bytes -= oldest.bytes;
        }
    }

    fn remove_outdated(&mut self, now: Timestamp) {
        let age_max = self.config.age_max;
        let is_outdated = |oldest: &Arc<ClosedSegment>| now.duration_since(oldest.summary.last_time) > age_max;
        while self.timeline.closed.front().is_some_and(is_outdated) {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) -> Option<Arc<ClosedSegment>> {
        let oldest = self.timeline.closed.pop_front()?;
        if oldest.summary.end > self.status_file_end {
            self.write_status_times();
        }
        self.timeline.floor = self.timeline.floor.max(oldest.summary.end);
        self.note_dropped(oldest.summary.last_time);
        // Publish first, so that new readers do not open the deleted file.
        self.published.store(Arc::new(self.timeline.clone()));
        oldest.delete();
        Some(oldest)
    }

    /// Notes that changes up to this time may be missing.
    fn note_dropped(&mut self, time: Timestamp) {
        self.timeline.retained_since = self.timeline.retained_since.max(Some(time));
    }

    fn publish(&self) {
        self.published.store(Arc::new(self.timeline.clone()));
        let end = self.timeline.end;
        self.progress.send_if_modified(|published| std::mem::replace(published, end) != end);
    }

    /// Writes the data needed for a restart.
    pub(crate) fn close(&mut self) {
        self.push_record(HistoryRecord::Complete(self.timeline.end));
        self.write_records();
        self.write_status_times();
        self.publish();
    }
}

/// The files of all segments with their numbers, oldest first.
fn segment_files(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok());
        if let Some(number) = number
            && path.extension().is_some_and(|suffix| suffix == SEGMENT_SUFFIX)
        {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files)
}
