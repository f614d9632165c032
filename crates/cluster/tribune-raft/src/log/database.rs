//! The log's tables in redb.
//!
//! `entries` maps an index to an entry. `marks` holds the vote, the last committed and the last purged log id, the
//! log's status, the stamp of the last commit, and whether the journal is in use. All values are encoded by
//! [`crate::codec`]. The newest entries and the newest vote may be only in the [`super::journal`].

mod open;
mod rewrite;

use std::collections::VecDeque;
use std::fmt;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition,
    WriteTransaction,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry_sizes::EntrySizes;
use super::guarded_file::GuardedFile;
use super::journal::{EncodedEntries, Journal, JournalRecord};
use super::status::LogStatus;
use super::tail::{self, LogTail};
use super::writer::LogWriteJob;
use crate::codec::{self, CodecError, EntryRecord, LogIdRecord, VoteRecord};
use crate::faults::Fault;
use crate::types::{Entry, LogId};

pub(crate) use open::LogOptions;

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const MARKS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("marks");

const FORM: &str = "form";
const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
const STATUS: &str = "status";
const STAMP: &str = "stamp";

/// Where the log is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum TablesForm {
    /// All of the log is in the tables.
    Whole,
    /// The journal's records that follow the stamp are part of the log.
    Journaled,
}

/// Maximum number of entries purged per commit. Writers wait for the purge, and 70,000 entries took over 100 ms.
pub(super) const PURGED_ENTRIES_MAX: u64 = 1024;

/// Minimum number of journal entries staged together, to avoid opening a table for each write.
const STAGED_ENTRIES_MIN: usize = 16;

/// Maximum size of an entry that raises the feature level, for any term and index. Later versions must respect this
/// bound.
const LEVEL_ENTRY_BYTES_MAX: usize = 80;

/// An error reading or writing the on-disk log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogDatabaseError {
    #[error("{0}")]
    Damaged(String),
    #[error("{0}")]
    DamagedJournal(String),
    #[error("entry {} of the log is missing", .0.start)]
    Gap(Range<u64>),
    #[error("{0}")]
    Version(String),
    #[error("the file holds no log")]
    NoLog,
    #[error("another process has it open")]
    InUse,
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl LogDatabaseError {
    pub(super) fn from_codec(description: &str, error: CodecError) -> Self {
        if error.is_newer() {
            Self::Version(format!("{description}: {error}"))
        } else {
            Self::Damaged(format!("{description}: {error}"))
        }
    }
}

impl From<redb::Error> for LogDatabaseError {
    fn from(error: redb::Error) -> Self {
        match error {
            redb::Error::Io(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
                Self::Damaged(error.to_string())
            }
            redb::Error::Io(error) => Self::Io(error),
            redb::Error::UpgradeRequired(form) => {
                Self::Version(format!("the database has format {form}, which this version does not support"))
            }
            other => Self::Damaged(other.to_string()),
        }
    }
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<redb::$error> for LogDatabaseError {
            fn from(error: redb::$error) -> Self {
                redb::Error::from(error).into()
            }
        }
    )*};
}

from_redb!(BackendError, DatabaseError, TransactionError, TableError, StorageError, CommitError, SetDurabilityError);

/// The log's database.
#[derive(Debug)]
pub(crate) struct LogDatabase {
    /// The pending commit, if one has been started. Dropped first, so that the database closes immediately.
    staged: Mutex<Option<StagedCommit>>,
    /// Locked exclusively while it is compacted.
    database: RwLock<Database>,
    /// `None` if fsync is free or the disk has no room for a journal.
    journal: Mutex<Option<Journal>>,
    /// The tables file, followed by the journal file.
    files: Mutex<Vec<GuardedFile>>,
    /// The path of the tables file, if it is on disk.
    path: Option<PathBuf>,
    /// When the writer started its current batch, unless it is idle.
    pub(super) writing_since: Mutex<Option<tokio::time::Instant>>,
    /// The time that the writer of a simulation waits for each fsync.
    pub(crate) simulated_latency: Arc<Mutex<Duration>>,
}

/// A table commit that is built up as the journal fills, so that writers wait only for its completion. Losing it in a
/// crash loses no data.
struct StagedCommit {
    write: WriteTransaction,
    /// Number of journal entries staged so far.
    entries: usize,
}

