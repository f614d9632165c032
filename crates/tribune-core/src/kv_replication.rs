//! The replication of a prefix of keys from one datacenter to another, as plain data.
//!
//! The source has a [`KvGrant`], and the destination a [`KvCopy`]. The destination's leader asks the source for the
//! [`KvCopyPage`] after its [`KvCopyPosition`], and commits that page in its own log.
//!
//! ```text
//!  current ── the changes fit one page ───────────────────────────▶ current, in one command
//!     └────── they do not ─▶ a pass of pages, staged out of sight ─▶ the changes since the pass began ─▶ …
//! ```
//!
//! Readers see only what a page that covers the whole prefix leaves behind, and that is a state that the source has had.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, de};

use crate::ids::{DatacenterName, Index};
use crate::kv::{KvKey, KvValue};
use crate::time::Timestamp;

/// The default for [`KvSubscription::bytes_max`].
pub const KV_COPY_BYTES_DEFAULT: u64 = 256 << 20;

/// Maximum number of prefixes that a datacenter copies. Each holds a call open, and every write of a key checks them.
pub const KV_COPIES_MAX: usize = 64;

/// Maximum number of grants, which is enough for several prefixes in each datacenter of the largest federation.
pub const KV_GRANTS_MAX: usize = 4096;

/// Maximum number of changes in a page that is decoded, which bounds its memory and the work of one command. A source
/// sends fewer.
const PAGE_CHANGES_MAX: usize = 65_536;

/// What a key costs beyond its name and value, so that a limit in bytes also bounds the number of keys.
const KEY_OVERHEAD_BYTES: u64 = 256;

/// The permission for another datacenter to copy a prefix, or any part of it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KvGrant {
    /// The prefix.
    pub prefix: KvKey,
    /// The datacenter that may copy it.
    pub to: DatacenterName,
}

/// A random name for the keys of a datacenter, which its backups contain. It tells a source that was restored from one
/// that is new and empty, whose lack of a key proves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvOrigin(pub u64);

/// What an operator has asked a datacenter to copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvSubscription {
    /// The prefix, which is the same on both sides.
    pub prefix: KvKey,
    /// The datacenter that writes it.
    pub source: DatacenterName,
    /// The origin that the source had then. No page of another origin is accepted.
    pub origin: KvOrigin,
    /// The limit for [`KvCopy::bytes`].
    pub bytes_max: u64,
}

/// A replicated prefix at its destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvCopy {
    /// What is copied.
    pub subscription: KvSubscription,
    /// The index of the last change to this record. A page applies only to the revision for which it was fetched.
    pub revision: Index,
    /// How far the keys and the staged changes have followed the source.
    pub position: KvCopyPosition,
    /// Whether readers have yet to see the last page.
    pub is_staging: bool,
    /// The size of the keys with the staged changes applied: their names, their values, and 256 bytes for each.
    pub bytes: u64,
    /// When the keys were last replaced by a state of the source, or `None` until the first copy is complete.
    pub completed_at: Option<Timestamp>,
}

/// A cursor in the changes of a source. Only the source interprets it. The default precedes everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvCopyPosition {
    /// Identifies the log whose indexes the other fields hold. It changes with a restore or a rebuild.
    pub epoch: u64,
    /// The index up to which every change has been sent.
    pub since: Index,
    /// The last key of an unfinished pass, and the index at which that pass began.
    pub pass: Option<(KvKey, Index)>,
}

/// The part of an entry that is copied. Sessions belong to one datacenter, so locks are not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvCopiedValue {
    /// The value.
    pub value: KvValue,
    /// The flags.
    pub flags: u64,
}

/// What brings one range of a prefix up to a state of the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvCopyPage {
    /// The origin of the source's keys.
    pub origin: KvOrigin,
    /// The key after which the range begins, or `None` for the start of the prefix.
    pub after: Option<KvKey>,
    /// The last key of the range, or `None` for the end of the prefix.
    pub until: Option<KvKey>,
    /// Whether `changes` has every key of the range, so that the source lacks any other.
    pub is_listing: bool,
    /// The keys in ascending order, with `None` for a deleted one.
    #[serde(deserialize_with = "deserialize_changes")]
    pub changes: Vec<(KvKey, Option<KvCopiedValue>)>,
    /// The position after this page.
    pub next: KvCopyPosition,
}

impl KvCopyPage {
    /// Returns whether the page covers the whole prefix, and so leaves it as the source had it.
    pub fn is_complete(&self) -> bool {
        self.after.is_none() && self.until.is_none()
    }

    /// Returns whether the page only confirms that nothing has changed.
    pub fn is_heartbeat(&self) -> bool {
        self.is_complete() && !self.is_listing && self.changes.is_empty()
    }
}

/// Stops at the limit, because a change of four bytes takes about twenty times as much memory.
fn deserialize_changes<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<(KvKey, Option<KvCopiedValue>)>, D::Error> {
    input.deserialize_seq(KvChangesVisitor)
}

