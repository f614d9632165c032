//! The removal of all keys under a prefix, in one command that holds up all others.
//!
//! A tree with more keys than there can be tombstones would raise their floor to the index of the command, and leave
//! none that is newer. Such a tree is therefore removed as a whole: the floor is raised at once, and its keys get
//! neither tombstones nor edits of the prefix index. The records, the indexes and the change events are the same as if
//! the keys were removed one by one.

use super::KvTable;
use crate::ids::Index;
use crate::kv::KvKey;
use crate::state::catalog::StateChange;
use crate::state::measured_map::MeasuredMap;
use crate::state::topic::{TOMBSTONES_MAX, Topic};

impl StateChange<'_> {
    pub(super) fn remove_tree(&mut self, prefix: &str) {
        if self.state.keys.entries_under(prefix).nth(TOMBSTONES_MAX).is_some() {
            self.remove_whole_tree(prefix);
            return;
        }
        let keys: Vec<KvKey> = self.state.keys.entries_under(prefix).map(|entry| entry.value.key.clone()).collect();
        keys.iter().for_each(|key| self.remove_key(key));
    }

    fn remove_whole_tree(&mut self, prefix: &str) {
        let mut keys = Vec::new();
        for entry in self.state.keys.entries_under(prefix).map(|entry| &entry.value) {
            self.recorder.record_key(Some(entry), None);
            self.state.sessions.set_key_holder(&entry.key, entry.session.as_ref(), None);
            keys.push(entry.key.clone());
        }
        self.state.note_shared_deletions(&keys, self.index);
        self.state.keys.remove_entries(prefix, &keys);
        self.state.keys.merge_tree_into_floor(prefix, self.index);
        self.removed_trees.push(keys);
    }

    /// Returns whether an earlier operation of this command has removed the key with a whole tree.
    pub(super) fn is_in_removed_tree(&self, key: &KvKey) -> bool {
        self.removed_trees.iter().any(|keys| keys.binary_search(key).is_ok())
    }

    /// Returns the topics of the keys that this command has only removed with a whole tree. Their index is the floor.
    pub(in crate::state) fn take_topics_of_removed_trees(&mut self) -> Vec<Topic> {
        let topics = std::mem::take(&mut self.removed_trees).into_iter().flatten().map(Topic::Key);
        topics.filter(|topic| !self.touched.contains(topic)).collect()
    }
}

impl KvTable {
    /// Removes the entries of `keys`, which are all keys under `prefix`. The map cannot drop a range, so this either
    /// removes each of them or builds a new map from the others, whichever are fewer.
    fn remove_entries(&mut self, prefix: &str, keys: &[KvKey]) {
        if keys.len() < self.entries.len() / 2 {
            for key in keys {
                self.entries.remove(key);
            }
            return;
        }

        let is_kept = |key: &KvKey| !key.as_str().starts_with(prefix);
        let before = self.entries.iter().take_while(|(key, _)| is_kept(key));
        let after = self.entries.iter().rev().take_while(|(key, _)| is_kept(key));
        let mut kept = MeasuredMap::default();
        for (key, entry) in before.chain(after) {
            kept.insert(key.clone(), entry.clone());
        }
        self.entries = kept;
    }

