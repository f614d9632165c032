//! Derives the earlier keys under a prefix from the history, by undoing its changes from the newest to the oldest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tribune_api::timestamp::{format_rfc3339_millis, parse_rfc3339};
use tribune_client::Client;
use tribune_client::history::{
    ChangeAction, HistoryBody, HistorySelection, PastChangeBody, PastChangeKind, WithheldReason,
};
use tribune_core::{Index, Timestamp};

use super::earlier::{EarlierKey, EarlierKeys, EarlierValue, UnlistedKeys};
use crate::cli::output::request_failed;

/// Number of changes requested per page: the most that a server returns.
const PAGE: usize = 1000;

/// How often and how many times the history is read until it has caught up with the keys. It follows them within
/// milliseconds, but needs seconds to record the deletion of a million.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);
const CATCH_UP_READS_MAX: usize = 300;

const USE_A_FILE: &str = "restore from a backup with -file";

/// The oldest change to undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RewindTarget {
    /// The first one at or after this time.
    Time(Timestamp),
    /// The last deletion, which has not been found yet.
    LastDeletion,
    /// The first one of the command that has made the last deletion.
    Deletion { index: u64, time: Timestamp },
}

/// The keys as they were before the changes that have been read so far.
#[derive(Debug)]
struct HistoryRewind {
    target: RewindTarget,
    keys: BTreeMap<String, EarlierKey>,
    /// The keys whose flags are still assumed. A write records only its own flags, so the one before it is needed.
    awaiting_flags: BTreeSet<String>,
    /// Whether a change from before the target has been read, so that none after it can be missing.
    is_past_target: bool,
    /// The time of the oldest change that has been undone.
    oldest: Option<Timestamp>,
    /// The end of the newest gap, which ends the reading.
    gap: Option<Timestamp>,
}

/// Returns the keys under `prefix` at a time, or else just before the last deletion. `present` is the index of the
/// present keys. Fails if a change since then may be missing from the history.
pub(super) async fn read_earlier_keys(
    client: &Client,
    prefix: &str,
    at: Option<Timestamp>,
    present: Index,
) -> anyhow::Result<EarlierKeys> {
    let selection =
        HistorySelection { prefix: Some(prefix.to_owned()), kind: Some("key".to_owned()), ..Default::default() };
    let mut rewind = HistoryRewind::new(at.map_or(RewindTarget::LastDeletion, RewindTarget::Time));
    let mut page = read_newest_page(client, &selection, present).await?;
    loop {
        for change in &page.changes {
            rewind.add_change(change)?;
        }
        match &page.older {
            Some(older) if !rewind.is_finished() => page = read_page(client, &selection, Some(older)).await?,
            _ => break,
        }
    }
    rewind.finish(prefix, page.retained_since.as_deref().and_then(parse_rfc3339))
}

