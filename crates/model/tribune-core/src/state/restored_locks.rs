//! Lock delays after a restore, which frees locks whose holders still run.
//!
//! The delays are added to the records before they are restored, so every server stores the same ones.
//!
//! | Holders | Delayed |
//! |---|---|
//! | Of a key in the running state | That key |
//! | Of a semaphore in the running state | Every key under its prefix, because each contender locks a new one |
//! | Unknown, because the servers that knew them are lost | Every key |
//!
//! The delay of a prefix is stored as that of a reserved key. Only [`State::preview`] enforces it, before a command
//! enters the log, so that applying a command gives the same result in versions that do not know the reserved key.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{SnapshotRecord, State};
use crate::command::Command;
use crate::ids::Index;
use crate::kv::{KvChange, KvKey, KvPutMode};
use crate::lease::{Lease, LeaseSpan};
use crate::session::{LOCK_DELAY_MAX, Session, SessionId};
use crate::txn::TxnOp;

/// Follows a prefix in the reserved key. It is stored, and so cannot change.
const PREFIX_MARK: &str = "\0restored";

impl State {
    /// Adds lock delays to the `records` that are about to replace this state. A rebuild replaces the empty state.
    pub fn delay_freed_locks(&self, records: &mut Vec<SnapshotRecord>) {
        let mut delays = self.delays_of_freed_keys(records);
        if !self.has_seen_holders_of(records) {
            let mut length = Session::LOCK_DELAY_DEFAULT;
            for record in records.iter() {
                if let SnapshotRecord::Session(session) = record {
                    length = length.max(session.value.lock_delay);
                }
            }
            delays.extend(prefix_key("").map(|key| (key, length)));
        }

        let mut longest: BTreeMap<KvKey, Duration> = BTreeMap::new();
        for (key, length) in delays {
            let known = longest.entry(key).or_default();
            *known = length.min(LOCK_DELAY_MAX).max(*known);
        }
        longest.retain(|_, length| !length.is_zero());
        for (key, length) in longest {
            records.push(SnapshotRecord::LockDelay(key, LeaseSpan { since: self.index, length }));
        }
    }

    /// Returns the delays that are running, and those for the locks that `records` take from their holders.
    fn delays_of_freed_keys(&self, records: &[SnapshotRecord]) -> Vec<(KvKey, Duration)> {
        let mut delays = Vec::new();
        for (lease, span) in self.leases() {
            if let Lease::LockDelay(key) = lease {
                delays.push((key.clone(), span.length));
            }
        }

        let mut restored_holders: BTreeMap<&KvKey, &SessionId> = BTreeMap::new();
        for record in records {
            if let SnapshotRecord::Kv(entry) = record
                && let Some(holder) = &entry.value.session
            {
                restored_holders.insert(&entry.value.key, holder);
            }
        }
        for (holder, key) in &self.sessions.held_keys {
            let Some(session) = self.sessions.by_id.get(holder) else { continue };
            if restored_holders.get(key) == Some(&holder) {
                continue;
            }
            delays.push((key.clone(), session.value.lock_delay));
            // The key of a semaphore's contender is named after its session.
            let semaphore = key.as_str().strip_suffix(holder.as_str()).filter(|prefix| prefix.ends_with('/'));
            delays.extend(semaphore.and_then(prefix_key).map(|key| (key, session.value.lock_delay)));
        }
        delays
    }

    /// Returns the prefix whose keys are delayed, if `key` is a reserved one.
    pub fn delayed_prefix(key: &KvKey) -> Option<&str> {
        key.as_str().strip_suffix(PREFIX_MARK)
    }

    /// Returns whether this state continues the one that `records` were saved from.
    fn has_seen_holders_of(&self, records: &[SnapshotRecord]) -> bool {
        // Only federated datacenters record their identity, so a cluster without any session so far may be a new one.
        if self.sessions.index == Index(0) {
            return false;
        }
        for record in records {
            let is_from_another_cluster = match record {
                SnapshotRecord::Identity(saved) => self.federation.identity.as_ref() != Some(&**saved),
                SnapshotRecord::Header { index, .. } => *index > self.index,
                _ => false,
            };
            if is_from_another_cluster {
                return false;
            }
        }
        true
    }

    /// Extends the delays of prefixes to the keys that `command` would newly lock. For a copy that is then discarded.
    pub(super) fn extend_prefix_delays(&mut self, command: &Command) {
        if let Command::Kv(change) = command {
            self.extend_prefix_delay(change);
        } else if let Command::Transaction(transaction) = command {
            for operation in &transaction.0 {
                if let TxnOp::Kv(change) = operation {
                    self.extend_prefix_delay(change);
                }
            }
        }
    }

    fn extend_prefix_delay(&mut self, change: &KvChange) {
        let KvChange::Put(put) = change else { return };
        let KvPutMode::Acquire(session) = &put.mode else { return };
        // Some holders confirm their lock by acquiring it again.
        if self.sessions.held_keys.contains(&(session.clone(), put.key.clone())) {
            return;
        }
        let parent = put.key.as_str().trim_end_matches(|character| character != '/');
        for reserved in ["", parent].into_iter().filter_map(prefix_key) {
            if let Some(span) = self.sessions.leases.get(&Lease::LockDelay(reserved)).copied() {
                self.sessions.leases.insert(Lease::LockDelay(put.key.clone()), span);
            }
        }
    }
}

