//! First-come, first-served queues of the requests that contend for a key at this server.
//!
//! A queue exists only while a request is in it, so the limits on requests bound them. They only decide when a request
//! proceeds: who holds a lock is decided by the log alone.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;
use tribune_core::{Index, KvKey};

/// The queues for locks.
#[derive(Debug, Default)]
pub(crate) struct LockQueues {
    /// The writes that try to acquire a key.
    pub(crate) acquiring: KeyQueues<()>,
    /// The reads that wait for a key to be free.
    pub(crate) waiting: KeyQueues<Option<LockOffer>>,
}

/// The last time that a waiting contender was told that the key is free.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LockOffer {
    /// The index that the key had.
    pub(crate) index: Index,
    /// When the next contender is told, if the key is still unchanged.
    pub(crate) expires: Instant,
}

/// One queue per key. The request whose turn it is has a `T`, which it leaves for the next.
#[derive(Debug, Default)]
pub(crate) struct KeyQueues<T>(parking_lot::Mutex<HashMap<KvKey, KeyQueue<T>>>);

#[derive(Debug, Default)]
struct KeyQueue<T> {
    members: usize,
    /// This mutex is fair.
    turn: Arc<Mutex<T>>,
}

/// A request's membership in a queue, which ends when this is dropped.
pub(crate) struct KeyQueueMember<'a, T> {
    queues: &'a KeyQueues<T>,
    key: KvKey,
    turn: Arc<Mutex<T>>,
}

impl<T: Default> KeyQueues<T> {
    pub(crate) fn join(&self, key: &KvKey) -> KeyQueueMember<'_, T> {
        let mut queues = self.0.lock();
        let queue = queues.entry(key.clone()).or_default();
        queue.members += 1;
        KeyQueueMember { queues: self, key: key.clone(), turn: Arc::clone(&queue.turn) }
    }
}

impl<T> KeyQueueMember<'_, T> {
    /// Waits until the earlier members have had their turn. Returns `None` at `until`.
    pub(crate) async fn wait_for_turn(&self, until: Instant) -> Option<MutexGuard<'_, T>> {
        tokio::time::timeout_at(until, self.turn.lock()).await.ok()
    }
}

impl<T> Drop for KeyQueueMember<'_, T> {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        let Some(queue) = queues.get_mut(&self.key) else { return };
        queue.members -= 1;
        if queue.members == 0 {
            queues.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_queue_gives_one_turn_at_a_time_and_ends_with_its_last_member() {
        let queues = KeyQueues::<()>::default();
        let soon = || Instant::now() + Duration::from_secs(1);
        let [first, second, other] = ["a", "a", "b"].map(|key| queues.join(&KvKey::new(key).unwrap()));
        let turn = first.wait_for_turn(soon()).await;
        assert!(turn.is_some() && second.wait_for_turn(soon()).await.is_none());
        assert!(other.wait_for_turn(soon()).await.is_some());
        drop(turn);
        assert!(second.wait_for_turn(soon()).await.is_some());
        drop([first, second, other]);
        assert!(queues.0.lock().is_empty());
    }
}
