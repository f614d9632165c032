//! The log writer thread, with group commit: it writes all queued jobs in one commit and then notifies their callers. A
//! commit costs one fsync regardless of its size, so larger batches make each write cheaper.
//!
//! In simulations it runs as a task instead, so that the simulation controls the order of events.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use openraft::storage::IOFlushed;
use parking_lot::RwLock;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use super::LogFailure;
use super::database::{LogCommit, LogDatabase, LogDatabaseError, PURGED_ENTRIES_MAX};
use super::snapshot_trigger::LogGrowth;
use super::status::LogStatus;
use super::tail::LogTail;
use crate::blocking_pool::BlockingPool;
use crate::telemetry::log_writes::AppendMetrics;
use crate::types::{Entry, LogId, TypeConfig, Vote};

/// Maximum number of jobs per commit. The queue itself is bounded by the number of pending proposals.
const BATCH_JOBS_MAX: usize = 4096;

pub(super) type JobOutcomeSender = oneshot::Sender<Result<(), io::Error>>;

/// A job for the log writer.
pub(super) enum LogWriteJob {
    Append(Vec<Entry>, IOFlushed<TypeConfig>),
    Vote(Vote, JobOutcomeSender),
    Status(LogStatus, JobOutcomeSender),
    /// Remove the entry with this index and all later ones.
    Truncate(u64, JobOutcomeSender),
    /// Remove all entries up to this one. A large purge is spread over several commits.
    Purge(LogId),
    /// Write the last hint.
    Flush,
    /// Compact the database file.
    Compact,
    /// Rewrite the files, which are purged up to this index, so that nothing remains of removed entries.
    Rewrite(u64, JobOutcomeSender),
    /// Write the last hint and exit.
    Close,
}

/// A job, and the last committed log id if that has changed since the previous job. The id is only a hint for the next
/// start. It shares the message, because one of its own would wake the writer a second time.
pub(super) struct QueuedJob {
    pub(super) hint: Option<LogId>,
    pub(super) job: LogWriteJob,
}

/// The owner of the thread or task.
#[derive(Debug)]
pub(super) enum LogWriter {
    Thread(JoinHandle<()>),
    Task(tokio::task::JoinHandle<()>),
}

impl LogWriter {
    pub(super) fn start(
        disk: Arc<LogDatabase>,
        tail: Arc<RwLock<LogTail>>,
        failure: LogFailure,
        growth: LogGrowth,
        metrics: AppendMetrics,
        offload: BlockingPool,
    ) -> Result<(Self, UnboundedSender<QueuedJob>), io::Error> {
        let (sender, queue) = unbounded_channel();
        let work = LogWriterLoop { disk, tail, failure, growth, metrics, committed: None, purging: None };
        let writer = match offload {
            BlockingPool::Threads => {
                let thread = std::thread::Builder::new().name("raft-log".into());
                Self::Thread(thread.spawn(move || work.run_as_thread(queue))?)
            }
            BlockingPool::Inline => Self::Task(tokio::spawn(work.run_as_task(queue))),
        };
        Ok((writer, sender))
    }

    /// Waits for the writer to exit. [`LogWriteJob::Close`] must have been queued.
    pub(super) async fn wait_ended(self) {
        let ended = match self {
            Self::Thread(thread) => matches!(tokio::task::spawn_blocking(|| thread.join()).await, Ok(Ok(()))),
            Self::Task(task) => task.await.is_ok(),
        };
        if !ended {
            tracing::error!("the log writer panicked");
        }
    }
}

struct LogWriterLoop {
    disk: Arc<LogDatabase>,
    tail: Arc<RwLock<LogTail>>,
    failure: LogFailure,
    growth: LogGrowth,
    metrics: AppendMetrics,
    /// The newest hint that is not written yet.
    committed: Option<LogId>,
    /// The target of an ongoing purge, which advances with each commit.
    purging: Option<LogId>,
}

impl LogWriterLoop {
    fn run_as_thread(mut self, mut queue: UnboundedReceiver<QueuedJob>) {
        loop {
            // Continue an unfinished purge without waiting for a job.
            let first = if self.purging.is_some() { None } else { queue.blocking_recv() };
            self.start_batch();
            let is_closed = first.is_none() && self.purging.is_none();
            let jobs = self.take_batch(first, &mut queue);
            if is_closed || !self.write_batch(jobs) {
                return;
            }
        }
    }

    async fn run_as_task(mut self, mut queue: UnboundedReceiver<QueuedJob>) {
        loop {
            // Continue an unfinished purge without waiting for a job.
            let first = if self.purging.is_some() { None } else { queue.recv().await };
            self.start_batch();
            tokio::time::sleep(crate::random::random_disk_delay()).await;
            let is_closed = first.is_none() && self.purging.is_none();
            let jobs = self.take_batch(first, &mut queue);
            let latency = *self.disk.simulated_latency.lock();
            if !latency.is_zero() && self.failure.reason().is_none() {
                // A commit of the tables also syncs the journal.
                let fsyncs = if jobs.iter().all(LogWriteJob::fits_journal) { 1 } else { 2 };
                tokio::time::sleep(latency * fsyncs).await;
            }
            if is_closed || !self.write_batch(jobs) {
                return;
            }
        }
    }

    fn start_batch(&self) {
        *self.disk.writing_since.lock() = Some(tokio::time::Instant::now());
    }