/// Returns the reserved key of a prefix, or `None` if that is too long for any contender's key to have it.
fn prefix_key(prefix: &str) -> Option<KvKey> {
    KvKey::new(format!("{prefix}{PREFIX_MARK}")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::federation::{ClusterId, DatacenterIdentity};
    use crate::lease::LeaseTimers;
    use crate::state::RestoreMark;
    use crate::{DatacenterName, KvPut, Node, NodeName, Registration, SessionChange, Transaction};

    const DELAY: Duration = Duration::from_secs(20);

    fn id(number: u8) -> SessionId {
        SessionId::new(&format!("00000000-0000-0000-0000-{number:012}")).unwrap()
    }

    fn apply(state: &mut State, command: &Command) {
        assert!(state.apply(Index(state.index().0 + 1), command).outcome.is_change());
    }

    fn put(key: &str, mode: KvPutMode) -> KvChange {
        KvChange::Put(KvPut { key: KvKey::new(key).unwrap(), value: "new".as_bytes().to_vec().into(), flags: 1, mode })
    }

    fn lock(state: &mut State, key: &str, session: u8) {
        apply(state, &Command::Kv(Box::new(put(key, KvPutMode::Acquire(id(session))))));
    }

    /// Asks as a server does before it proposes, and requires the same answer for a transaction.
    fn may_lock(state: &State, key: &str, session: u8) -> bool {
        let change = put(key, KvPutMode::Acquire(id(session)));
        let transaction = Command::Transaction(Box::new(Transaction(vec![TxnOp::Kv(change.clone())])));
        let is_granted = state.preview(&Command::Kv(Box::new(change))).is_change();
        assert_eq!(state.preview(&transaction).is_change(), is_granted);
        is_granted
    }

    /// Returns a state with the sessions 1 to 3, of which the first holds `kept`.
    fn saved_state() -> State {
        let mut state = State::default();
        let node = NodeName::new("n").unwrap();
        apply(&mut state, &Registration::new(Node::new(node.clone(), "10.0.0.1")).into());
        for number in 1..=3 {
            let session = Session { lock_delay: DELAY, ..Session::new(id(number), node.clone()) };
            apply(&mut state, &Command::Session(Box::new(SessionChange::Create(session))));
        }
        lock(&mut state, "kept", 1);
        state
    }

    fn restore(saved: &State, running: &State) -> State {
        let mut records: Vec<_> = saved.records().collect();
        running.delay_freed_locks(&mut records);
        let at = Index(100);
        let mut state = State::from_records(records.into_iter().map(|record| record.rebased_to(at))).unwrap();
        state.take_over_from(running, RestoreMark { at, ..RestoreMark::default() });
        state
    }

    /// Ends the delays as the leader does, and checks that none ends early.
    fn wait_for_delays(state: &mut State) {
        let mut timers = LeaseTimers::default();
        timers.follow_state(state, Duration::ZERO);
        assert_eq!(timers.next_deadline(), Some(DELAY));
        let delays = timers.take_expired(DELAY, usize::MAX).lock_delays;
        apply(state, &Command::Session(Box::new(SessionChange::EndDelays(delays))));
    }

    #[test]
    fn a_restore_delays_the_locks_and_semaphores_that_it_frees() {
        let saved = saved_state();
        let mut running = saved.clone();
        lock(&mut running, "freed", 1);
        lock(&mut running, &format!("semaphore/{}", id(1)), 1);
        lock(&mut running, "already-delayed", 2);
        apply(&mut running, &Command::Session(Box::new(SessionChange::Destroy(id(2)))));

        let mut state = restore(&saved, &running);
        let keys = ["freed", "already-delayed", &format!("semaphore/{}", id(3)), "unrelated"];
        assert_eq!(keys.map(|key| may_lock(&state, key, 3)), [false, false, false, true]);
        assert!(!state.sessions.is_delayed(&KvKey::new("kept").unwrap()));
        wait_for_delays(&mut state);
        assert_eq!(keys.map(|key| may_lock(&state, key, 3)), [true; 4]);
    }

    #[test]
    fn a_new_cluster_is_recognized_although_it_has_sessions_and_a_longer_log() {
        let of_cluster = |cluster: &str| {
            let mut state = saved_state();
            let datacenter = DatacenterName::new("dc1").unwrap();
            state.federation.identity = Some(DatacenterIdentity { datacenter, cluster: ClusterId(cluster.into()) });
            state
        };
        let saved = of_cluster("lost");
        assert!(may_lock(&restore(&saved, &of_cluster("lost")), "any/key", 3));
        assert!(!may_lock(&restore(&saved, &of_cluster("new")), "any/key", 3));
    }

    #[test]
    fn a_snapshot_from_before_the_first_session_delays_every_lock_in_a_new_cluster() {
        let mut records: Vec<_> = State::default().records().collect();
        State { index: Index(50), ..State::default() }.delay_freed_locks(&mut records);
        let Some(SnapshotRecord::LockDelay(key, span)) = records.last() else { panic!("no delay in {records:?}") };
        assert_eq!((State::delayed_prefix(key), span.length), (Some(""), Session::LOCK_DELAY_DEFAULT));
    }

    #[test]
    fn a_restore_into_a_new_cluster_delays_every_lock() {
        let saved = saved_state();
        let with_longer_log = State { index: Index(50), ..State::default() };
        for running in [State::default(), with_longer_log] {
            let mut state = restore(&saved, &running);
            assert!(!may_lock(&state, "any/key", 3));
            assert!(state.preview(&Command::Kv(Box::new(put("any/key", KvPutMode::Always)))).is_change());
            let again = Command::Kv(Box::new(put("kept", KvPutMode::Acquire(id(1)))));
            assert_eq!(state.preview(&again), crate::CommandOutcome::Unchanged);
            wait_for_delays(&mut state);
            assert!(may_lock(&state, "any/key", 3));
        }
    }
}
