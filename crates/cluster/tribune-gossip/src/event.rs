//! The user event log: ordering and deduplication of events. Performs no I/O.
//!
//! An event reaches a member many times, by broadcast from several peers and again by push-pull. It is identified by
//! its Lamport time and id, and the last [`EVENTS_MAX`] are retained, as in Consul.
//!
//! As in Consul, a new member only sees events fired after it joined, so a new or restarted agent does not repeat last
//! week's deployment. It stores older events only to forward them. A member that was partitioned but did not have to
//! rejoin receives the events that it missed.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Number of events retained.
pub(crate) const EVENTS_MAX: usize = 256;

/// Maximum size of an encoded event, as in Consul. Fits in a packet along with the header.
pub(crate) const EVENT_BYTES_MAX: usize = 512;

/// A user event, broadcast to all members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserEvent {
    /// A UUID.
    pub id: String,
    /// The event name.
    pub name: String,
    /// The event payload.
    pub payload: Vec<u8>,
    /// Regular expression that selects nodes by name; empty matches all. This crate forwards it without applying it.
    pub node_filter: String,
    /// Regular expression that selects nodes by service; empty matches all.
    pub service_filter: String,
    /// Regular expression for tags of that service.
    pub tag_filter: String,
    /// Version of the event format.
    pub version: u32,
    /// The Lamport time at which the event was fired. Set by [`GossipPool::fire_event`](crate::GossipPool::fire_event).
    pub lamport_time: u64,
}

impl UserEvent {
    /// Creates an event without filters.
    pub fn new(id: impl Into<String>, name: impl Into<String>, payload: impl Into<Vec<u8>>) -> Self {
        Self {
            id: id.into(),
            name: name.into(),
            payload: payload.into(),
            node_filter: String::new(),
            service_filter: String::new(),
            tag_filter: String::new(),
            version: 1,
            lamport_time: 0,
        }
    }

    /// Returns whether the event is within the size limit, allowing one byte for the broadcast type.
    pub(crate) fn is_small(&self) -> bool {
        postcard::to_slice(self, &mut [0; EVENT_BYTES_MAX - 1]).is_ok()
    }

    /// Returns the key that identifies the event in a push-pull.
    pub(crate) fn key(&self) -> u64 {
        let text = format!("{}\n{}", self.lamport_time, self.id);
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, text.as_bytes());
        let mut key = [0; 8];
        key.copy_from_slice(&digest.as_ref()[..8]);
        u64::from_be_bytes(key)
    }
}

/// An error firing an event.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UserEventError {
    /// The event exceeds the size limit.
    #[error(
        "user event exceeds configured limit of {EVENT_BYTES_MAX} bytes before encoding: it has {bytes} bytes; send a reference instead of the payload itself"
    )]
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
    /// The pool has stopped.
    #[error("the gossip pool has stopped")]
    Stopped,
}

/// The ordered log of known events.
#[derive(Debug)]
pub(crate) struct UserEventLog {
    clock: u64,
    /// Peer clocks above this value are ignored.
    clock_max: u64,
    /// Oldest first, by time and id.
    events: VecDeque<Arc<UserEvent>>,
    /// Events up to this time were evicted and are not accepted again.
    floor: u64,
    /// The pool's clock when this node joined. Events up to this time are hidden locally.
    joined_at: Option<u64>,
}

impl UserEventLog {
    /// Creates a log that resumes from a saved clock. A clock above `clock_max` is reset to 0, so that this node adopts
    /// the clock of the members that it joins.
    pub(crate) fn new(clock: u64, clock_max: u64) -> Self {
        let clock = if clock > clock_max { 0 } else { clock };
        Self { clock, clock_max, events: VecDeque::new(), floor: 0, joined_at: None }
    }

    /// Sets the clock limit. Even one event per millisecond since the Unix epoch would not exceed it (see
    /// `version.rs`), so there is always room for the next event.
    pub(crate) fn set_clock_max(&mut self, clock_max: u64) {
        self.clock_max = clock_max;
    }

    pub(crate) fn lamport_clock(&self) -> u64 {
        self.clock
    }

    /// Returns the Lamport time for the next local event.
    pub(crate) fn next_time(&self) -> u64 {
        self.clock.saturating_add(1)
    }

    /// Advances the Lamport clock to a peer's value if that is ahead.
    pub(crate) fn witness(&mut self, clock: u64) {
        // An unbounded clock would make all other members' events appear stale.
        if clock <= self.clock_max {
            self.clock = self.clock.max(clock);
        }
    }

    /// Records a join, given the pool's clock.
    pub(crate) fn record_join(&mut self, clock: u64) {
        self.witness(clock);
        self.joined_at = self.joined_at.max(Some(clock.min(self.clock)));
    }

    /// Returns whether this node has joined other members since it started.
    pub(crate) fn has_joined(&self) -> bool {
        self.joined_at.is_some()
    }

    /// Inserts an event. Returns whether it is new.
    pub(crate) fn insert_event(&mut self, event: UserEvent) -> bool {
        // The next time is always accepted, so that this node can fire events at any clock value.
        let too_late = event.lamport_time > self.clock_max.max(self.next_time());
        if too_late || event.lamport_time <= self.floor || !event.is_small() {
            return false;
        }

        let sort_key =
            |known: &Arc<UserEvent>| (known.lamport_time, known.id.as_str()) < (event.lamport_time, &event.id);
        let at = self.events.partition_point(sort_key);
        let known = self.events.get(at).is_some_and(|it| it.lamport_time == event.lamport_time && it.id == event.id);
        if known {
            return false;
        }

        self.clock = self.clock.max(event.lamport_time);
        self.events.insert(at, Arc::new(event));
        if self.events.len() > EVENTS_MAX
            && let Some(oldest) = self.events.pop_front()
        {
            self.floor = self.floor.max(oldest.lamport_time);
            return at > 0;
        }
        true
    }

