//! Topic watches, which wake blocking queries.
//!
//! A topic has a channel only while it is watched: the first watcher creates it and the last removes it. Watchers
//! subscribe before reading the state, and the state machine publishes before notifying. No change is therefore missed,
//! and only watchers of a changed topic are woken.
//!
//! A changed key touches only its own topic, but may be watched through any of its prefixes. Watched prefixes are also
//! stored in a sorted map, so that finding those of a key takes a few lookups regardless of the number of keys and
//! watchers.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::watch;
use tribune_core::{KvKey, Topic};

use crate::error::Error;

/// Shards of the registry, each with its own lock, so that watchers of different topics hardly ever contend.
const SHARDS: usize = 16;

/// Ordered, so that a simulation wakes watchers deterministically.
type Channels = BTreeMap<Topic, watch::Sender<()>>;

/// All watched topics.
#[derive(Debug, Default)]
pub(crate) struct TopicWatches {
    shards: [Mutex<Channels>; SHARDS],
    prefixes: Mutex<WatchedPrefixes>,
    is_closed: AtomicBool,
    /// The last error that ended the waits that need a leader. Each of them holds a receiver.
    failure: watch::Sender<Option<Error>>,
}

/// The watched prefixes of keys, with the number of their watchers.
#[derive(Debug, Default)]
struct WatchedPrefixes(BTreeMap<SmolStr, usize>);

impl TopicWatches {
    /// Adds a watcher of `topic`.
    pub(crate) fn subscribe(self: &Arc<Self>, topic: &Topic) -> TopicSubscription {
        if let Topic::Prefix(prefix) = topic {
            self.prefixes.lock().add(prefix);
        }
        let mut channels = self.shard(topic).lock();
        let receiver = match channels.get(topic) {
            Some(sender) => sender.subscribe(),
            None => channels.entry(topic.clone()).insert_entry(watch::Sender::new(())).get().subscribe(),
        };
        TopicSubscription { watches: self.clone(), topic: topic.clone(), receiver: Some(receiver) }
    }

    /// Wakes the watchers of these topics and of all prefixes of these keys, once even if a topic is repeated. No lock
    /// is held while they are woken.
    pub(crate) fn notify_topics(&self, touched: &[Topic]) {
        let keys = touched.iter().filter_map(|topic| if let Topic::Key(key) = topic { Some(key) } else { None });
        let prefixes = self.prefixes.lock().matching_any(keys);
        let prefixes: Vec<_> = prefixes.into_iter().map(Topic::Prefix).collect();
        // Most topics are not watched, so only those that are get sorted.
        let mut watched = BTreeMap::new();
        for topic in touched.iter().chain(&prefixes) {
            if let Some(sender) = self.shard(topic).lock().get(topic) {
                watched.entry(topic).or_insert_with(|| sender.clone());
            }
        }
        watched.values().for_each(|sender| sender.send_replace(()));
    }

    /// Wakes all watchers: after a snapshot was installed any topic may have changed.
    pub(crate) fn notify_all(&self) {
        for shard in &self.shards {
            let senders: Vec<_> = shard.lock().values().cloned().collect();
            for sender in senders {
                sender.send_replace(());
            }
        }
    }

    /// Wakes all watchers one last time, because this server is stopping.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.notify_all();
    }

    /// Returns whether the watches have been closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Waits for the next call of [`TopicWatches::fail_waits`].
    pub(crate) async fn next_failure(&self) -> Error {
        let mut failure = self.failure.subscribe();
        loop {
            // `self` owns the sender, so the channel cannot close.
            let _ = failure.changed().await;
            let error = failure.borrow().clone();
            if let Some(error) = error {
                return error;
            }
        }
    }

    /// Whether any caller is in [`TopicWatches::next_failure`].
    pub(crate) fn has_fallible_waits(&self) -> bool {
        self.failure.receiver_count() > 0
    }

    /// Ends the current waits that need a leader. Later ones are not affected.
    pub(crate) fn fail_waits(&self, error: Error) {
        self.failure.send_replace(Some(error));
    }

    fn shard(&self, topic: &Topic) -> &Mutex<Channels> {
        let mut hasher = DefaultHasher::new();
        topic.hash(&mut hasher);
        &self.shards[hasher.finish() as usize % SHARDS]
    }
}

impl WatchedPrefixes {
    fn add(&mut self, prefix: &SmolStr) {
        *self.0.entry(prefix.clone()).or_default() += 1;
    }

