//! What the keys under a prefix were at an earlier time, and how that is read from a backup or a snapshot.

use std::collections::BTreeMap;
use std::path::Path;

use tribune_api::timestamp::format_rfc3339;
use tribune_core::Timestamp;
use tribune_core::state::SnapshotRecord;

use crate::cli::output::replace_controls;
use crate::cli::saved_state::{BackupSecretFlag, visit_saved_records};

/// The keys under a prefix at an earlier time.
#[derive(Debug)]
pub(super) struct EarlierKeys {
    /// That time and its source, to follow "as they were".
    pub(super) moment: String,
    pub(super) keys: BTreeMap<String, EarlierKey>,
    pub(super) unlisted: UnlistedKeys,
}

/// What it means that an existing key is not among the earlier keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnlistedKeys {
    /// A file lists all keys that existed.
    WereAbsent,
    /// The history lists only those that have changed.
    AreUnchanged,
}

/// One key at the earlier time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EarlierKey {
    Absent,
    Stored(EarlierValue),
    /// The value is longer than those that the history keeps.
    TooLong,
    /// The values were purged from the history, which then does not show whether the key existed.
    Purged,
}

/// The content of a key at the earlier time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EarlierValue {
    pub(super) value: Vec<u8>,
    pub(super) flags: u64,
    /// Whether `flags` are those of the next write, because the history lacks the one before.
    pub(super) are_flags_assumed: bool,
    pub(super) was_locked: bool,
}

impl EarlierKeys {
    /// Reads the keys under `prefix` from a backup or a snapshot, and verifies the whole file.
    pub(super) fn read_file(file: &Path, secret: &BackupSecretFlag, prefix: &str) -> anyhow::Result<Self> {
        let mut keys = BTreeMap::new();
        let meta = visit_saved_records(file, secret, &mut |record| {
            if let SnapshotRecord::Kv(entry) = record
                && entry.value.key.as_str().starts_with(prefix)
            {
                let entry = &entry.value;
                let earlier = EarlierValue {
                    value: entry.value.as_bytes().to_vec(),
                    flags: entry.flags,
                    are_flags_assumed: false,
                    was_locked: entry.session.is_some(),
                };
                keys.insert(entry.key.to_string(), EarlierKey::Stored(earlier));
            }
        })?;

        let mut moment = format!("in {}", file.display());
        if let Some(datacenter) = &meta.datacenter {
            moment += &format!(", from {datacenter}");
        }
        if let Some(millis) = meta.id.rsplit('-').next().and_then(|millis| millis.parse().ok()) {
            moment += &format!(", saved at {}", format_rfc3339(Timestamp(millis)));
        }
        Ok(Self { moment: replace_controls(&moment), keys, unlisted: UnlistedKeys::WereAbsent })
    }
}
