//! The replication of a prefix of keys from one datacenter to another, as plain data.
//!
//! The source has a [`KvGrant`], and the destination a [`KvCopy`]. The destination's leader asks the source for the
//! [`KvCopyPage`] after its [`KvCopyPosition`], and commits that page in its own log.
//!
//! ```text
//!  current ── the changes fit one page ───────────────────────────▶ current, in one command
//!     └────── they do not ─▶ a pass of pages, staged out of sight ─┬─ all of one state ─▶ published
//!                              ▲                                   │
//!                              └─ the changes since the pass began ┘
//! ```
//!
//! Readers see only what a page that covers the whole prefix leaves behind, and that is a state that the source has had.
//!
//! A source that is restored or rolled back has lost a part of its history, and the copy may be all that is left of it.
//! The leader therefore starts each connection with a [`KvSourceSummary`], and checks the first state against the
//! source's [`KvChecksum`] before it publishes it. It stores what it decides as pages without changes.

use std::fmt;
use std::marker::PhantomData;

use imbl::OrdSet;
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

/// Maximum number of session keys in a snapshot record, or in a page that has nothing else. That is at most 1 MiB.
pub const KV_SESSION_KEYS_PER_PART: usize = 256;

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
    /// The keys that the source deletes when their session ends. An older version drops them, so applying a command never
    /// depends on them, and servers do not compare them: the server that removes the copy proposes their deletion.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub session_keys: OrdSet<KvKey>,
}

impl KvCopy {
    /// Returns a page that changes and publishes no key, and moves the position.
    pub fn page_moving_to(&self, next: KvCopyPosition) -> KvCopyPage {
        KvCopyPage { after: Some(self.subscription.prefix.clone()), ..self.page_publishing(next) }
    }

    /// Returns a page that stages the deletion of the keys, so that a listing then needs only the room for its own.
    pub fn page_starting_over(&self, epoch: u64) -> KvCopyPage {
        KvCopyPage { is_listing: true, ..self.page_moving_to(KvCopyPosition::start_of(epoch)) }
    }

    /// Returns a page that publishes the staged changes.
    pub fn page_publishing(&self, next: KvCopyPosition) -> KvCopyPage {
        KvCopyPage {
            origin: self.subscription.origin,
            after: None,
            until: None,
            is_listing: false,
            changes: Vec::new(),
            session_keys: Vec::new(),
            next,
        }
    }
}

/// A cursor in the changes of a source. The default precedes everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvCopyPosition {
    /// Identifies the log whose indexes the other fields hold. It changes with a restore or a rebuild.
    pub epoch: u64,
    /// The index up to which every change has been sent.
    pub since: Index,
    /// The last key of an unfinished pass, and the index at which that pass began.
    pub pass: Option<(KvKey, Index)>,
}

impl KvCopyPosition {
    /// The position of a copy whose source was rolled back within its epoch. No history of the source continues it.
    pub const DIVERGED: Self = Self::start_of(1);

    /// The position of a copy whose keys an operator has given up for whatever the source has now.
    pub const REPLACEABLE: Self = Self::start_of(2);

    /// Returns the position from which a source lists all keys.
    pub const fn start_of(epoch: u64) -> Self {
        Self { epoch, since: Index(0), pass: None }
    }

    /// Returns whether `later` can be in the same history. A source that was rolled back passes this test again once it
    /// has written enough, and then only a checksum finds it.
    pub fn is_continued_by(&self, later: &Self) -> bool {
        self.epoch == later.epoch && self.since <= later.since
    }
}

/// A digest of the keys under a prefix, which two datacenters compare.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvChecksum {
    /// Covers the names, values and flags.
    pub keys: u64,
    /// Covers the names of the keys that end with a session.
    pub session_keys: u64,
    /// The size, as in [`KvCopy::bytes`].
    pub bytes: u64,
}

