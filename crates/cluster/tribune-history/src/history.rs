//! The handle to the history of one server.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tribune_core::{Check, FoldedName, Index, NodeName, State, Timestamp, Versioned};

use crate::batch_queue::{AppliedChanges, BatchQueue, HistoryEvent};
use crate::cursor::HistoryCursor;
use crate::filter::HistoryFilter;
use crate::outages::{OutageStart, ServiceOutages};
use crate::page::{HistoryPage, HistoryReadError};
use crate::recorder::Recorder;
use crate::status_times::StatusSince;
use crate::timeline::Timeline;

/// Memory limit for the history of a server without a data directory.
const MEMORY_BYTES_MAX: u64 = 32 << 20;

/// How long changes are batched before they are written, unless a reader waits for them. Under load, every write would
/// otherwise wake the thread and touch a file.
const GATHERING_TIME: Duration = Duration::from_millis(5);

/// The history's retention limits and location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryConfig {
    /// The directory for its files. `None` keeps a smaller history in memory.
    pub directory: Option<PathBuf>,
    /// Maximum age of retained changes.
    pub age_max: Duration,
    /// Maximum total size in bytes.
    pub bytes_max: u64,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self { directory: None, age_max: Duration::from_secs(72 * 3600), bytes_max: 256 << 20 }
    }
}

/// This server's record of the datacenter's changes. Clones are cheap and share the same history.
#[derive(Debug, Clone)]
pub struct History(Arc<HistoryParts>);

#[derive(Debug)]
struct HistoryParts {
    timeline: Arc<ArcSwap<Timeline>>,
    /// The end of the timeline.
    progress: Arc<watch::Sender<HistoryCursor>>,
    /// Whether waits should return immediately.
    is_closing: watch::Sender<bool>,
    /// Closed once the check status times have been loaded.
    opening: watch::Receiver<()>,
    writer: HistoryWriter,
    states: Arc<ArcSwap<State>>,
    /// Written by the caller of [`History::record`], because the recorder does not see the state of each batch.
    outages: ArcSwap<ServiceOutages>,
}

/// The execution context of the recorder.
#[derive(Debug)]
enum HistoryWriter {
    /// The calling thread, which is cheap when no files are written.
    Caller(Box<Mutex<Recorder>>),
    /// A dedicated thread that may block on disk I/O.
    Thread { queue: Arc<BatchQueue>, thread: Mutex<Option<JoinHandle<()>>> },
}

impl History {
    /// Opens or creates the history. `states` must always hold the newest state. Blocks while reading files, except
    /// those that [`History::wait_opened`] waits for.
    pub fn open(mut config: HistoryConfig, states: Arc<ArcSwap<State>>, now: Timestamp) -> io::Result<Self> {
        let timeline = Arc::<ArcSwap<Timeline>>::default();
        let progress = Arc::new(watch::Sender::default());
        let has_directory = config.directory.is_some();
        if !has_directory {
            config.bytes_max = config.bytes_max.min(MEMORY_BYTES_MAX);
        }

        let recorder = Recorder::open(config, states.clone(), now, timeline.clone(), progress.clone())?;
        let (opened, opening) = watch::channel(());
        let writer = if has_directory {
            let queue = Arc::new(BatchQueue::default());
            let taken = queue.clone();
            let thread = std::thread::Builder::new().name("history".to_owned());
            let thread = thread.spawn(move || record_until_closed(recorder, opened, &taken))?;
            HistoryWriter::Thread { queue, thread: Mutex::new(Some(thread)) }
        } else {
            HistoryWriter::Caller(Box::new(Mutex::new(recorder)))
        };
        let is_closing = watch::Sender::new(false);
        let outages = ArcSwap::default();
        Ok(Self(Arc::new(HistoryParts { timeline, progress, is_closing, opening, writer, states, outages })))
    }

    /// Waits until the status times for [`History::since`] have been reloaded after a restart. Changes recorded in the
    /// meantime are queued.
    pub async fn wait_opened(&self) {
        // Nothing is ever sent.
        let _closed = self.0.opening.clone().changed().await;
    }

    fn submit(&self, event: HistoryEvent) {
        match &self.0.writer {
            HistoryWriter::Caller(recorder) => recorder.lock().record_events([event], false),
            HistoryWriter::Thread { queue, .. } => queue.push(event),
        }
    }

    /// Records the changes of a batch. Must be called for every batch in log order, while its state is the newest.
    /// Never blocks.
    pub fn record(&self, mut batch: AppliedChanges) {
        // After a restart, log replay would fill the queue with changes that are already recorded.
        let end = self.end().index;
        batch.entries.retain(|entry| entry.index >= end);
        // The states of a replay are not the present, except for the last one.
        if HistoryCursor::behind(batch.through).index >= end {
            self.follow_outages(&batch);
        }
        self.submit(HistoryEvent::Applied(batch));
    }

