//! The watches that are kept for clients that poll, and the decision whether a polled subject gets one.

use std::hash::Hash;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use moka::sync::Cache;

/// How long a watch is kept for clients that poll. Java clients poll at least once a minute.
const LINGER_TIME: Duration = Duration::from_secs(65);
/// While there is no room, one in this many polls without a watch starts one. It replaces another if its subject is
/// polled more often.
const TRIAL_INTERVAL: usize = 32;

/// Subscribers that stand in for polling clients between their requests.
pub(super) struct LingeringWatches<K, V> {
    pub(super) subscribers: Cache<K, V>,
    capacity: u64,
    /// The number of polls that have found neither a watch nor room for one.
    misses: AtomicUsize,
}

impl<K: Eq + Hash + Send + Sync + 'static, V: Clone + Send + Sync + 'static> LingeringWatches<K, V> {
    /// Creates room for watches whose costs add up to `capacity`.
    pub(super) fn new(capacity: u64, cost: fn(&K) -> u32) -> Self {
        let cache = Cache::builder().weigher(move |key: &K, _: &V| cost(key));
        let subscribers = cache.max_capacity(capacity).time_to_idle(LINGER_TIME).build();
        Self { subscribers, capacity, misses: AtomicUsize::new(0) }
    }

    /// Notes a poll, and returns whether a watch should serve it. One that is dropped before the next poll would add a
    /// blocking query to the read, for nothing.
    pub(super) fn admit(&self, key: &K, cost: u32) -> bool {
        self.subscribers.get(key).is_some()
            || self.subscribers.weighted_size() + u64::from(cost) <= self.capacity
            || self.misses.fetch_add(1, Ordering::Relaxed).is_multiple_of(TRIAL_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls the keys, and returns the number of watches that this starts.
    fn poll(watches: &LingeringWatches<usize, ()>, keys: impl Iterator<Item = usize>) -> usize {
        let mut started = 0;
        for key in keys {
            if watches.admit(&key, 1) {
                watches.subscribers.get_with(key, || started += 1);
            }
            watches.subscribers.run_pending_tasks();
        }
        started
    }

    #[test]
    fn polls_beyond_the_capacity_start_few_watches() {
        let watches = LingeringWatches::new(100, |_| 1);
        assert_eq!(poll(&watches, 0..100), 100);
        assert_eq!(poll(&watches, 0..100), 0);
        assert_eq!(poll(&watches, 100..3300), 3200 / TRIAL_INTERVAL);
    }

    #[test]
    fn a_subject_that_is_polled_often_gets_a_watch_when_there_is_no_room() {
        let watches = LingeringWatches::new(100, |_| 1);
        poll(&watches, 0..100);
        poll(&watches, std::iter::repeat_n(100, 2 * TRIAL_INTERVAL));
        assert!(watches.subscribers.contains_key(&100));
    }
}