/// What another datacenter wants to know about a prefix. The state that responds must be as current as the leader's.
#[derive(Debug, Clone, Copy)]
pub struct KvSourceRequest<'a> {
    /// The datacenter that copies it.
    pub to: &'a DatacenterName,
    /// The prefix.
    pub prefix: &'a KvKey,
    /// Any text that changes when the source's log starts over or loses its end.
    pub log: &'a str,
    /// Whether to compute the [`KvChecksum`].
    pub wants_checksum: bool,
}

/// What a source has under a prefix now, without the keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvSourceSummary {
    /// The origin of its keys.
    pub origin: KvOrigin,
    /// The position of a copy that has exactly these keys.
    pub position: KvCopyPosition,
    /// The time of its last restore in Unix seconds, or 0.
    pub restored_seconds: u64,
    /// The checksum, if it was requested and the source's version has it.
    pub checksum: Option<KvChecksum>,
}

impl KvSourceSummary {
    /// Returns as much as a page shows, which is all that an older version sends.
    pub fn of_page(page: &KvCopyPage) -> Self {
        let mut checksum = KvChecksum::default();
        for (key, value) in &page.changes {
            if let Some(value) = value {
                checksum.add(key, value);
            }
        }
        let has_all_keys = page.is_listing && page.is_complete();
        let checksum = has_all_keys.then_some(checksum);
        Self { origin: page.origin, position: page.next.clone(), restored_seconds: 0, checksum }
    }
}

/// A page as it travels between datacenters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvSourcePage {
    /// The page.
    pub page: KvCopyPage,
    /// Whether the page ends a pass that was taken from one state, so that the staged keys may be published.
    pub completes_state: bool,
    /// The checksum of that state, if it was requested.
    pub checksum: Option<KvChecksum>,
}

/// How a copy goes on after a [`KvSourceSummary`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvResumption {
    /// It has the source's keys already, and takes its position.
    Equal,
    /// It fetches the changes since its position.
    Continue,
    /// Its position means nothing to the source, but it has nothing to lose, and fetches all keys.
    List,
    /// The source's history has changed, and following it would change keys.
    Freeze,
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
    #[serde(deserialize_with = "deserialize_bounded")]
    pub changes: Vec<(KvKey, Option<KvCopiedValue>)>,
    /// Keys for [`KvCopy::session_keys`]. Any other key with a value in `changes` leaves that set.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "deserialize_bounded")]
    pub session_keys: Vec<KvKey>,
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
fn deserialize_bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(input: D) -> Result<Vec<T>, D::Error> {
    input.deserialize_seq(KvChangesVisitor(PhantomData))
}

struct KvChangesVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> de::Visitor<'de> for KvChangesVisitor<T> {
    type Value = Vec<T>;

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
    /// Stops copying a prefix. Its keys stay, and become writable. See [`KvCopy::session_keys`] for what follows it.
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
    /// The source or a relay has rejected the call itself. The manual documents the name.
    #[error("the source or a relay has rejected the request for the keys")]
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
    /// The source's history has changed, and following it would change keys. No source sends this.
    #[error("the source was restored or rolled back, and its keys differ")]
    Diverged,
}

/// A part of the replication of keys in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvReplicationRecord {
    /// The origin of this datacenter's keys.
    Origin(KvOrigin),
    /// A grant.
    Grant(KvGrant),
    /// A copy. It is repeated with the parts of its [`KvCopy::session_keys`], so that no record grows with them.
    Copy(KvCopy),
    /// A staged change, with `None` for a deletion.
    Staged(KvKey, Option<KvCopiedValue>),
}

impl KvReplicationRecord {
    /// Returns whether the record only adds to [`KvCopy::session_keys`].
    pub(crate) fn has_session_keys(&self) -> bool {
        matches!(self, Self::Copy(copy) if !copy.session_keys.is_empty())
    }
}

/// Returns what a key counts towards the size of a copy or a page.
pub(crate) fn copied_bytes(key: &KvKey, value: Option<&KvCopiedValue>) -> u64 {
    let value_bytes = value.map_or(0, |copied| copied.value.as_bytes().len());
    KEY_OVERHEAD_BYTES + (key.as_str().len() + value_bytes) as u64
}