    fn remove(&mut self, prefix: &SmolStr) {
        if let Some(count) = self.0.get_mut(prefix) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(prefix);
            }
        }
    }

    /// Returns the watched prefixes of any of the keys. Stops as soon as all are found.
    fn matching_any<'a>(&self, keys: impl Iterator<Item = &'a KvKey>) -> BTreeSet<SmolStr> {
        let mut found = BTreeSet::new();
        for key in keys {
            if found.len() == self.0.len() {
                break;
            }
            self.collect_matching(key.as_str(), &mut found);
        }
        found
    }

    /// Collects the watched prefixes of a key, longest first. Each lookup either finds one or bounds the length of the
    /// next.
    fn collect_matching(&self, key: &str, found: &mut BTreeSet<SmolStr>) {
        let mut candidate = self.greatest_before(Bound::Included(key));
        while let Some(prefix) = candidate {
            let common = key.bytes().zip(prefix.bytes()).take_while(|(a, b)| a == b).count();
            if common < prefix.len() {
                let head = &key[..key.floor_char_boundary(common)];
                candidate = self.greatest_before(Bound::Included(head));
            } else {
                found.insert(prefix.clone());
                candidate = self.greatest_before(Bound::Excluded(prefix));
            }
        }
    }

    fn greatest_before(&self, end: Bound<&str>) -> Option<&SmolStr> {
        self.0.range::<str, _>((Bound::Unbounded, end)).next_back().map(|(prefix, _)| prefix)
    }
}

/// One watcher of a topic.
#[derive(Debug)]
pub(crate) struct TopicSubscription {
    watches: Arc<TopicWatches>,
    topic: Topic,
    receiver: Option<watch::Receiver<()>>,
}

impl TopicSubscription {
    /// Waits for the next notification since the subscription or since the last call.
    pub(crate) async fn notified(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            // The registry keeps the sender alive as long as this subscription, so the channel cannot close.
            let _ = receiver.changed().await;
        }
    }
}

impl Drop for TopicSubscription {
    fn drop(&mut self) {
        if let Topic::Prefix(prefix) = &self.topic {
            self.watches.prefixes.lock().remove(prefix);
        }
        let mut channels = self.watches.shard(&self.topic).lock();
        self.receiver = None;
        if channels.get(&self.topic).is_some_and(|sender| sender.receiver_count() == 0) {
            channels.remove(&self.topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(watches: &TopicWatches) -> usize {
        watches.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    #[tokio::test]
    async fn topic_is_removed_with_last_subscriber() {
        let watches = Arc::new(TopicWatches::default());
        let first = watches.subscribe(&Topic::Nodes);
        let mut second = watches.subscribe(&Topic::Nodes);
        assert_eq!(topics(&watches), 1);
        drop(first);
        watches.notify_topics(&[Topic::Nodes]);
        second.notified().await;
        drop(second);
        assert_eq!(topics(&watches), 0);
    }

    #[tokio::test]
    async fn notification_before_wait_is_not_lost() {
        let watches = Arc::new(TopicWatches::default());
        let mut waiter = watches.subscribe(&Topic::Services);
        watches.notify_all();
        waiter.notified().await;
    }

    #[test]
    fn prefix_matching_agrees_with_starts_with() {
        let mut prefixes = WatchedPrefixes::default();
        let watched = ["", "a", "a/", "a/b", "a/b/c/d", "a/c", "b", "é", "éa", "a/é", "a/b/zz", "a!"];
        watched.iter().for_each(|prefix| prefixes.add(&SmolStr::new(prefix)));
        for key in ["a", "a/b", "a/b/c", "a/b/c/d/e", "a/è", "a/éx", "b", "c", "é", "ê", "a/b/y", "a0"] {
            let key = KvKey::new(key).unwrap();
            let expected: BTreeSet<SmolStr> =
                watched.iter().filter(|prefix| key.as_str().starts_with(**prefix)).map(SmolStr::new).collect();
            assert_eq!(prefixes.matching_any([&key].into_iter()), expected, "{key}");
        }
    }

    #[tokio::test]
    async fn key_change_wakes_prefix_subscribers() {
        let watches = Arc::new(TopicWatches::default());
        let mut waiter = watches.subscribe(&Topic::Prefix("a/".into()));
        let mut other = watches.subscribe(&Topic::Prefix("b/".into()));
        watches.notify_topics(&[Topic::Key(KvKey::new("a/1").unwrap())]);
        waiter.notified().await;
        assert!(futures::poll!(std::pin::pin!(other.notified())).is_pending());
        drop((waiter, other));
        assert!(watches.prefixes.lock().0.is_empty());
    }
}
