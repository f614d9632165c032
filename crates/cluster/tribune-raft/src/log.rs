//! Storage for a server's Raft log and vote.
//!
//! ```text
//! append ──► tail (readable at once) ──► queue ──► writer thread: one fsync per queued batch ──► callbacks
//! read   ◄── tail, or the on-disk tables for older entries
//! ```
//!
//! All writes go through a single queue, so votes, entries, truncations and purges reach the disk in submission order.

mod database;
mod discarded;
mod entry_sizes;
mod guarded_file;
mod journal;
mod snapshot_trigger;
mod status;
pub(crate) mod tail;
#[cfg(test)]
pub(crate) mod test_file;
mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{LogState, OptionalSend};
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tribune_core::Command;

use crate::blocking_pool::BlockingPool;
use crate::config::DISK_STALL_MAX;
use crate::faults::Fault;
use crate::telemetry::log_writes::AppendMetrics;
use crate::types::{Entry, LogId, TypeConfig, Vote};

pub(crate) use database::{LogDatabase, LogDatabaseError, LogOptions};
use discarded::DiscardedCommands;
pub(crate) use entry_sizes::EntrySizes;
pub(crate) use journal::{FILE_NAME as JOURNAL_FILE, SALVAGED_EXTENSION};
pub(crate) use snapshot_trigger::LogGrowth;
pub(crate) use status::LogStatus;
pub(crate) use tail::LogTail;
use writer::{LogWriteJob, LogWriter, QueuedJob};

/// A cheap handle to the log.
#[derive(Debug, Clone)]
pub(crate) struct LogStore(Arc<LogStoreInner>);

#[derive(Debug)]
struct LogStoreInner {
    tail: Arc<RwLock<LogTail>>,
    /// `None` once the log is closed.
    disk: ArcSwapOption<LogDatabase>,
    writer: Mutex<Option<LogWriter>>,
    queue: UnboundedSender<QueuedJob>,
    /// The last committed log id, held back until the next job. Queuing it alone would wake the writer needlessly while
    /// a client is waiting.
    unqueued_hint: Mutex<Option<LogId>>,
    discarded: Mutex<DiscardedCommands>,
    vote_latency: Mutex<Duration>,
    offload: BlockingPool,
    failure: LogFailure,
    growth: LogGrowth,
    leads: Arc<AtomicBool>,
}

/// Maximum bytes read from disk at once, at startup or for one replication call. Slightly less than a call can carry.
const READ_BYTES_MAX: u64 = 2_000_000;

/// The error that made the log unwritable, if any. After a failed write or fsync the disk contents are unknown, so a
/// retry could wrongly report an entry as durable.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogFailure(Arc<OnceLock<String>>);

impl LogFailure {
    /// Records a failure. Only the first is retained.
    fn set(&self, reason: String) {
        let _ = self.0.set(reason);
    }

    /// Returns the failure reason, if any.
    pub(crate) fn reason(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    fn to_io_error(&self) -> io::Error {
        io::Error::other(self.reason().unwrap_or("the log is closed").to_owned())
    }
}

impl LogStore {
    /// Recovers the log from disk and starts the writer.
    pub(crate) fn open(disk: LogDatabase, offload: BlockingPool) -> Result<Self, LogDatabaseError> {
        let tail = disk.recover_log(tail::ENTRIES_MAX)?;
        Ok(Self::start(disk, tail, offload)?)
    }

    /// Starts the writer for a log that has already been recovered.
    pub(crate) fn start(disk: LogDatabase, tail: LogTail, offload: BlockingPool) -> Result<Self, io::Error> {
        let disk = Arc::new(disk);
        let tail = Arc::new(RwLock::new(tail));
        let failure = LogFailure::default();
        let growth = LogGrowth::new(tail.clone());
        let leads = Arc::new(AtomicBool::new(false));
        let metrics = AppendMetrics::new(leads.clone());
        let (writer, queue) =
            LogWriter::start(disk.clone(), tail.clone(), failure.clone(), growth.clone(), metrics, offload)?;
        Ok(Self(Arc::new(LogStoreInner {
            tail,
            disk: ArcSwapOption::new(Some(disk)),
            writer: Mutex::new(Some(writer)),
            queue,
            unqueued_hint: Mutex::default(),
            discarded: Mutex::default(),
            vote_latency: Mutex::default(),
            offload,
            failure,
            growth,
            leads,
        })))
    }

