//! Decides what a restore does with each key, and formats that for the user.

use std::collections::BTreeMap;

use anyhow::ensure;
use tribune_client::kv::KvPair;

use super::earlier::{EarlierKey, EarlierKeys, EarlierValue, UnlistedKeys};
use crate::cli::output::format_table;

/// Number of keys listed for each verdict, so that every verdict fits on a few screens.
const LISTED_KEYS_MAX: usize = 20;

/// The changes that the user allows besides creating missing keys.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RestoreConsent {
    pub(super) overwrites: bool,
    pub(super) prunes: bool,
}

/// What a restore does with the keys under a prefix.
#[derive(Debug)]
pub(super) struct KeyRestorePlan {
    heading: String,
    /// The keys that differ from what they were, by verdict and then by name.
    steps: BTreeMap<KeyVerdict, Vec<KeyRestoreStep>>,
    unchanged: usize,
}

/// One key, and the write that would restore it.
#[derive(Debug)]
pub(super) struct KeyRestoreStep {
    pub(super) key: String,
    /// `None` deletes the key.
    pub(super) earlier: Option<EarlierValue>,
    /// The present modify index, or 0 if the key does not exist. A write applies only while the key still has it.
    pub(super) index: u64,
}

/// What happens to a key that differs from what it was, in the order in which they are listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KeyVerdict {
    Create,
    CreateAssumingFlags,
    Overwrite,
    OverwriteAssumingFlags,
    Delete,
    KeepChanged,
    KeepCreated,
    SkipLocked,
    SkipFormerLock,
    SkipTooLong,
    SkipPurged,
}

impl KeyRestorePlan {
    /// Compares the earlier keys with the present ones. Fails if there were none, as for a mistyped prefix or the wrong
    /// file, with which `-prune` would delete everything.
    pub(super) fn new(
        prefix: &str,
        earlier: EarlierKeys,
        present: Vec<KvPair>,
        consent: RestoreConsent,
    ) -> anyhow::Result<Self> {
        let EarlierKeys { moment, mut keys, unlisted } = earlier;
        let heading = format!("Restoring the keys under {prefix:?} as they were {moment}.");
        let mut plan = Self { heading, steps: BTreeMap::new(), unchanged: 0 };
        let present: BTreeMap<&str, &KvPair> = present.iter().map(|pair| (pair.key.as_str(), pair)).collect();
        for &key in present.keys() {
            if keys.contains_key(key) {
                continue;
            }
            match unlisted {
                UnlistedKeys::AreUnchanged => plan.unchanged += 1,
                UnlistedKeys::WereAbsent => {
                    keys.insert(key.to_owned(), EarlierKey::Absent);
                }
            }
        }
        ensure!(
            plan.unchanged > 0 || keys.values().any(|earlier| *earlier != EarlierKey::Absent),
            "Error! There were no keys under {prefix:?} {moment}. Check the prefix, which is case-sensitive, or name \
             another time or file."
        );

        for (key, earlier) in keys {
            let pair = present.get(key.as_str()).copied();
            let Some(verdict) = KeyVerdict::of(&earlier, pair, consent) else {
                plan.unchanged += usize::from(pair.is_some());
                continue;
            };
            let earlier = match earlier {
                EarlierKey::Stored(stored) => Some(stored),
                EarlierKey::Absent | EarlierKey::TooLong | EarlierKey::Purged => None,
            };
            let index = pair.map_or(0, |pair| pair.modify_index);
            plan.steps.entry(verdict).or_default().push(KeyRestoreStep { key, earlier, index });
        }
        Ok(plan)
    }

    /// Returns the steps that change a key. Deletions come last.
    pub(super) fn writes(&self) -> impl Iterator<Item = &KeyRestoreStep> {
        self.steps.range(..=KeyVerdict::Delete).flat_map(|(_, steps)| steps)
    }

    /// Returns the number of keys that may still differ from what they were after all writes. New keys that the user
    /// has not asked to delete do not count.
    pub(super) fn count_unrestored(&self) -> usize {
        use KeyVerdict::{Create, Delete, KeepCreated, Overwrite};
        self.count(|verdict| !matches!(verdict, Create | Overwrite | Delete | KeepCreated))
    }