/// Reads the first page, once the server that responds has recorded every change up to `present`.
async fn read_newest_page(
    client: &Client,
    selection: &HistorySelection,
    present: Index,
) -> anyhow::Result<HistoryBody> {
    for _ in 0..CATCH_UP_READS_MAX {
        let page = read_page(client, selection, None).await?;
        // The cursor starts with the index of the first entry that is not completely recorded.
        let next: Option<u64> = page.cursor.split_once('.').and_then(|(index, _)| index.parse().ok());
        if next.is_some_and(|next| next > present.0) {
            return Ok(page);
        }
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
    bail!("Error! The history of the server that responds is behind the keys. Try another server with -http-addr.")
}

async fn read_page(client: &Client, selection: &HistorySelection, before: Option<&str>) -> anyhow::Result<HistoryBody> {
    let response = client.query(&selection.newest(PAGE, before)).await;
    Ok(response.map_err(|error| request_failed("Error reading the history", &error))?.value)
}

impl HistoryRewind {
    fn new(target: RewindTarget) -> Self {
        Self {
            target,
            keys: BTreeMap::new(),
            awaiting_flags: BTreeSet::new(),
            is_past_target: false,
            oldest: None,
            gap: None,
        }
    }

    fn is_finished(&self) -> bool {
        self.gap.is_some() || (self.is_past_target && self.awaiting_flags.is_empty())
    }

    /// Takes the next older change.
    fn add_change(&mut self, change: &PastChangeBody) -> anyhow::Result<()> {
        if self.is_finished() {
            return Ok(());
        }
        let time = parse_rfc3339(&change.time).context("Error reading the history: a change has no time")?;
        if change.kind == PastChangeKind::Gap {
            self.gap = Some(time);
            return Ok(());
        }
        let key = change.key.as_ref().context("Error reading the history: a change has no key")?;

        self.is_past_target |= match self.target {
            RewindTarget::Time(at) => time < at,
            RewindTarget::Deletion { index, .. } => change.index < index,
            RewindTarget::LastDeletion => {
                // Locks come and go with their sessions, which is no accident.
                if change.what == ChangeAction::Removed && change.session.is_none() {
                    self.target = RewindTarget::Deletion { index: change.index, time };
                }
                false
            }
        };
        if self.is_past_target {
            self.take_flags(key, change);
            return Ok(());
        }

        let earlier = key_before(change)?;
        if matches!(earlier, EarlierKey::Stored(EarlierValue { are_flags_assumed: true, .. })) {
            self.awaiting_flags.insert(key.clone());
        } else {
            self.awaiting_flags.remove(key);
        }
        self.keys.insert(key.clone(), earlier);
        self.oldest = Some(time);
        Ok(())
    }

    /// Takes the flags from the last write of a key before the target.
    fn take_flags(&mut self, key: &str, change: &PastChangeBody) {
        if self.awaiting_flags.remove(key)
            && let Some(EarlierKey::Stored(earlier)) = self.keys.get_mut(key)
        {
            earlier.flags = change.flags.unwrap_or_default();
            earlier.are_flags_assumed = false;
        }
    }

    /// `retained_since` is the time up to which the server has dropped changes, if it has.
    fn finish(self, prefix: &str, retained_since: Option<Timestamp>) -> anyhow::Result<EarlierKeys> {
        let incomplete_until = self.gap.max(retained_since);
        let (time, moment) = match self.target {
            RewindTarget::Time(time) => (time, "at"),
            RewindTarget::Deletion { time, .. } => (time, "just before the last deletion, at"),
            RewindTarget::LastDeletion => {
                let since = incomplete_until.map(|time| format!(" since {}", format_rfc3339_millis(time)));
                bail!(
                    "Error! The history has no deletion under {prefix:?}{}. Check the prefix, which is \
                     case-sensitive. To undo other changes, name a time with -at, or {USE_A_FILE}.",
                    since.unwrap_or_default()
                );
            }
        };
        if let Some(until) = incomplete_until
            && until >= time
            && !self.is_past_target
        {
            return Err(explain_missing_changes(time, until, self.gap == Some(until)));
        }
        // A datacenter that has its whole history is younger than the time, or at least the prefix is.
        if let Some(oldest) = self.oldest
            && incomplete_until.is_none()
            && !self.is_past_target
            && self.keys.values().all(|earlier| *earlier == EarlierKey::Absent)
        {
            bail!(
                "Error! The history of {prefix:?} does not reach back to {}: its first key was created at {}. \
                 Name a later time, or {USE_A_FILE}.",
                format_rfc3339_millis(time),
                format_rfc3339_millis(oldest)
            );
        }
        let moment = format!("{moment} {}", format_rfc3339_millis(time));
        Ok(EarlierKeys { moment, keys: self.keys, unlisted: UnlistedKeys::AreUnchanged })
    }
}

/// Returns what a key was before this change.
fn key_before(change: &PastChangeBody) -> anyhow::Result<EarlierKey> {
    match &change.withheld {
        None => {}
        Some(WithheldReason::Purged) => return Ok(EarlierKey::Purged),
        Some(reason) => bail!("Error reading the history: {}", reason.describe()),
    }
    if change.previous_bytes.is_none() {
        return Ok(EarlierKey::Absent);
    }
    let Some(previous) = &change.previous else { return Ok(EarlierKey::TooLong) };
    Ok(EarlierKey::Stored(EarlierValue {
        value: STANDARD.decode(previous).context("Error reading the history: a value is not in base64")?,
        flags: change.flags.unwrap_or_default(),
        // Only a deletion records the flags that the key had.
        are_flags_assumed: change.what != ChangeAction::Removed,
        was_locked: change.session.is_some() && change.what != ChangeAction::Locked,
    }))
}

fn explain_missing_changes(wanted: Timestamp, until: Timestamp, is_gap: bool) -> anyhow::Error {
    let earliest = format_rfc3339_millis(until.saturating_add(Duration::from_millis(1)));
    let (cause, elsewhere) = if is_gap {
        ("this server has missed changes", " try another server with -http-addr,")
    } else {
        ("older changes have been dropped", "")
    };
    anyhow!(
        "Error! The history does not reach back to {}, because {cause}. Nothing was changed.\n\
         Use -at={earliest} or later,{elsewhere} or {USE_A_FILE}.",
        format_rfc3339_millis(wanted)
    )
}

#[cfg(test)]
mod tests {
    use tribune_core::{Change, ChangedValue, KeyChange, KvKey, KvValue};

    use super::*;

    /// Returns a change of a key whose index is also its time.
    fn change(index: u64, key: &str, previous: Option<&str>, value: Option<&str>, flags: u64) -> PastChangeBody {
        let recorded = |text: &str| ChangedValue::from(&KvValue::from(text.as_bytes()));
        let change = Change::Key {
            key: KvKey::new(key).unwrap(),
            what: if value.is_some() { KeyChange::Written } else { KeyChange::Removed },
            session: None,
            flags,
            value: value.map(recorded),
            previous: previous.map(recorded),
        };
        PastChangeBody::new(String::new(), Index(index), Timestamp(index), &change)
    }

    fn gap(time: u64) -> PastChangeBody {
        PastChangeBody::gap(String::new(), Timestamp(time))
    }

    /// Undoes `changes`, which are given oldest first, and describes each key or the error.
    fn rewind(target: RewindTarget, changes: &[PastChangeBody], retained_since: Option<u64>) -> String {
        let mut rewind = HistoryRewind::new(target);
        for change in changes.iter().rev() {
            rewind.add_change(change).unwrap();
        }
        let describe = |(key, earlier): (String, EarlierKey)| match earlier {
            EarlierKey::Stored(stored) => {
                let doubt = if stored.are_flags_assumed { "?" } else { "" };
                format!("{key}={}/{}{doubt}", String::from_utf8_lossy(&stored.value), stored.flags)
            }
            other => format!("{key}={other:?}"),
        };
        match rewind.finish("", retained_since.map(Timestamp)) {
            Ok(earlier) => earlier.keys.into_iter().map(describe).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        }
    }

    fn at(time: u64) -> RewindTarget {
        RewindTarget::Time(Timestamp(time))
    }

    #[test]
    fn the_first_change_after_the_time_has_the_value_and_the_last_before_it_the_flags() {
        let changes = [
            change(10, "a", None, Some("1"), 7),
            change(20, "a", Some("1"), Some("2"), 0),
            change(21, "old", Some("x"), Some("y"), 3),
            change(22, "new", None, Some("n"), 0),
            change(30, "a", Some("2"), None, 0),
            change(30, "empty", Some(""), None, 9),
            change(30, "long", Some(&"x".repeat(20_000)), None, 0),
        ];
        assert_eq!(rewind(at(20), &changes, None), "a=1/7 empty=/9 long=TooLong new=Absent old=x/3?");
        assert_eq!(rewind(at(23), &changes, None), "a=2/0 empty=/9 long=TooLong");
        assert!(rewind(at(5), &changes[..2], None).contains("was created at 1970-01-01T00:00:00.01Z"));
    }

    #[test]
    fn the_last_deletion_is_one_command_and_not_the_end_of_a_lock() {
        let session = Some("session".to_owned());
        let changes = [
            change(10, "earlier", Some("1"), None, 0),
            change(20, "a", Some("1"), None, 0),
            change(20, "b", Some("2"), None, 0),
            PastChangeBody { session, ..change(30, "lock", Some("3"), None, 0) },
        ];
        assert_eq!(rewind(RewindTarget::LastDeletion, &changes, None), "a=1/0 b=2/0 lock=3/0");
        assert!(rewind(RewindTarget::LastDeletion, &changes[3..], None).contains("no deletion"));
    }

    #[test]
    fn a_history_that_may_lack_a_change_is_refused() {
        let deleted = change(30, "a", Some("1"), None, 0);
        let with_gap = [change(10, "b", None, Some("1"), 0), gap(20), deleted.clone()];
        let refusal = rewind(at(15), &with_gap, None);
        assert!(refusal.contains("missed changes") && refusal.contains("-at=1970-01-01T00:00:00.021Z"), "{refusal}");
        assert_eq!(rewind(at(21), &with_gap, None), "a=1/0");

        let expired = [deleted];
        assert!(rewind(at(15), &expired, Some(20)).contains("have been dropped"));
        assert_eq!(rewind(at(21), &expired, Some(20)), "a=1/0");
        let larger_than_the_history = rewind(RewindTarget::LastDeletion, &expired, Some(30));
        assert!(larger_than_the_history.contains("does not reach back"), "{larger_than_the_history}");
    }
}