    /// Returns this job and the others that are queued, and notes their hints and purges.
    fn take_batch(&mut self, first: Option<QueuedJob>, queue: &mut UnboundedReceiver<QueuedJob>) -> Vec<LogWriteJob> {
        let queued = first.into_iter().chain(std::iter::from_fn(|| queue.try_recv().ok()));
        let mut jobs = Vec::new();
        for QueuedJob { hint, job } in queued.take(BATCH_JOBS_MAX) {
            self.committed = hint.or(self.committed);
            if let LogWriteJob::Purge(up_to) = &job {
                self.purging = self.purging.max(Some(*up_to));
            }
            jobs.push(job);
        }
        jobs
    }

    /// Writes the jobs. Returns whether the writer should keep running.
    fn write_batch(&mut self, jobs: Vec<LogWriteJob>) -> bool {
        let open = !jobs.iter().any(|job| matches!(job, LogWriteJob::Close));
        self.write_jobs(jobs);
        *self.disk.writing_since.lock() = None;
        open
    }

    fn write_jobs(&mut self, jobs: Vec<LogWriteJob>) {
        let started = Instant::now();
        let compacts = jobs.iter().any(|job| matches!(job, LogWriteJob::Compact));
        let rewrites = jobs.iter().any(|job| matches!(job, LogWriteJob::Rewrite(..)));
        let committed = self.committed.take();
        let purging = self.purging.take();
        if self.failure.reason().is_none() {
            // Compaction happens when space is short, so purge as much as possible.
            let purged_max = if compacts || rewrites { u64::MAX } else { PURGED_ENTRIES_MAX };
            match self.disk.commit_jobs(&jobs, committed, purging, purged_max) {
                Ok(done) => {
                    self.purging = done.purging;
                    self.advance_written(&jobs, &done);
                }
                Err(error) => self.fail(&error),
            }
            self.metrics.record_commit(jobs.iter().map(LogWriteJob::entry_count).sum(), started.elapsed());
            if purging.is_some() {
                metrics::histogram!("raft.compactLogs").record(started.elapsed().as_secs_f64() * 1e3);
            }
        }

        for job in jobs {
            match job {
                LogWriteJob::Rewrite(purged, done) if self.failure.reason().is_none() => {
                    // The caller may have dropped the receiver.
                    let _ = done.send(self.rewrite_files(purged).map_err(io::Error::other));
                }
                job => job.report_outcome(&self.failure),
            }
        }

        if compacts && self.failure.reason().is_none() {
            match self.disk.compact() {
                Ok(()) => tracing::info!("compacted the log file to free disk space"),
                Err(error) => tracing::warn!(%error, "failed to compact the log file"),
            }
        }
        if self.failure.reason().is_none()
            && let Err(error) = self.disk.stage_journal()
        {
            self.fail(&error);
        }
    }

    /// Must directly follow a commit of the tables, which leaves the journal empty.
    fn rewrite_files(&self, purged: u64) -> Result<(), LogDatabaseError> {
        let Some(copy) = self.disk.copy_tables(purged)? else { return Ok(()) };
        self.disk.replace_tables(copy).inspect_err(|error| self.fail(error))
    }

    fn fail(&self, error: &LogDatabaseError) {
        tracing::error!(%error, "failed to write the log; no further writes are possible until a restart");
        self.failure.set(format!("failed to write the log: {error}"));
    }

    /// Updates the in-memory record of which entries are on disk.
    fn advance_written(&self, jobs: &[LogWriteJob], done: &LogCommit) {
        let mut tail = self.tail.write();
        let mut left = done.appended.iter();
        for job in jobs {
            match job {
                LogWriteJob::Append(entries, _) => {
                    for (entry, bytes) in entries.iter().zip(&mut left) {
                        tail.sizes.push(entry.log_id.index, *bytes);
                    }
                }
                LogWriteJob::Truncate(first_removed, _) => tail.sizes.truncate(*first_removed),
                LogWriteJob::Purge(up_to) => tail.sizes.purge(up_to.index),
                LogWriteJob::Vote(..)
                | LogWriteJob::Status(..)
                | LogWriteJob::Flush
                | LogWriteJob::Compact
                | LogWriteJob::Rewrite(..)
                | LogWriteJob::Close => {}
            }
        }

        if done.is_stored {
            tail.evict_oldest();
        }
        drop(tail);
        self.growth.add_written(done.appended.iter().sum::<usize>() as u64);
    }
}

impl LogWriteJob {
    /// Returns whether the job can be written without a commit of the tables.
    pub(super) fn fits_journal(&self) -> bool {
        matches!(self, Self::Append(..) | Self::Vote(..) | Self::Flush)
    }

    fn entry_count(&self) -> usize {
        match self {
            Self::Append(entries, _) => entries.len(),
            _ => 0,
        }
    }

    fn report_outcome(self, failure: &LogFailure) {
        let outcome = match failure.reason() {
            None => Ok(()),
            Some(_) => Err(failure.to_io_error()),
        };
        match self {
            Self::Append(_, callback) => callback.io_completed(outcome),
            Self::Vote(_, done) | Self::Status(_, done) | Self::Truncate(_, done) | Self::Rewrite(_, done) => {
                // The caller may have dropped the receiver.
                let _ = done.send(outcome);
            }
            Self::Purge(_) | Self::Flush | Self::Compact | Self::Close => {}
        }
    }
}