    /// Formats the heading, a table of the keys that differ, and the totals.
    pub(super) fn format(&self, lists_all: bool) -> String {
        let listed_max = if lists_all { usize::MAX } else { LISTED_KEYS_MAX };
        let mut rows = Vec::new();
        for (verdict, steps) in &self.steps {
            let row = |key: String| vec![verdict.action().to_owned(), key, verdict.reason().to_owned()];
            rows.extend(steps.iter().take(listed_max).map(|step| row(step.key.clone())));
            if steps.len() > listed_max {
                rows.push(row(format!("({} more; see -verbose)", steps.len() - listed_max)));
            }
        }
        if rows.is_empty() {
            return format!("{}\nNothing to change: {} as before.\n", self.heading, count_keys(self.unchanged));
        }

        let mut totals = Vec::new();
        for action in ["create", "overwrite", "delete", "keep", "skip"] {
            let count = self.count(|verdict| verdict.action() == action);
            if count > 0 {
                totals.push(format!("{count} to {action}"));
            }
        }
        let table = format_table(&["Action", "Key", "Reason"], rows);
        format!("{}\n\n{table}\n{}, {} unchanged.\n", self.heading, totals.join(", "), self.unchanged)
    }

    fn count(&self, is_counted: impl Fn(KeyVerdict) -> bool) -> usize {
        self.steps.iter().filter(|(verdict, _)| is_counted(**verdict)).map(|(_, steps)| steps.len()).sum()
    }
}

impl KeyVerdict {
    /// Returns `None` if the key is as it was.
    fn of(earlier: &EarlierKey, present: Option<&KvPair>, consent: RestoreConsent) -> Option<Self> {
        let is_locked = present.is_some_and(|pair| !pair.session.is_empty());
        let stored = match earlier {
            EarlierKey::Stored(stored) => stored,
            EarlierKey::TooLong => return Some(Self::SkipTooLong),
            EarlierKey::Purged => return Some(Self::SkipPurged),
            EarlierKey::Absent if present.is_none() => return None,
            EarlierKey::Absent if !consent.prunes => return Some(Self::KeepCreated),
            EarlierKey::Absent if is_locked => return Some(Self::SkipLocked),
            EarlierKey::Absent => return Some(Self::Delete),
        };
        Some(match present {
            Some(pair) if pair.value == stored.value && pair.flags == stored.flags => return None,
            Some(_) if is_locked => Self::SkipLocked,
            // Without its session it would never end, and would name a leader that may be dead.
            _ if stored.was_locked => Self::SkipFormerLock,
            None if stored.are_flags_assumed => Self::CreateAssumingFlags,
            None => Self::Create,
            Some(_) if !consent.overwrites => Self::KeepChanged,
            Some(_) if stored.are_flags_assumed => Self::OverwriteAssumingFlags,
            Some(_) => Self::Overwrite,
        })
    }

    fn action(self) -> &'static str {
        match self {
            Self::Create | Self::CreateAssumingFlags => "create",
            Self::Overwrite | Self::OverwriteAssumingFlags => "overwrite",
            Self::Delete => "delete",
            Self::KeepChanged | Self::KeepCreated => "keep",
            Self::SkipLocked | Self::SkipFormerLock | Self::SkipTooLong | Self::SkipPurged => "skip",
        }
    }

    fn reason(self) -> &'static str {
        match self {
            Self::Create => "deleted since",
            Self::CreateAssumingFlags => "deleted since; the history lacks its flags, so it gets its later ones",
            Self::Overwrite => "changed since",
            Self::OverwriteAssumingFlags => "changed since; the history lacks its flags, so it gets its later ones",
            Self::Delete => "created since",
            Self::KeepChanged => "changed since; -overwrite restores it",
            Self::KeepCreated => "created since; -prune deletes it",
            Self::SkipLocked => "locked by a session",
            Self::SkipFormerLock => "was locked by a session, whose holder must acquire it again",
            Self::SkipTooLong => "the history keeps no value over 16 KiB; use -file",
            Self::SkipPurged => "its values were purged from the history; use -file",
        }
    }
}