impl StagedCommit {
    /// Stages the journal entries that have not been staged yet.
    fn catch_up(&mut self, journal: &Journal) -> Result<(), LogDatabaseError> {
        let entries = &journal.unstored().entries;
        store_entries(&self.write, &entries[self.entries..])?;
        self.entries = entries.len();
        Ok(())
    }
}

impl fmt::Debug for StagedCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StagedCommit").field("entries", &self.entries).finish_non_exhaustive()
    }
}

impl LogDatabase {
    /// Sets whether a write to a full disk waits for space or fails.
    pub(super) fn wait_for_space(&self, waits: bool) {
        self.files.lock().iter().for_each(|file| file.wait_for_space(waits));
    }

    /// Reads and verifies the whole log. Caches the last entry, and up to `keep` entries within the memory budget.
    pub(crate) fn recover_log(&self, keep: usize) -> Result<LogTail, LogDatabaseError> {
        let read = self.database.read().begin_read()?;
        let marks = read.open_table(MARKS)?;
        let vote = read_mark::<VoteRecord>(&marks, VOTE)?.map(Into::into);
        let committed = read_mark::<LogIdRecord>(&marks, COMMITTED)?.map(Into::into);
        let purged: Option<LogId> = read_mark::<LogIdRecord>(&marks, PURGED)?.map(Into::into);
        let status = read_mark::<LogStatus>(&marks, STATUS)?;
        let first = purged.map_or(0, |id| id.index + 1);
        let mut sizes = EntrySizes::default();
        let mut end = first;
        for row in read.open_table(ENTRIES)?.iter()? {
            let (index, bytes) = row?;
            verify_row(index.value(), bytes.value())?;
            if index.value() != end {
                return Err(LogDatabaseError::Gap(end..index.value()));
            }
            sizes.push(end, bytes.value().len());
            end += 1;
        }

        let fits = |oldest: &u64| sizes.sum_bytes(*oldest..end) <= tail::BYTES_MAX;
        let kept = (first..end).rev().take(keep).take_while(fits).count().max(1);
        let entries = VecDeque::from(read_rows(&read, end.saturating_sub(kept as u64)..end)?);
        let last = entries.back().map(|entry| entry.log_id).or(purged);
        Ok(LogTail { status, vote, committed, purged, last, first, sizes, entries })
    }

    /// Returns the entries of a range that are stored in the tables.
    pub(crate) fn read_entries(&self, range: Range<u64>) -> Result<Vec<Entry>, LogDatabaseError> {
        read_rows(&self.database.read().begin_read()?, range)
    }

    /// Removes all entries up to the final entry `last`, marks them as committed and marks the log as complete. No
    /// writes may follow.
    pub(crate) fn clear_up_to(&self, last: LogId) -> Result<(), LogDatabaseError> {
        let jobs = [LogWriteJob::Status(LogStatus::Complete, tokio::sync::oneshot::channel().0), LogWriteJob::Close];
        self.commit_jobs(&jobs, Some(last), Some(last), u64::MAX).map(drop)
    }

    /// Removes all entries up to `last` from the log of a server that is not running.
    pub(crate) fn purge_up_to(&self, last: LogId) -> Result<(), LogDatabaseError> {
        self.commit_jobs(&[], None, Some(last), u64::MAX).map(drop)
    }

    /// Stores the vote of a server that is not running.
    pub(crate) fn store_vote(&self, vote: crate::types::Vote) -> Result<(), LogDatabaseError> {
        let jobs = [LogWriteJob::Vote(vote, tokio::sync::oneshot::channel().0), LogWriteJob::Close];
        self.commit_jobs(&jobs, None, None, u64::MAX).map(drop)
    }

    /// Stores entries whether or not they are contiguous.
    #[cfg(test)]
    pub(crate) fn store_unchecked(&self, entries: Vec<Entry>) {
        let jobs = [LogWriteJob::Append(entries, openraft::storage::IOFlushed::noop()), LogWriteJob::Close];
        self.commit_jobs(&jobs, None, None, u64::MAX).unwrap();
    }

    /// Compacts the file to free disk space. Takes as long as rewriting the whole log.
    pub(super) fn compact(&self) -> Result<(), redb::CompactionError> {
        self.database.write().compact(redb::CompactionMode::Balanced).map(drop)
    }

