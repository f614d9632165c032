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
use tribune_core::{Check, Index, NodeName, State, Timestamp, Versioned};

use crate::batch_queue::{AppliedChanges, BatchQueue, HistoryEvent};
use crate::cursor::HistoryCursor;
use crate::filter::HistoryFilter;
use crate::page::{HistoryPage, HistoryReadError};
use crate::recorder::Recorder;
use crate::status_times::StatusSince;
use crate::timeline::Timeline;

/// Memory for the history of a server that has no directory.
const MEMORY_BYTES_MAX: u64 = 32 << 20;

/// How long changes are gathered before they are written: under load each write of the datacenter would otherwise wake the
/// thread, and touch a file. Nobody sees that the history is so much behind.
const GATHERING_TIME: Duration = Duration::from_millis(5);

/// How much is kept, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryConfig {
    /// The directory of its files; `None` keeps less, in memory.
    pub directory: Option<PathBuf>,
    /// How long changes are kept.
    pub age_max: Duration,
    /// How many bytes of them.
    pub bytes_max: u64,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self { directory: None, age_max: Duration::from_secs(72 * 3600), bytes_max: 256 << 20 }
    }
}

/// What happened in the datacenter, as far as this server knows. Clones are cheap and stand for the same history.
#[derive(Debug, Clone)]
pub struct History(Arc<HistoryParts>);

#[derive(Debug)]
struct HistoryParts {
    timeline: Arc<ArcSwap<Timeline>>,
    /// The end of the timeline.
    progress: Arc<watch::Sender<HistoryCursor>>,
    /// Whether nobody shall wait any more.
    is_closing: watch::Sender<bool>,
    /// Closed when the times of all checks are read.
    opening: watch::Receiver<()>,
    writer: HistoryWriter,
}

/// Who writes.
#[derive(Debug)]
enum HistoryWriter {
    /// Whoever hands something over: it costs little where nothing is written to files.
    Caller(Box<Mutex<Recorder>>),
    /// A thread that may wait for the disk.
    Thread { queue: Arc<BatchQueue>, thread: Mutex<Option<JoinHandle<()>>> },
}

impl History {
    /// Opens the history, or begins one. `states` always holds the newest state. Blocks while files are read, except
    /// those that [`History::wait_opened`] waits for.
    pub fn open(mut config: HistoryConfig, states: Arc<ArcSwap<State>>, now: Timestamp) -> io::Result<Self> {
        let (timeline, progress) = (Arc::<ArcSwap<Timeline>>::default(), Arc::new(watch::Sender::default()));
        let has_directory = config.directory.is_some();
        if !has_directory {
            config.bytes_max = config.bytes_max.min(MEMORY_BYTES_MAX);
        }
        let recorder = Recorder::open(config, states, now, timeline.clone(), progress.clone())?;
        let (opened, opening) = watch::channel(());
        let writer = match has_directory {
            false => HistoryWriter::Caller(Box::new(Mutex::new(recorder))),
            true => {
                let queue = Arc::new(BatchQueue::default());
                let taken = queue.clone();
                let thread = std::thread::Builder::new().name("history".to_owned());
                let thread = thread.spawn(move || record_until_closed(recorder, opened, &taken))?;
                HistoryWriter::Thread { queue, thread: Mutex::new(Some(thread)) }
            }
        };
        Ok(Self(Arc::new(HistoryParts { timeline, progress, is_closing: watch::Sender::new(false), opening, writer })))
    }

    /// Waits until [`History::since`] knows what it knew before a restart. What is handed over meanwhile is
    /// queued.
    pub async fn wait_opened(&self) {
        // Nothing is ever sent.
        let _closed = self.0.opening.clone().changed().await;
    }

    fn hand_over(&self, event: HistoryEvent) {
        match &self.0.writer {
            HistoryWriter::Caller(recorder) => recorder.lock().record_events([event], false),
            HistoryWriter::Thread { queue, .. } => queue.push(event),
        }
    }

