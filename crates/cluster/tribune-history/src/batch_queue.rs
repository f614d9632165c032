//! The queue of batches between the state machine and the recorder. Pushing never blocks: beyond a limit, batches are
//! dropped and the history has a gap.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tribune_core::{Change, ChangeAuthor, Index, Timestamp};

use crate::record::change_weight;

/// Maximum size of the queue in bytes: several seconds of peak load.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The changes from one batch of log entries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AppliedChanges {
    /// The index of the last entry of the batch.
    pub through: Index,
    /// When the batch was applied.
    pub time: Timestamp,
    /// The entries that changed the state.
    pub entries: Vec<AppliedEntry>,
}

/// The changes from one log entry.
#[derive(Debug, Clone, PartialEq)]
pub struct AppliedEntry {
    /// The index of the entry.
    pub index: Index,
    /// The client that requested the entry, if there was one.
    pub author: Option<Arc<ChangeAuthor>>,
    /// What the entry changed.
    pub changes: Vec<Change>,
}

/// An input to the recorder.
#[derive(Debug)]
pub(crate) enum HistoryEvent {
    Applied(AppliedChanges),
    /// The state was replaced by a snapshot at this index.
    Replaced(Index, Timestamp),
    /// The log may be compacted soon, so the history must record that it is complete up to here.
    Checkpoint,
}

impl HistoryEvent {
    fn weight(&self) -> usize {
        match self {
            Self::Applied(batch) => batch.entries.iter().flat_map(|entry| &entry.changes).map(change_weight).sum(),
            Self::Replaced(..) | Self::Checkpoint => 0,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct BatchQueue {
    waiting: Mutex<WaitingEvents>,
    filled: Condvar,
    /// Whether a reader has begun to wait since the recorder last gathered events.
    is_awaited: Mutex<bool>,
    awaited: Condvar,
}

/// The events that the recorder takes in one batch.
#[derive(Debug, Default)]
pub(crate) struct WaitingEvents {
    pub(crate) events: VecDeque<HistoryEvent>,
    weight: usize,
    /// Whether batches were dropped after these events.
    pub(crate) is_cut: bool,
    pub(crate) is_closed: bool,
}

impl BatchQueue {
    /// Adds an event, or drops it if the queue is full.
    pub(crate) fn push(&self, event: HistoryEvent) {
        let weight = event.weight();
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            // It is applied again after the restart.
            return;
        }

        if waiting.is_cut || waiting.weight > QUEUE_BYTES_MAX {
            waiting.is_cut = true;
            return;
        }
        waiting.weight += weight;
        waiting.events.push_back(event);
        drop(waiting);
        self.filled.notify_one();
    }

    /// Stops accepting events. Queued events are still recorded.
    pub(crate) fn close(&self) {
        self.waiting.lock().is_closed = true;
        self.filled.notify_one();
    }

    /// Ends the current or the next [`Self::gather`], because a reader waits for the next event.
    pub(crate) fn note_reader(&self) {
        *self.is_awaited.lock() = true;
        self.awaited.notify_one();
    }

    /// Blocks for `time` so that events accumulate, unless a reader waits for them.
    pub(crate) fn gather(&self, time: Duration) {
        let mut is_awaited = self.is_awaited.lock();
        self.awaited.wait_while_for(&mut is_awaited, |is_awaited| !*is_awaited, time);
        *is_awaited = false;
    }

    /// Blocks until the queue is non-empty or closed, then takes all events.
    pub(crate) fn take_all(&self) -> WaitingEvents {
        let mut waiting = self.waiting.lock();
        while waiting.events.is_empty() && !waiting.is_closed {
            self.filled.wait(&mut waiting);
        }
        let is_closed = waiting.is_closed;
        std::mem::replace(&mut *waiting, WaitingEvents { is_closed, ..WaitingEvents::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tribune_core::{KeyChange, KvKey, KvValue};

    fn batch(index: u64) -> HistoryEvent {
        let key = KvKey::new("large").unwrap();
        let value = Some((&KvValue::from(vec![7; 16 << 10])).into());
        let change = Change::Key { key, what: KeyChange::Written, session: None, flags: 0, value, previous: None };
        let entries = vec![AppliedEntry { index: Index(index), author: None, changes: vec![change; 1024] }];
        HistoryEvent::Applied(AppliedChanges { through: Index(index), time: Timestamp(0), entries })
    }

    #[test]
    fn a_waiting_reader_ends_one_gathering() {
        let queue = BatchQueue::default();
        std::thread::scope(|scope| {
            scope.spawn(|| queue.gather(Duration::from_secs(3600)));
            queue.note_reader();
        });
        assert!(!*queue.is_awaited.lock());
    }

    #[test]
    fn full_queue_drops_batches_and_reports_the_gap() {
        let queue = BatchQueue::default();
        (1..10).for_each(|index| queue.push(batch(index)));
        let taken = queue.take_all();
        assert!(taken.events.len() < 9 && taken.is_cut, "{}", taken.events.len());
        queue.push(batch(10));
        let taken = queue.take_all();
        assert!(taken.events.len() == 1 && !taken.is_cut);
    }
}