    /// Returns a handle to the log's failure state.
    pub(crate) fn failure(&self) -> LogFailure {
        self.0.failure.clone()
    }

    /// Returns the tracker of log growth since the last snapshot.
    pub(crate) fn growth(&self) -> LogGrowth {
        self.0.growth.clone()
    }

    /// Returns the shared flag for whether this server is the leader, which selects some metric names. The caller keeps
    /// it up to date.
    pub(crate) fn leads(&self) -> Arc<AtomicBool> {
        self.0.leads.clone()
    }

    /// Calls `inspect` with the sizes of the entries on the disk.
    pub(crate) fn with_sizes<T>(&self, inspect: impl FnOnce(&EntrySizes) -> T) -> T {
        inspect(&self.0.tail.read().sizes)
    }

    /// Returns the status that the log had when it was opened, if one was ever stored.
    pub(crate) fn initial_status(&self) -> Option<LogStatus> {
        self.0.tail.read().status
    }

    /// Returns how long it took to store the last vote.
    pub(crate) fn vote_latency(&self) -> Duration {
        *self.0.vote_latency.lock()
    }

    /// Returns whether the current write has taken longer than any leader waits for it.
    pub(crate) fn is_stalled(&self) -> bool {
        let since = self.0.disk.load_full().and_then(|disk| *disk.writing_since.lock());
        since.is_some_and(|since| since.elapsed() > DISK_STALL_MAX)
    }

    /// Returns whether the log has never held a vote or an entry.
    pub(crate) fn is_blank(&self) -> bool {
        let tail = self.0.tail.read();
        tail.vote.is_none() && tail.last.is_none()
    }

    /// Queues a new status ahead of everything that is written after this call. The future resolves once it is durable.
    pub(crate) fn save_status(&self, status: LogStatus) -> impl Future<Output = Result<(), io::Error>> {
        let (done, outcome) = oneshot::channel();
        let queued = self.queue_job(LogWriteJob::Status(status, done));
        async move {
            queued?;
            outcome.await.map_err(|_| self.0.failure.to_io_error())?
        }
    }

    /// Returns the log id that a command had, if the last truncation removed it.
    pub(crate) fn take_discarded(&self, command: &Arc<Command>) -> Option<LogId> {
        self.0.discarded.lock().take(command)
    }

    /// Makes writes to a full disk fail instead of waiting, so that they cannot block a shutdown.
    pub(crate) fn stop_waiting_for_space(&self) {
        if let Some(disk) = self.0.disk.load_full() {
            disk.wait_for_space(false);
        }
    }

    /// Saves the commit index if it has waited for another write since the last call, which left it in `seen`. A busy
    /// log thus needs no extra fsync.
    pub(crate) fn save_idle_hint(&self, seen: &mut Option<LogId>) {
        let hint = *self.0.unqueued_hint.lock();
        if std::mem::replace(seen, hint) == hint && hint.is_some() {
            // A closed log has saved it.
            let _ = self.queue_job(LogWriteJob::Flush);
        }
    }

    /// Queues a compaction of the database file without waiting for it.
    pub(crate) fn queue_compaction(&self) {
        // A closed log needs no compaction.
        let _ = self.queue_job(LogWriteJob::Compact);
    }

    /// Rewrites the files so that nothing remains of removed entries. The log must be purged up to `purged`. Writes
    /// wait while the remaining entries are copied.
    pub(crate) async fn rewrite(&self, purged: u64) -> Result<(), io::Error> {
        self.write_durably(|done| LogWriteJob::Rewrite(purged, done)).await
    }

    /// Returns the `purged` of the last [`Self::rewrite`], also from before a restart; 0 if there was none.
    pub(crate) async fn erased_up_to(&self) -> Result<u64, io::Error> {
        let Some(disk) = self.0.disk.load_full() else { return Err(self.0.failure.to_io_error()) };
        self.0.offload.run_blocking(move || disk.erased_up_to()).await?.map_err(io::Error::other)
    }