    /// Lets the floor stand for the removed keys under `prefix`, and hence for all older tombstones.
    fn merge_tree_into_floor(&mut self, prefix: &str, index: Index) {
        self.prefix_indexes.remove_under(prefix);
        for key in self.tombstones.merge_all(index).keys() {
            self.prefix_indexes.remove(key.as_str());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::kv::{KvChange, KvEntry, KvPut, KvPutMode};
    use crate::session::SessionId;
    use crate::state::State;
    use crate::state::change_recorder::ChangeRecorder;

    const COUNT: usize = TOMBSTONES_MAX + 10;
    const NOW: Index = Index(9);

    fn key(name: &str) -> KvKey {
        KvKey::new(name).unwrap()
    }

    fn put(name: &str) -> KvChange {
        KvChange::Put(KvPut { key: key(name), value: b"new"[..].into(), flags: 0, mode: KvPutMode::Always })
    }

    fn delete(name: &str) -> KvChange {
        KvChange::Delete { key: key(name), only_at: None }
    }

    fn delete_tree(prefix: &str) -> KvChange {
        KvChange::DeleteTree(prefix.into())
    }

    /// A large tree with a locked key and a tombstone, between other keys and tombstones.
    fn state_with(others: usize) -> State {
        let mut state = State::default();
        let mut change = StateChange::new(&mut state, Index(1), ChangeRecorder::default());
        let names = (0..COUNT).map(|at| format!("tree/{at}")).chain((0..others).map(|at| format!("z/{at}")));
        for name in names.chain(["a", "gone", "tree", "tree0"].map(String::from)) {
            let session = (name == "tree/7").then(|| SessionId::new("00000000-0000-0000-0000-000000000001").unwrap());
            change.store_key(KvEntry { key: key(&name), value: b"old"[..].into(), flags: 3, lock_index: 0, session });
        }
        change.finish();
        state.apply(Index(2), &Command::Kv(Box::new(delete("gone"))));
        state.apply(Index(3), &Command::Kv(Box::new(delete("tree/3"))));
        state
    }

    /// Applies the operations as one command, and compares the result with removing each key by itself.
    fn check(before: &State, operations: &[KvChange]) {
        let mut fast = before.clone();
        let mut slow = before.clone();
        let mut whole = StateChange::new(&mut fast, NOW, ChangeRecorder::recording());
        let mut single = StateChange::new(&mut slow, NOW, ChangeRecorder::recording());
        for operation in operations {
            whole.change_keys(operation).unwrap();
            if let KvChange::DeleteTree(prefix) = operation {
                let keys: Vec<_> = single.state.keys.entries_under(prefix).map(|it| it.value.key.clone()).collect();
                keys.iter().for_each(|key| single.remove_key(key));
            } else {
                single.change_keys(operation).unwrap();
            }
        }
        assert!(whole.touched.len() <= operations.len(), "the keys of the tree were removed one by one");

        let (mut topics, changes) = whole.finish();
        topics.sort();
        assert!((topics.clone(), changes) == single.finish(), "{operations:?}");
        assert!(fast.records_without_tombstones().eq(slow.records_without_tombstones()), "{operations:?}");
        assert_eq!((fast.size(), &fast.sessions), (slow.size(), &slow.sessions));
        topics.extend(["a", "gone", "never", "tree/3"].map(|name| Topic::Key(key(name))));
        topics.extend(["", "a", "g", "tree", "tree/", "tree/1", "z"].map(|name| Topic::Prefix(name.into())));
        for topic in &topics {
            assert_eq!(fast.index_of(topic), slow.index_of(topic), "{topic:?}");
        }

        let restarted = State::from_records(fast.records()).unwrap();
        assert!(restarted.keys == fast.keys, "the prefix index is out of step after {operations:?}");
    }

    #[test]
    fn removing_a_whole_tree_equals_removing_each_key() {
        for others in [0, 2 * COUNT] {
            check(&state_with(others), &[delete_tree("tree/")]);
        }
        let state = state_with(5);
        check(&state, &[delete_tree("")]);
        check(&state, &[delete_tree("tre")]);
    }

    #[test]
    fn a_transaction_can_write_around_the_removal_of_a_whole_tree() {
        let state = state_with(5);
        let tree = || delete_tree("tree/");
        check(&state, &[put("tree/new"), put("tree/1"), put("gone"), delete("a"), tree()]);
        check(&state, &[tree(), put("tree/1"), put("tree/3"), put("tree/new")]);
        check(&state, &[tree(), put("tree/1"), delete("tree/1"), put("tree/2"), put("tree/new"), tree()]);
    }

    #[test]
    fn the_removal_of_a_tree_with_keys_needs_no_preview() {
        let mut state = State::default();
        state.apply(Index(1), &Command::Kv(Box::new(put("a/b"))));
        let is_certain = |prefix| state.is_certain_change(&Command::Kv(Box::new(delete_tree(prefix))));
        assert_eq!(["a/", "b/"].map(is_certain), [true, false]);
    }
}