    fn follow_outages(&self, batch: &AppliedChanges) {
        let known = self.0.outages.load();
        if known.is_affected_by(batch) {
            let mut outages = ServiceOutages::clone(&known);
            outages.follow(&self.0.states.load(), batch.time);
            self.0.outages.store(Arc::new(outages));
        }
    }

    /// Records that the state was replaced by a snapshot at this index. Any changes not yet recorded become a gap.
    pub fn note_replaced_state(&self, through: Index, time: Timestamp) {
        self.0.outages.store(Arc::default());
        self.submit(HistoryEvent::Replaced(through, time));
    }

    /// Records that the log up to now may be compacted soon.
    pub fn note_snapshot(&self) {
        self.submit(HistoryEvent::Checkpoint);
    }

    /// Returns the position after the newest change.
    pub fn end(&self) -> HistoryCursor {
        self.0.timeline.load().end
    }

    /// Whether nothing has ever been recorded.
    pub fn is_new(&self) -> bool {
        self.end() == HistoryCursor::default()
    }

    /// Returns whether everything after this position is in memory, so that [`History::read_after`] reads no file.
    pub fn is_in_memory(&self, after: HistoryCursor) -> bool {
        self.0.timeline.load().is_in_memory(after)
    }

    /// Reads changes after a position, oldest first. `None` starts at the oldest retained change. May read files.
    pub fn read_after(
        &self,
        after: Option<HistoryCursor>,
        filter: &HistoryFilter,
        limit: usize,
    ) -> Result<HistoryPage, HistoryReadError> {
        let read = self.0.timeline.load_full().read_after(after, filter, limit);
        match read {
            // The file was removed during the read, so the cursor has expired.
            Err(HistoryReadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                Err(HistoryReadError::Gone { oldest: self.0.timeline.load().floor })
            }
            read => read,
        }
    }

    /// Reads changes before a position, newest first. `None` starts at the newest change. May read files.
    pub fn read_before(
        &self,
        before: Option<HistoryCursor>,
        filter: &HistoryFilter,
        limit: usize,
    ) -> Result<HistoryPage, HistoryReadError> {
        self.0.timeline.load_full().read_before(before, filter, limit)
    }

    /// Returns when a check entered its current status. A change too recent to be recorded is reported as `now`.
    pub fn since(&self, node: &NodeName, check: &Versioned<Check>, now: Timestamp) -> StatusSince {
        let timeline = self.0.timeline.load();
        match timeline.status_times.since(node, &check.value) {
            StatusSince::Before(_) if timeline.end.index <= check.modified => StatusSince::At(now),
            known => known,
        }
    }

    /// Returns when a service that has no usable instance in `state` lost its last one. Returns `None` if it has one,
    /// or if this server did not see that happen. It does not check permissions.
    pub fn outage_start(&self, state: &State, service: &FoldedName, now: Timestamp) -> Option<OutageStart> {
        self.0.outages.load().start(state, service, now)
    }

    /// Waits until the history advances past `after`, `until` is reached, or the history closes.
    pub async fn wait(&self, after: HistoryCursor, until: Instant) {
        if let HistoryWriter::Thread { queue, .. } = &self.0.writer
            && self.end() <= after
        {
            queue.note_reader();
        }
        let mut progress = self.0.progress.subscribe();
        let mut closing = self.0.is_closing.subscribe();
        tokio::select! {
            _ = progress.wait_for(|end| *end > after) => {}
            _ = closing.wait_for(|closing| *closing) => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }

    /// Waits until the entry at `index` is recorded, and returns `false` if that has not happened by `until`.
    pub async fn wait_recorded(&self, index: Index, until: Instant) -> bool {
        let last_change = HistoryCursor { index, ordinal: u32::MAX };
        self.wait(last_change, until).await;
        self.end() > last_change
    }

    /// Returns whether the history is shutting down.
    pub fn is_closing(&self) -> bool {
        *self.0.is_closing.borrow()
    }

    /// Wakes all waiters and makes future waits return immediately.
    pub fn end_waits(&self) {
        self.0.is_closing.send_replace(true);
    }

    /// Flushes queued changes and the data needed for the next start, blocking until done. The history remains
    /// readable.
    pub fn close(&self) {
        self.end_waits();
        if let HistoryWriter::Thread { queue, thread } = &self.0.writer {
            queue.close();
            let thread = thread.lock().take();
            if thread.is_some_and(|thread| thread.join().is_err()) {
                tracing::error!("history writer thread panicked");
            }
        }
    }
}

impl Drop for HistoryParts {
    /// Stops the writer thread if the history was not closed.
    fn drop(&mut self) {
        if let HistoryWriter::Thread { queue, .. } = &self.writer {
            queue.close();
        }
    }
}

fn record_until_closed(mut recorder: Recorder, opened: watch::Sender<()>, queue: &BatchQueue) {
    recorder.read_status_times();
    drop(opened);
    loop {
        let taken = queue.take_all();
        let is_done = taken.events.is_empty() && taken.is_closed;
        recorder.record_events(taken.events, taken.is_cut);
        if is_done {
            recorder.close();
            return;
        }
        queue.gather(GATHERING_TIME);
    }
}