    /// Flushes the queue and closes the database.
    pub(crate) async fn close(&self) {
        let writer = self.0.writer.lock().take();
        if let Some(writer) = writer {
            // The writer exits at this job, or has already exited.
            let _ = self.queue_job(LogWriteJob::Close);
            writer.wait_ended().await;
        }
        self.0.disk.store(None);
    }

    fn queue_job(&self, job: LogWriteJob) -> Result<(), io::Error> {
        let hint = self.0.unqueued_hint.lock().take();
        self.0.queue.send(QueuedJob { hint, job }).map_err(|_| self.0.failure.to_io_error())
    }

    /// Queues a job and waits until it is durable.
    async fn write_durably(&self, job: impl FnOnce(writer::JobOutcomeSender) -> LogWriteJob) -> Result<(), io::Error> {
        let (done, outcome) = oneshot::channel();
        self.queue_job(job(done))?;
        outcome.await.map_err(|_| self.0.failure.to_io_error())?
    }

    async fn read_disk(&self, from: u64, to: u64) -> Result<Vec<Entry>, io::Error> {
        let Some(disk) = self.0.disk.load_full() else { return Err(self.0.failure.to_io_error()) };
        self.0.offload.run_blocking(move || disk.read_entries(from..to)).await?.map_err(io::Error::other)
    }
}

/// Converts a range to half-open bounds.
fn index_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = index_bounds(&range);
        let (older, recent) = self.0.tail.read().read_range(from, to);
        if older.is_empty() {
            return Ok(recent);
        }
        let mut entries = self.read_disk(older.start, older.end).await?;
        if entries.last().is_none_or(|last| last.log_id.index + 1 != older.end) {
            return Err(io::Error::other(format!(
                "log entry {} is missing although it was never removed",
                older.end - 1
            )));
        }
        entries.extend(recent);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let vote = self.0.tail.read().vote;
        // At startup, openraft renews the lease of the leader that a committed vote names.
        if Fault::VoteAfterRestart.is_planted() {
            return Ok(vote.map(|vote| Vote { committed: false, ..vote }));
        }
        Ok(vote)
    }

    /// Returns only as many entries as one call can carry, to avoid reading hundreds of large entries just to send a
    /// few.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let end = self.with_sizes(|sizes| sizes.limit_range(start..end, READ_BYTES_MAX));
        self.try_get_log_entries(start..end).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let tail = self.0.tail.read();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        if !Fault::VoteNotSaved.is_planted() {
            let started = Instant::now();
            self.write_durably(|done| LogWriteJob::Vote(*vote, done)).await?;
            *self.0.vote_latency.lock() = started.elapsed();
        }
        self.0.tail.write().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.0.tail.write().committed = committed;
        *self.0.unqueued_hint.lock() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.0.tail.read().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.0.tail.write().append(&entries);
        if let Some(last) = entries.last() {
            metrics::gauge!("raft.last_index").set(last.log_id.index as f64);
        }
        self.queue_job(LogWriteJob::Append(entries, callback))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let first_removed = last.map_or(0, |last| last.index + 1);
        let removed = self.0.tail.write().truncate(first_removed, last);
        if !removed.is_empty() {
            *self.0.discarded.lock() = DiscardedCommands::of(removed.iter());
        }
        self.write_durably(|done| LogWriteJob::Truncate(first_removed, done)).await
    }

    /// Does not wait for the disk, because openraft sends no heartbeats meanwhile. A purge that a crash loses only leaves
    /// entries that a snapshot covers.
    async fn purge(&mut self, up_to: LogId) -> Result<(), io::Error> {
        self.0.tail.write().purge(up_to);
        self.queue_job(LogWriteJob::Purge(up_to))
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use redb::backends::InMemoryBackend;

    use super::*;
    use crate::types::log_id;

    const COUNT: u64 = tail::ENTRIES_MAX as u64 + 2000;

    async fn filled() -> LogStore {
        let options = LogOptions { journal_bytes: 16 << 10, ..LogOptions::new("one") };
        let disk = LogDatabase::open_files(InMemoryBackend::new(), InMemoryBackend::new(), options).unwrap();
        let mut log = LogStore::open(disk, BlockingPool::Threads).unwrap();
        for first in (0..COUNT).step_by(16) {
            let entry = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
            let entries: Vec<_> = (first..first + 16).map(entry).collect();
            log.append(entries, IOFlushed::noop()).await.unwrap();
            if first % 1024 == 0 {
                // A vote is durable when it returns, and so is all that was queued before it.
                log.save_vote(&Vote::new(1, first)).await.unwrap();
            }
        }
        log
    }

    async fn indexes(log: &mut LogStore, range: impl RangeBounds<u64> + Clone + Debug + Send) -> Vec<u64> {
        let entries = log.try_get_log_entries(range).await.unwrap();
        entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[tokio::test]
    async fn reads_span_memory_and_disk() {
        let mut log = filled().await;
        let count = log.0.tail.read().last.unwrap().index + 1;
        for (from, to) in [(0, 1), (0, count), (17, 500), (1000, count - 1), (count - 5, count + 9), (3, 3)] {
            let expected: Vec<_> = (from..to.min(count)).collect();
            assert_eq!(indexes(&mut log, from..to).await, expected, "{from}..{to}");
        }
        log.purge(log_id(1, 1500)).await.unwrap();
        assert_eq!(indexes(&mut log, ..1504).await, [1501, 1502, 1503]);
        log.truncate_after(Some(log_id(1, 1502))).await.unwrap();
        assert_eq!(indexes(&mut log, ..).await, [1501, 1502]);
        let entry = Entry { log_id: log_id(2, 1503), payload: EntryPayload::Blank };
        log.append([entry], IOFlushed::noop()).await.unwrap();
        assert_eq!(indexes(&mut log, ..).await, [1501, 1502, 1503]);
        log.close().await;
    }

    /// Appends wait while entries are removed.
    #[test]
    fn purge_runs_in_batches() {
        let disk = LogDatabase::in_memory().unwrap();
        let entry = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        let entries = LogWriteJob::Append((0..100).map(entry).collect(), IOFlushed::noop());
        disk.commit_jobs(&[entries], None, None, 1).unwrap();
        let purge = |up_to| {
            let left = disk.commit_jobs(&[], None, Some(log_id(1, up_to)), 30).unwrap().purging;
            let held = disk.recover_log(usize::MAX).unwrap();
            (left.is_some(), held.purged.unwrap().index, held.entries.len())
        };
        assert_eq!([purge(75), purge(75), purge(75)], [(true, 29, 70), (true, 59, 40), (false, 75, 24)]);
        assert_eq!(purge(500), (false, 500, 0), "purging past the end empties the log");
    }

    /// A follower that is far behind installs a snapshot, and the leader's next entries arrive before the writer runs.
    #[test]
    fn a_purge_past_the_end_leaves_no_gap_if_it_shares_a_commit_with_an_append() {
        let append = |indexes: std::ops::Range<u64>| {
            let entry = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
            LogWriteJob::Append(indexes.map(entry).collect(), IOFlushed::noop())
        };
        // In the second case, another purge has joined the commit, and its target is among the new entries.
        for up_to in [500, 505] {
            let disk = LogDatabase::in_memory().unwrap();
            disk.commit_jobs(&[append(0..100)], None, None, 1).unwrap();
            let done = disk.commit_jobs(&[append(501..510)], None, Some(log_id(1, up_to)), 30).unwrap();

            let held = disk.recover_log(usize::MAX).unwrap();
            let indexes: Vec<_> = held.entries.iter().map(|entry| entry.log_id.index).collect();
            assert_eq!((held.purged, done.purging), (Some(log_id(1, up_to)), None));
            assert_eq!(indexes, Vec::from_iter(up_to + 1..510));
        }
    }

    #[tokio::test]
    async fn closed_log_rejects_reads_and_writes() {
        let mut log = filled().await;
        log.clone().close().await;
        assert!(log.save_vote(&Vote::new(9, 9)).await.is_err());
        assert!(log.try_get_log_entries(0..1).await.is_err());
    }
}
