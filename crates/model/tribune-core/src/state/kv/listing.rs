//! Lists of the keys under a prefix, whose cost follows from what they return and from the caller's rules, and not
//! from the number of keys.
//!
//! The keys of a folder are adjacent, and so are those for which one rule decides. A scan looks at the first key of
//! such a run, and seeks past the rest.

use crate::authority::Authority;
use crate::ids::Index;
use crate::kv::{KvEntry, KvKey, key_folder};
use crate::model::Versioned;
use crate::state::View;

/// A key that has changed since some index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangedKey<'a> {
    /// The key has this entry now.
    Written(&'a Versioned<KvEntry>),
    /// The key no longer exists. It may not have existed at that index either.
    Deleted(KvKey),
}

impl<'a> View<'a> {
    /// The entries of all keys that start with `prefix`, in the order of the keys.
    pub fn keys_under(self, prefix: &'a str) -> impl Iterator<Item = &'a Versioned<KvEntry>> {
        self.keys_by_folder(prefix, "")
    }

    /// Like [`Self::keys_under`], but may leave out any but the first visible key of each [folder](key_folder). A
    /// hidden key counts as an omission wherever it is.
    pub fn keys_by_folder(self, prefix: &'a str, separator: &'a str) -> impl Iterator<Item = &'a Versioned<KvEntry>> {
        let entries = &self.state().keys.entries;
        let mut rest = entries.range(KvKey::range_start(prefix)..);
        // The prefix of the keys for which the last one stands.
        let mut run: Option<&str> = None;
        let scan = std::iter::from_fn(move || {
            loop {
                let (key, entry) = rest.next().filter(|(key, _)| key.as_str().starts_with(prefix))?;
                if let Some(run) = run.take()
                    && key.as_str().starts_with(run)
                {
                    rest = entries.range(first_key_after(run)?..);
                } else if self.shows(self.authority().may_read_key(key)) {
                    let folder = key_folder(key.as_str(), prefix, separator);
                    run = folder.and_then(|folder| self.run_with_same_access(key, folder.len()));
                    return Some(&**entry);
                } else {
                    run = self.run_with_same_access(key, 0);
                }
            }
        });
        scan.fuse()
    }

    /// Returns the keys under `prefix` that were written or deleted after `since`, in ascending order. Returns `None`
    /// if the deletions since then are no longer known, as after a restore.
    pub fn keys_changed_after(
        self,
        prefix: &'a str,
        since: Index,
    ) -> Option<impl Iterator<Item = ChangedKey<'a>> + use<'a>> {
        let table = &self.state().keys;
        if since < table.tombstones.floor {
            return None;
        }
        let keys = table.prefix_indexes.changed_after(prefix, "", since).filter_map(|name| KvKey::new(name).ok());
        let visible = keys.filter(move |key| self.shows(self.authority().may_read_key(key)));
        Some(visible.map(move |key| match table.entries.get(&key) {
            Some(entry) => ChangedKey::Written(entry),
            None => ChangedKey::Deleted(key),
        }))
    }

    /// Returns a prefix of `key` of at least `length` bytes, under which the caller may read all keys or none.
    fn run_with_same_access(self, key: &'a KvKey, length: usize) -> Option<&'a str> {
        let uniform = match self.authority() {
            Authority::Token(token) => token.rights.uniform_key_prefix(key.as_str())?,
            Authority::Unrestricted | Authority::Anonymous | Authority::Bearer(_) => "",
        };
        Some(&key.as_str()[..length.max(uniform.len())])
    }
}

/// Returns the lower bound of the keys that follow all keys with this prefix, or `None` if no key can. UTF-8 sorts in
/// the order of its characters.
fn first_key_after(prefix: &str) -> Option<KvKey> {
    let mut text = prefix.trim_end_matches(char::MAX).to_owned();
    let last = text.pop()?;
    text.push((last..=char::MAX).nth(1)?);
    Some(KvKey::range_start(&text))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::acl::{Access, AccessLevel, DefaultPolicy, Permission, Resource, Rights, Rule, TokenSecret};
    use crate::authority::{AccessObserver, TokenAuthority};
    use crate::command::Command;
    use crate::kv::{KvChange, KvPut, KvPutMode};
    use crate::state::State;
    use crate::state::topic::TOMBSTONES_MAX;

    /// Includes the characters that have no direct successor.
    const NAME: &str = "[ab/é\u{d7ff}\u{10ffff}]{1,4}";
    const PREFIX: &str = "[ab/é\u{10ffff}]{0,2}";

    /// Counts the keys whose permissions are checked.
    #[derive(Debug, Default)]
    struct CheckedKeys(AtomicUsize);

    impl AccessObserver for CheckedKeys {
        fn note_allowed(&self, _: Resource, _: &str, _: Access) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn note_refused(&self, _: &Permission) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn apply(state: &mut State, change: KvChange) {
        state.apply(Index(state.index().0 + 1), &Command::Kv(Box::new(change)));
    }

    fn put(state: &mut State, name: &str) {
        let flags = state.index().0;
        let key = KvKey::new(name).unwrap();
        apply(state, KvChange::Put(KvPut { key, value: Default::default(), flags, mode: KvPutMode::Always }));
    }

    fn token(default: DefaultPolicy, rules: &[Rule]) -> TokenAuthority {
        TokenAuthority::configured(TokenSecret::ANONYMOUS, Arc::new(Rights::new(default, rules)))
    }

    fn authority() -> impl Strategy<Value = Authority> {
        let level = prop_oneof![Just(AccessLevel::Read), Just(AccessLevel::Deny)];
        let rule = ("[ab/é]{0,3}", level, any::<bool>())
            .prop_map(|(name, level, is_prefix)| Rule { is_prefix, ..Rule::exact(Resource::Key, name, level) });
        let default = prop_oneof![Just(DefaultPolicy::Allow), Just(DefaultPolicy::Deny)];
        let tokens = (default, vec(rule, 0..6)).prop_map(|(it, rules)| Authority::Token(Arc::new(token(it, &rules))));
        prop_oneof![1 => Just(Authority::Anonymous), 5 => tokens]
    }

    fn folders<'a>(keys: impl Iterator<Item = &'a KvKey>, prefix: &str, separator: &str) -> Vec<&'a str> {
        let cut = |key: &'a KvKey| key_folder(key.as_str(), prefix, separator).unwrap_or(key.as_str());
        let mut names: Vec<_> = keys.map(cut).collect();
        names.dedup();
        names
    }