struct KvChangesVisitor;

impl<'de> de::Visitor<'de> for KvChangesVisitor {
    type Value = Vec<(KvKey, Option<KvCopiedValue>)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {PAGE_CHANGES_MAX} changes")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut changes = Vec::new();
        while let Some(change) = list.next_element()? {
            if changes.len() == PAGE_CHANGES_MAX {
                return Err(de::Error::invalid_length(PAGE_CHANGES_MAX + 1, &self));
            }
            changes.push(change);
        }
        Ok(changes)
    }
}

/// A change to the replication of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvReplicationChange {
    /// Lets another datacenter copy a prefix. The origin is used if this datacenter has none yet.
    Allow(KvGrant, KvOrigin),
    /// Removes exactly this grant.
    Revoke(KvGrant),
    /// Starts to copy a prefix, or changes the limit of a copy.
    Add {
        /// What to copy.
        subscription: KvSubscription,
        /// Whether existing keys, or a copy of the same prefix from elsewhere, may be replaced.
        may_replace: bool,
    },
    /// Stops copying a prefix. Its keys stay, and become writable.
    Remove(KvKey),
    /// Applies a page of the source.
    Copy {
        /// The prefix of the copy.
        prefix: KvKey,
        /// The [`KvCopy::revision`] for which the page was fetched.
        revision: Index,
        /// The page.
        page: KvCopyPage,
        /// The time at which the leader received it.
        at: Timestamp,
    },
}

/// The reason why a [`KvReplicationChange`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum KvReplicationRefusal {
    /// The prefix overlaps one that this datacenter copies. A copy is not passed on either, which rules out cycles.
    #[error(
        "this datacenter copies the overlapping prefix \"{prefix}\" from {from}; replicate from there, or stop that \
         copy with `tribune kv replication remove {prefix}`"
    )]
    Overlap {
        /// The prefix of the existing copy.
        prefix: KvKey,
        /// Its source.
        from: DatacenterName,
    },
    /// Existing keys would be replaced.
    #[error("the prefix has keys that are not a copy of this source; repeat with -replace to discard them")]
    HasKeys,
    /// A session holds a key, and its end would change the copy.
    #[error("key \"{0}\" is locked; release it, or destroy its session")]
    Locked(KvKey),
    /// There is no such grant or copy.
    #[error("there is no such entry; see `tribune kv replication list`")]
    NotFound,
    /// The table has this many entries already.
    #[error("the limit of {0} entries is reached; remove one, or use a common prefix")]
    TooMany(usize),
    /// The copy has changed since the page was fetched.
    #[error("the copy has changed since the page was fetched")]
    Superseded,
    /// The page cannot be applied.
    #[error("{0}")]
    Page(KvCopyFailure),
}

/// The reason why a copy is frozen. Its keys stay as they are until it has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum KvCopyFailure {
    /// No route leads to the source.
    #[error("the source is unreachable")]
    Unreachable,
    /// The source cannot confirm its state.
    #[error("the source has no leader")]
    NoLeader,
    /// The source is not in the federation, or this datacenter is not in the source's.
    #[error("the two datacenters are not federated")]
    NotFederated,
    /// The source or a relay has rejected the call itself, as a version without this feature does.
    #[error("the source or a relay runs a version that cannot replicate keys")]
    Unsupported,
    /// The source has no grant that covers the prefix.
    #[error("the source does not allow it")]
    NotAllowed,
    /// The source copies an overlapping prefix itself.
    #[error("the source copies an overlapping prefix itself")]
    SourceIsCopy,
    /// The source was set up again without its data.
    #[error("the source is not the one from which the keys were copied, nor restored from its backup")]
    OtherOrigin,
    /// The keys exceed [`KvSubscription::bytes_max`].
    #[error("the keys exceed the size limit of the copy")]
    TooLarge,
    /// The source has sent something that no correct one would.
    #[error("the source has sent an invalid response")]
    InvalidPage,
    /// This datacenter has not committed the page.
    #[error("this datacenter cannot commit the changes")]
    NotCommitted,
}

/// A part of the replication of keys in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvReplicationRecord {
    /// The origin of this datacenter's keys.
    Origin(KvOrigin),
    /// A grant.
    Grant(KvGrant),
    /// A copy.
    Copy(KvCopy),
    /// A staged change, with `None` for a deletion.
    Staged(KvKey, Option<KvCopiedValue>),
}

/// Returns what a key counts towards the size of a copy or a page.
pub(crate) fn copied_bytes(key: &KvKey, value: Option<&KvCopiedValue>) -> u64 {
    let value_bytes = value.map_or(0, |copied| copied.value.as_bytes().len());
    KEY_OVERHEAD_BYTES + (key.as_str().len() + value_bytes) as u64
}