/// Formats a number of keys with its noun.
pub(super) fn count_keys(count: usize) -> String {
    if count == 1 { "1 key".to_owned() } else { format!("{count} keys") }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERYTHING: RestoreConsent = RestoreConsent { overwrites: true, prunes: true };

    fn stored(value: &str) -> EarlierValue {
        EarlierValue { value: value.into(), flags: 0, are_flags_assumed: false, was_locked: false }
    }

    fn pair(key: &str, value: &str, session: &str) -> KvPair {
        KvPair { key: key.into(), value: value.into(), session: session.into(), modify_index: 5, ..KvPair::default() }
    }

    fn plan(keys: Vec<(String, EarlierKey)>, present: Vec<KvPair>, consent: RestoreConsent) -> KeyRestorePlan {
        let keys = keys.into_iter().collect();
        let earlier = EarlierKeys { moment: "then".to_owned(), keys, unlisted: UnlistedKeys::WereAbsent };
        KeyRestorePlan::new("app/", earlier, present, consent).unwrap()
    }

    fn every_case(consent: RestoreConsent) -> KeyRestorePlan {
        let earlier = [
            ("changed", EarlierKey::Stored(stored("1"))),
            ("deleted", EarlierKey::Stored(stored("1"))),
            ("flagged", EarlierKey::Stored(EarlierValue { flags: 7, ..stored("1") })),
            ("held", EarlierKey::Stored(stored("1"))),
            ("leader", EarlierKey::Stored(EarlierValue { was_locked: true, ..stored("1") })),
            ("long", EarlierKey::TooLong),
            ("purged", EarlierKey::Purged),
            ("same", EarlierKey::Stored(stored("1"))),
            ("transient", EarlierKey::Absent),
        ];
        let present = vec![
            pair("changed", "2", ""),
            pair("flagged", "1", ""),
            pair("held", "2", "session"),
            pair("new", "2", ""),
            pair("new lock", "2", "session"),
            pair("purged", "2", ""),
            pair("same", "1", ""),
        ];
        plan(earlier.map(|(key, earlier)| (key.to_owned(), earlier)).into(), present, consent)
    }

    #[test]
    fn by_default_only_missing_keys_are_written() {
        let plan = every_case(RestoreConsent::default());
        let expected = r#"Restoring the keys under "app/" as they were then.

Action  Key       Reason
create  deleted   deleted since
keep    changed   changed since; -overwrite restores it
keep    flagged   changed since; -overwrite restores it
keep    new       created since; -prune deletes it
keep    new lock  created since; -prune deletes it
skip    held      locked by a session
skip    leader    was locked by a session, whose holder must acquire it again
skip    long      the history keeps no value over 16 KiB; use -file
skip    purged    its values were purged from the history; use -file

1 to create, 4 to keep, 4 to skip, 1 unchanged.
"#;
        assert_eq!(plan.format(false), expected);
        assert_eq!((plan.writes().count(), plan.count_unrestored()), (1, 6));
    }

    #[test]
    fn no_flag_changes_a_lock_or_a_key_whose_past_is_unknown() {
        let plan = every_case(EVERYTHING);
        let writes: Vec<_> = plan.writes().map(|step| (step.key.as_str(), step.index)).collect();
        assert_eq!(writes, [("deleted", 0), ("changed", 5), ("flagged", 5), ("new", 5)]);
    }

    #[test]
    fn a_long_list_is_cut_and_names_are_no_terminal_commands() {
        let keys = (0..1000).map(|number| (format!("\u{1b}[2J{number}"), EarlierKey::Stored(stored("1"))));
        let plan = plan(keys.collect(), Vec::new(), EVERYTHING);
        let text = plan.format(false);
        assert!(text.contains("(980 more; see -verbose)") && !text.contains('\u{1b}'), "{text}");
        assert_eq!(plan.format(true).matches("deleted since").count(), 1000);
    }
}