    /// Returns the events visible on this node.
    pub(crate) fn visible_events(&self) -> Arc<[Arc<UserEvent>]> {
        let from = self.events.partition_point(|event| Some(event.lamport_time) <= self.joined_at);
        self.events.range(from..).cloned().collect()
    }

    pub(crate) fn event_keys(&self) -> Vec<u64> {
        self.events.iter().map(|event| event.key()).collect()
    }

    /// Returns the events whose keys are not in `known`.
    pub(crate) fn missing_events(&self, known: &[u64]) -> Vec<UserEvent> {
        let known: std::collections::BTreeSet<u64> = known.iter().copied().collect();
        let missing = self.events.iter().filter(|event| !known.contains(&event.key()));
        missing.map(|event| UserEvent::clone(event)).collect()
    }

    /// The events with these keys.
    pub(crate) fn events_by_key(&self, keys: &[u64]) -> Vec<UserEvent> {
        let keys: std::collections::BTreeSet<u64> = keys.iter().copied().collect();
        let chosen = self.events.iter().filter(|event| keys.contains(&event.key()));
        chosen.map(|event| UserEvent::clone(event)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{GossipBroadcast, encode_message};

    const CLOCK_MAX: u64 = 1 << 42;

    fn new_log(clock: u64) -> UserEventLog {
        UserEventLog::new(clock, CLOCK_MAX)
    }

    fn event(time: u64, id: &str) -> UserEvent {
        UserEvent { lamport_time: time, ..UserEvent::new(id, "deploy", b"x".to_vec()) }
    }

    #[test]
    fn events_are_deduplicated_and_ordered() {
        let mut log = new_log(0);
        assert!(log.insert_event(event(3, "c")));
        assert!(log.insert_event(event(1, "a")));
        assert!(log.insert_event(event(3, "b")), "two nodes may fire at one time");
        assert!(!log.insert_event(event(3, "c")) && !log.insert_event(event(1, "a")));
        let order: Vec<String> = log.visible_events().iter().map(|event| event.id.clone()).collect();
        assert_eq!(order, ["a", "b", "c"]);
        assert_eq!(log.next_time(), 4);
    }

    #[test]
    fn log_is_bounded_and_rejects_evicted_events() {
        let mut log = new_log(0);
        for time in 1..=300 {
            assert!(log.insert_event(event(time, "x")));
        }
        assert_eq!(log.visible_events().len(), EVENTS_MAX);
        assert!(!log.insert_event(event(44, "x")), "dropped and replayed");
        assert!(!log.insert_event(event(10, "other")));
        assert_eq!(log.visible_events()[0].lamport_time, 45);
    }

    #[test]
    fn clock_resumes_after_restart_and_ignores_overflow() {
        let mut log = new_log(41);
        assert_eq!(log.next_time(), 42);
        log.witness(u64::MAX);
        assert!(!log.insert_event(event(u64::MAX, "evil")));
        assert_eq!(log.next_time(), 42);
        log.witness(50);
        assert_eq!(log.next_time(), 51);
    }

    #[test]
    fn clock_advances_at_limit_and_resets_far_beyond_it() {
        let mut log = new_log(7);
        assert!(!log.insert_event(event((1 << 63) - 2, "evil")) && log.insert_event(event(CLOCK_MAX, "evil")));
        let next = log.next_time();
        assert!(log.insert_event(event(next, "ours")) && log.insert_event(event(next + 1, "theirs")));
        assert_eq!(log.visible_events().last().unwrap().id, "theirs");
        assert_eq!(new_log((1 << 63) - 2).next_time(), 1);
    }

    #[test]
    fn oversized_event_is_rejected() {
        let sized = |bytes| UserEvent { payload: vec![0; bytes], ..event(1, "x") };
        let fits = |event: &UserEvent| encode_message(&GossipBroadcast::Event(event.clone())).len() <= EVENT_BYTES_MAX;
        let largest = (0..EVENT_BYTES_MAX).rev().map(sized).find(fits).unwrap();
        let larger = sized(largest.payload.len() + 1);
        assert!(
            !new_log(0).insert_event(larger)
                && !new_log(0).insert_event(sized(2 << 20))
                && new_log(0).insert_event(largest)
        );
    }

    #[test]
    fn events_before_join_are_relayed_but_hidden() {
        let mut log = new_log(1);
        assert!(
            log.insert_event(event(1, "own")) && log.visible_events().len() == 1,
            "own events are visible before a join"
        );
        log.record_join(u64::MAX);
        log.record_join(2);
        log.witness(7);
        for time in 1..=3 {
            assert!(log.insert_event(event(time, "x")));
        }
        assert_eq!(log.visible_events().iter().map(|event| event.lamport_time).collect::<Vec<_>>(), [3]);
        assert_eq!((log.event_keys().len(), log.missing_events(&[]).len(), log.next_time()), (4, 4, 8));
    }

    #[test]
    fn missing_events_are_found_by_key() {
        let mut one = new_log(0);
        let mut two = new_log(0);
        one.insert_event(event(1, "a"));
        one.insert_event(event(2, "b"));
        two.insert_event(event(2, "b"));
        let missing = one.missing_events(&two.event_keys());
        assert_eq!(missing.iter().map(|event| event.id.as_str()).collect::<Vec<_>>(), ["a"]);
        assert_eq!(one.events_by_key(&[event(2, "b").key()]), [event(2, "b")]);
    }
}