    /// Records what a batch of the log has changed. Must be called for each batch in the order of the log, and never
    /// waits.
    pub fn record(&self, mut batch: AppliedChanges) {
        // After a restart the log brings much that is recorded already, and would fill the queue with it.
        let end = self.end().index;
        batch.entries.retain(|(index, _)| *index >= end);
        self.hand_over(HistoryEvent::Applied(batch));
    }

    /// Notes that the state at this index came from elsewhere: what led to it is unknown, unless it is recorded already.
    pub fn note_replaced_state(&self, through: Index, time: Timestamp) {
        self.hand_over(HistoryEvent::Replaced(through, time));
    }

    /// Notes that the log up to now may be dropped soon.
    pub fn note_snapshot(&self) {
        self.hand_over(HistoryEvent::Checkpoint);
    }

    /// The position behind all that has happened.
    pub fn end(&self) -> HistoryCursor {
        self.0.timeline.load().end
    }

    /// Whether nothing has ever been recorded.
    pub fn is_new(&self) -> bool {
        self.end() == HistoryCursor::default()
    }

    /// Whether everything behind this position is in memory, so that [`History::read_after`] reads no file.
    pub fn is_in_memory(&self, after: HistoryCursor) -> bool {
        self.0.timeline.load().is_in_memory(after)
    }

    /// What happened after a position, oldest first; without one from the oldest that is known. May read files.
    pub fn read_after(
        &self,
        after: Option<HistoryCursor>,
        filter: &HistoryFilter,
        limit: usize,
    ) -> Result<HistoryPage, HistoryReadError> {
        let read = self.0.timeline.load_full().read_after(after, filter, limit);
        match read {
            // The file was removed while it was read: what was asked for is too old by now.
            Err(HistoryReadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                Err(HistoryReadError::Gone { oldest: self.0.timeline.load().floor })
            }
            read => read,
        }
    }

    /// What happened before a position, newest first; without one from the newest. May read files.
    pub fn read_before(
        &self,
        before: Option<HistoryCursor>,
        filter: &HistoryFilter,
        limit: usize,
    ) -> Result<HistoryPage, HistoryReadError> {
        self.0.timeline.load_full().read_before(before, filter, limit)
    }

    /// Since when this check of a node has its status. What is so new that it is not recorded yet has happened `now`.
    pub fn since(&self, node: &NodeName, check: &Versioned<Check>, now: Timestamp) -> StatusSince {
        let timeline = self.0.timeline.load();
        match timeline.status_times.since(node, &check.value) {
            StatusSince::Before(_) if timeline.end.index <= check.modified => StatusSince::At(now),
            known => known,
        }
    }

    /// Waits until something is behind this position, but no longer than `until` or the end of the history.
    pub async fn wait(&self, after: HistoryCursor, until: Instant) {
        let (mut progress, mut closing) = (self.0.progress.subscribe(), self.0.is_closing.subscribe());
        tokio::select! {
            _ = progress.wait_for(|end| *end > after) => {}
            _ = closing.wait_for(|closing| *closing) => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }

    /// Whether it will record nothing more.
    pub fn is_closing(&self) -> bool {
        *self.0.is_closing.borrow()
    }

    /// Wakes all who wait; nobody will wait again.
    pub fn end_waits(&self) {
        self.0.is_closing.send_replace(true);
    }

    /// Writes what was handed over, and what the next start needs. Blocks until that is done. What is there can still be
    /// read.
    pub fn close(&self) {
        self.end_waits();
        if let HistoryWriter::Thread { queue, thread } = &self.0.writer {
            queue.close();
            let thread = thread.lock().take();
            if thread.is_some_and(|thread| thread.join().is_err()) {
                tracing::error!("the history ended with a panic");
            }
        }
    }
}

impl Drop for HistoryParts {
    /// Ends the thread of a history that nobody has closed.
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
        std::thread::sleep(GATHERING_TIME);
    }
}