    fn copy_of(view: View<'_>, prefix: &str) -> BTreeMap<KvKey, Versioned<KvEntry>> {
        view.keys_under(prefix).map(|entry| (entry.value.key.clone(), entry.clone())).collect()
    }

    proptest! {
        #[test]
        fn a_listing_that_seeks_equals_a_full_scan(
            names in vec(NAME, 0..80),
            prefix in PREFIX,
            separator in PREFIX,
            caller in authority(),
        ) {
            let mut state = State::default();
            names.iter().for_each(|name| put(&mut state, name));
            let all = || state.keys.entries_under(&prefix).map(|entry| &entry.value.key);
            let expected = folders(all().filter(|key| caller.may_read_key(key)), &prefix, &separator);

            let omission = AtomicBool::new(false);
            let listed = state.view(&caller).tracking_omissions(&omission).keys_by_folder(&prefix, &separator);
            prop_assert_eq!(folders(listed.map(|entry| &entry.value.key), &prefix, &separator), expected);
            prop_assert_eq!(omission.into_inner(), all().any(|key| !caller.may_read_key(key)));
        }

        #[test]
        fn changed_keys_bring_a_copy_up_to_date(
            steps in vec(("[ab/]{1,3}", 0..6u8), 0..60),
            copied_at in 0..60usize,
            prefix in "[ab/]{0,2}",
            caller in authority(),
        ) {
            let mut state = State::default();
            let mut old = state.clone();
            for (at, (name, action)) in steps.iter().enumerate() {
                match action {
                    0 => apply(&mut state, KvChange::DeleteTree(name.into())),
                    1 => apply(&mut state, KvChange::Delete { key: KvKey::new(name).unwrap(), only_at: None }),
                    _ => put(&mut state, name),
                }
                if at == copied_at {
                    old = state.clone();
                }
            }

            let mut copy = copy_of(old.view(&caller), &prefix);
            for changed in state.view(&caller).keys_changed_after(&prefix, old.keys.index_of_prefix(&prefix)).unwrap() {
                match changed {
                    ChangedKey::Written(entry) => {
                        prop_assert_ne!(copy.insert(entry.value.key.clone(), entry.clone()), Some(entry.clone()));
                    }
                    ChangedKey::Deleted(key) => {
                        prop_assert!(caller.may_read_key(&key));
                        copy.remove(&key);
                    }
                }
            }
            prop_assert_eq!(copy, copy_of(state.view(&caller), &prefix));
        }
    }

    #[test]
    fn a_listing_visits_one_key_per_folder_and_per_hidden_run() {
        let mut state = State::default();
        for at in 0..1000 {
            put(&mut state, &format!("app/{}/{at}", at % 10));
            put(&mut state, &format!("secret/{at}"));
        }
        let checked = Arc::new(CheckedKeys::default());
        let token = token(DefaultPolicy::Allow, &[Rule::prefix(Resource::Key, "secret/", AccessLevel::Deny)]);
        let caller = Authority::Token(Arc::new(TokenAuthority { observer: Some(checked.clone()), ..token }));
        let view = state.view(&caller);

        assert_eq!(view.keys_by_folder("app/", "/").count(), 10);
        assert_eq!(checked.0.swap(0, Ordering::Relaxed), 10);
        assert_eq!(view.keys_under("s").count(), 0);
        assert!(checked.0.load(Ordering::Relaxed) <= 10);
        assert_eq!(state.view(&Authority::Anonymous).keys_by_folder("", "/").count(), 2);
    }

    #[test]
    fn changes_are_unknown_once_their_tombstones_are_merged() {
        let mut state = State::default();
        (0..=TOMBSTONES_MAX).for_each(|at| put(&mut state, &format!("many/{at}")));
        let before = state.index();
        apply(&mut state, KvChange::DeleteTree("many/".into()));
        let view = state.view(&Authority::Anonymous);
        assert!(view.keys_changed_after("many/", before).is_none());
        assert_eq!(view.keys_changed_after("many/", state.index()).map(Iterator::count), Some(0));
    }
}