    /// Writes all jobs atomically and in order, and removes at most `purged_max` entries up to `purge`. On an error
    /// before the fsync, nothing is written. If the fsync fails, the outcome is unknown.
    pub(super) fn commit_jobs(
        &self,
        jobs: &[LogWriteJob],
        committed: Option<LogId>,
        purge: Option<LogId>,
        purged_max: u64,
    ) -> Result<LogCommit, LogDatabaseError> {
        let entries = encode_entries(jobs)?;
        let appended = entries.iter().map(|(_, bytes)| bytes.len()).collect();
        let record = JournalRecord { committed: committed.as_ref().map(Into::into), vote: last_vote(jobs), entries };
        let mut journal = self.journal.lock();
        if let Some(journal) = &mut *journal
            && purge.is_none()
            && jobs.iter().all(LogWriteJob::fits_journal)
            && journal.append(&record)?
        {
            return Ok(LogCommit { appended, purging: None, is_stored: false });
        }

        let mut staged = self.take_staged()?;
        if let Some(journal) = &*journal {
            staged.catch_up(journal)?;
            let closes = jobs.iter().any(|job| matches!(job, LogWriteJob::Close));
            store_journal_marks(&staged.write, journal, closes)?;
        }

        let mut write = staged.write;
        let durability = if Fault::SyncLeftOut.is_planted() { Durability::None } else { Durability::Immediate };
        write.set_durability(durability)?;
        // Without a journal to vouch for the commit, redb must not fall back to the previous one if it is damaged.
        write.set_two_phase_commit(journal.is_none());
        store_jobs(&write, jobs, &record.entries)?;
        store_record_marks(&write, &record)?;

        let purging = purge.map(|up_to| purge_entries(&write, up_to, purged_max)).transpose()?.flatten();
        write.commit()?;
        if let Some(journal) = &mut *journal {
            journal.start_next_generation()?;
        }
        Ok(LogCommit { appended, purging, is_stored: true })
    }

    /// Stages the newest journal entries in the next commit, if there are enough of them.
    pub(super) fn stage_journal(&self) -> Result<(), LogDatabaseError> {
        let journal = self.journal.lock();
        let staged_entries = self.staged.lock().as_ref().map_or(0, |staged| staged.entries);
        if let Some(journal) = &*journal
            && journal.unstored().entries.len() >= staged_entries + STAGED_ENTRIES_MIN
        {
            let mut staged = self.take_staged()?;
            staged.catch_up(journal)?;
            *self.staged.lock() = Some(staged);
        }
        Ok(())
    }

    /// Takes the pending commit, or starts a new one.
    fn take_staged(&self) -> Result<StagedCommit, LogDatabaseError> {
        let begin = || Ok(StagedCommit { write: self.database.read().begin_write()?, entries: 0 });
        self.staged.lock().take().map_or_else(begin, Ok)
    }
}

/// The result of a commit.
pub(super) struct LogCommit {
    /// The size of each appended entry, in bytes.
    pub(super) appended: Vec<usize>,
    /// The target of an unfinished purge, which later commits continue.
    pub(super) purging: Option<LogId>,
    /// Whether all entries are now in the tables. Otherwise the newest cannot be read from them.
    pub(super) is_stored: bool,
}

/// Encodes the entries of all append jobs.
fn encode_entries(jobs: &[LogWriteJob]) -> Result<EncodedEntries, LogDatabaseError> {
    let appended = jobs.iter().filter_map(|job| match job {
        LogWriteJob::Append(entries, _) => Some(entries),
        _ => None,
    });
    let encoded = appended.flatten().map(|entry| {
        let bytes = codec::encode(&EntryRecord::from(entry));
        Ok((entry.log_id.index, bytes.map_err(|error| LogDatabaseError::from_codec("entry", error))?.into()))
    });
    encoded.collect()
}

fn last_vote(jobs: &[LogWriteJob]) -> Option<VoteRecord> {
    jobs.iter().rev().find_map(|job| match job {
        LogWriteJob::Vote(vote, _) => Some(vote.into()),
        _ => None,
    })
}

/// Marks the journal as checkpointed. `closes` indicates that no more records will be appended.
fn store_journal_marks(write: &WriteTransaction, journal: &Journal, closes: bool) -> Result<(), LogDatabaseError> {
    store_record_marks(write, journal.unstored())?;
    let form = if closes { TablesForm::Whole } else { TablesForm::Journaled };
    store_mark(write, FORM, &form)?;
    store_mark(write, STAMP, &journal.next_stamp())
}

fn store_jobs(
    write: &WriteTransaction,
    jobs: &[LogWriteJob],
    mut encoded: &[(u64, Bytes)],
) -> Result<(), LogDatabaseError> {
    for job in jobs {
        match job {
            LogWriteJob::Append(entries, _) => {
                let (appended, rest) = encoded.split_at(entries.len());
                store_entries(write, appended)?;
                encoded = rest;
            }
            LogWriteJob::Status(status, _) => store_mark(write, STATUS, status)?,
            LogWriteJob::Truncate(first_removed, _) => {
                write.open_table(ENTRIES)?.retain_in(*first_removed.., |_, _| false)?;
            }
            LogWriteJob::Vote(..)
            | LogWriteJob::Purge(..)
            | LogWriteJob::Flush
            | LogWriteJob::Compact
            | LogWriteJob::Rewrite(..)
            | LogWriteJob::Close => {}
        }
    }
    Ok(())
}

fn store_entries(write: &WriteTransaction, encoded: &[(u64, Bytes)]) -> Result<(), LogDatabaseError> {
    let mut entries = write.open_table(ENTRIES)?;
    for (index, bytes) in encoded {
        entries.insert(index, &**bytes)?;
    }
    Ok(())
}

/// Stores everything in a record except its entries.
fn store_record_marks(write: &WriteTransaction, record: &JournalRecord) -> Result<(), LogDatabaseError> {
    record.committed.map_or(Ok(()), |committed| store_mark(write, COMMITTED, &committed))?;
    record.vote.map_or(Ok(()), |vote| store_mark(write, VOTE, &vote))
}

/// Removes at most `purged_max` of the oldest entries up to `up_to`, and returns `up_to` if some remain.
///
/// A purge past the end of the log is done at once, because the remainder would not be contiguous with the next entry.
/// That entry may already be in the table, if its append is part of the same commit.
fn purge_entries(write: &WriteTransaction, up_to: LogId, purged_max: u64) -> Result<Option<LogId>, LogDatabaseError> {
    let mut entries = write.open_table(ENTRIES)?;
    let first = entries.first()?.map_or(0, |(index, _)| index.value());
    let last = entries.last()?.map_or(0, |(index, _)| index.value());
    let is_contiguous = entries.len()? == last - first + 1;
    let end = first.saturating_add(purged_max - 1);
    let removed = match entries.get(end)? {
        Some(bytes) if is_contiguous && end < up_to.index && up_to.index < last => {
            decode_row(end, bytes.value())?.log_id
        }
        _ => up_to,
    };
    entries.retain_in(..=removed.index, |_, _| false)?;
    store_mark(write, PURGED, &LogIdRecord::from(&removed))?;
    Ok((removed != up_to).then_some(up_to))
}

fn store_mark(write: &WriteTransaction, name: &'static str, record: &impl Serialize) -> Result<(), LogDatabaseError> {
    let bytes = codec::encode(record).map_err(|error| LogDatabaseError::from_codec(name, error))?;
    write.open_table(MARKS)?.insert(name, bytes.as_slice())?;
    Ok(())
}

fn read_mark<T: DeserializeOwned>(
    marks: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &'static str,
) -> Result<Option<T>, LogDatabaseError> {
    let Some(bytes) = marks.get(name)? else { return Ok(None) };
    codec::decode(bytes.value()).map(Some).map_err(|error| LogDatabaseError::from_codec(name, error))
}

fn read_rows(read: &ReadTransaction, range: Range<u64>) -> Result<Vec<Entry>, LogDatabaseError> {
    let entries = read.open_table(ENTRIES)?;
    let rows = entries.range(range)?;
    rows.map(|row| {
        let (index, bytes) = row?;
        decode_row(index.value(), bytes.value())
    })
    .collect()
}

/// Checks that an entry is intact and of a supported version. Decoding every entry would take as long as replaying the
/// log and is unnecessary: any entry that needs a newer version follows one that raises the feature level.
fn verify_row(index: u64, bytes: &[u8]) -> Result<(), LogDatabaseError> {
    if bytes.len() <= LEVEL_ENTRY_BYTES_MAX {
        decode_row(index, bytes).map(drop)
    } else {
        codec::verify(bytes).map(drop).map_err(|error| entry_error(index, error))
    }
}

fn entry_error(index: u64, error: CodecError) -> LogDatabaseError {
    LogDatabaseError::from_codec(&format!("entry {index} of the log"), error)
}

fn decode_row(index: u64, bytes: &[u8]) -> Result<Entry, LogDatabaseError> {
    let entry = codec::decode::<EntryRecord>(bytes).and_then(EntryRecord::into_entry);
    let entry = entry.map_err(|error| entry_error(index, error))?;
    if entry.log_id.index != index {
        return Err(LogDatabaseError::Damaged(format!(
            "entry {index} of the log has mismatched index {}",
            entry.log_id.index
        )));
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::storage::IOFlushed;
    use redb::backends::InMemoryBackend;
    use serde_json::{Value, json};
    use tokio::sync::oneshot;
    use tribune_core::{Command, FeatureLevel};

    use super::*;
    use crate::types::{LogProposal, log_id};

    fn encoded(index: u64, payload: &Value) -> Vec<u8> {
        codec::encode(&json!({"term": u64::MAX, "index": index, "payload": payload})).unwrap()
    }

    /// Recovers a log of two entries, of which only the second is kept in memory.
    fn recover_behind(oldest: Vec<u8>) -> Result<LogTail, LogDatabaseError> {
        let disk = LogDatabase::in_memory().unwrap();
        let write = disk.database.read().begin_write().unwrap();
        store_entries(&write, &[(0, oldest.into()), (1, encoded(1, &json!("Blank")).into())]).unwrap();
        write.commit().unwrap();
        disk.recover_log(1)
    }

    #[test]
    fn the_next_commit_has_staged_and_other_entries_in_the_order_of_their_jobs() {
        let disk =
            LogDatabase::open_files(InMemoryBackend::new(), InMemoryBackend::new(), LogOptions::new("one")).unwrap();
        let append = |term, indexes: Range<u64>| {
            let entry = |index| Entry { log_id: log_id(term, index), payload: EntryPayload::Blank };
            LogWriteJob::Append(indexes.map(entry).collect(), IOFlushed::noop())
        };

        let commit = |jobs: &[LogWriteJob]| {
            disk.commit_jobs(jobs, None, None, 1).unwrap();
            disk.stage_journal().unwrap();
            disk.staged.lock().as_ref().map(|staged| staged.entries)
        };
        let staged = [0..1, 1..21, 21..41, 41..42].map(|indexes| commit(&[append(1, indexes)]));
        assert_eq!(staged, [None, Some(20), Some(40), Some(40)]);
        assert_eq!(commit(&[LogWriteJob::Truncate(30, oneshot::channel().0), append(2, 30..32)]), None);
        let stored: Vec<_> = disk.read_entries(0..99).unwrap().iter().map(|entry| entry.log_id).collect();
        assert_eq!(stored, Vec::from_iter((0..32).map(|index| log_id(if index < 30 { 1 } else { 2 }, index))));
    }

    #[test]
    fn a_newer_feature_level_is_noticed_anywhere_in_the_log() {
        let raise = |level: u32| json!({"Command": {"RaiseFeatureLevel": level}});
        assert_eq!(recover_behind(encoded(0, &raise(1))).unwrap().entries.len(), 1);
        assert!(matches!(recover_behind(encoded(0, &raise(u32::MAX))), Err(LogDatabaseError::Version(_))));
    }

    #[test]
    fn an_entry_that_raises_the_feature_level_is_short_enough_to_be_decoded() {
        let raise = LogProposal::Command(Command::RaiseFeatureLevel(FeatureLevel::CURRENT).into(), None);
        let entry = Entry { log_id: log_id(u64::MAX, u64::MAX), payload: EntryPayload::Normal(raise) };
        assert!(codec::encode(&EntryRecord::from(&entry)).unwrap().len() <= LEVEL_ENTRY_BYTES_MAX);
    }

    #[test]
    fn damage_is_noticed_in_entries_that_are_not_decoded() {
        let mut long = encoded(0, &json!("x".repeat(LEVEL_ENTRY_BYTES_MAX)));
        assert!(recover_behind(long.clone()).is_ok(), "it would be refused if it were decoded");
        long[LEVEL_ENTRY_BYTES_MAX] ^= 1;
        assert!(matches!(recover_behind(long), Err(LogDatabaseError::Damaged(_))));
    }
}
