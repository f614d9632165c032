//! The key/value store as plain data: keys, values, entries and changes.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::ids::{DatacenterName, Index};
use crate::session::SessionId;

/// Maximum key length in bytes. Real keys are far shorter; the limit bounds the cost of one key in the prefix index.
pub const KV_KEY_BYTES_MAX: usize = 4096;

/// A key validation error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidKvKey {
    /// The key is empty. The empty string denotes the whole store.
    #[error("a key must not be empty")]
    Empty,
    /// The key is longer than [`KV_KEY_BYTES_MAX`].
    #[error("key is {0} bytes long, but the limit is {KV_KEY_BYTES_MAX} bytes")]
    TooLong(usize),
}

/// A key, stored verbatim without folding, trimming or normalization. Keys are ordered bytewise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "SmolStr")]
pub struct KvKey(SmolStr);

impl KvKey {
    /// Validates a key.
    pub fn new(text: impl Into<SmolStr>) -> Result<Self, InvalidKvKey> {
        let text = text.into();
        match text.len() {
            0 => Err(InvalidKvKey::Empty),
            length if length > KV_KEY_BYTES_MAX => Err(InvalidKvKey::TooLong(length)),
            _ => Ok(Self(text)),
        }
    }

    /// Returns the key as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The lower bound of the keys with this prefix, which need not be a valid key.
    pub(crate) fn range_start(prefix: &str) -> Self {
        Self(prefix.into())
    }
}

impl std::borrow::Borrow<str> for KvKey {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<SmolStr> for KvKey {
    type Error = InvalidKvKey;

    fn try_from(text: SmolStr) -> Result<Self, InvalidKvKey> {
        Self::new(text)
    }
}

impl fmt::Display for KvKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the folder in which a listing of `prefix` shows `key`: the key up to and including the first `separator`
/// after the prefix. Returns `None` if there is none, or if the separator is empty.
pub fn key_folder<'a>(key: &'a str, prefix: &str, separator: &str) -> Option<&'a str> {
    if separator.is_empty() {
        return None;
    }
    let at = key.get(prefix.len()..)?.find(separator)?;
    Some(&key[..prefix.len() + at + separator.len()])
}

/// A value: opaque bytes, shared by all clones.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KvValue(Bytes);

impl KvValue {
    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns whether the value is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<&[u8]> for KvValue {
    fn from(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }
}

impl From<Vec<u8>> for KvValue {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl fmt::Debug for KvValue {
    /// Values may be secret and long: only their length is shown.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A key with its value and its lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEntry {
    /// The key.
    pub key: KvKey,
    /// The value.
    pub value: KvValue,
    /// An opaque number for the clients that use the key.
    pub flags: u64,
    /// The number of lock acquisitions. A plain write resets it.
    pub lock_index: u64,
    /// The session that holds the key, if one does.
    pub session: Option<SessionId>,
}

/// A change to one key or to all keys under a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvChange {
    /// Writes a value.
    Put(KvPut),
    /// Deletes a key, even if it is locked.
    Delete {
        /// The key.
        key: KvKey,
        /// If set, deletes only if the key has this modify index or does not exist.
        only_at: Option<Index>,
    },
    /// Deletes all keys with this prefix. An empty prefix matches every key.
    DeleteTree(SmolStr),
}

/// A value to be written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvPut {
    /// The key.
    pub key: KvKey,
    /// The new value.
    pub value: KvValue,
    /// The new flags.
    pub flags: u64,
    /// The condition for the write, and its effect on the lock.
    pub mode: KvPutMode,
}

/// The condition for a write, and its effect on the lock of the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvPutMode {
    /// Writes unconditionally and leaves the lock unchanged.
    Always,
    /// Writes only if the key has this modify index. 0 means that the key must not exist.
    OnlyAt(Index),
    /// Only when this session holds the lock already, or can acquire it now.
    Acquire(SessionId),
    /// Only when this session holds the lock, which is then released.
    Release(SessionId),
}

/// The reason a KV change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvRefusal {
    /// The key has changed since the given index.
    StaleIndex,
    /// Another session holds the key.
    Held,
    /// The session that held the key has ended, and the lock delay has not passed yet.
    Delayed,
    /// The session that wants to release the key does not hold it.
    NotHeld,
    /// The session does not exist.
    NoSession(SessionId),
    /// The key is in a prefix that is copied from another datacenter, or a deleted tree could have such a key.
    Replicated {
        /// That prefix.
        prefix: KvKey,
        /// The datacenter that writes it.
        source: DatacenterName,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_not_normalized() {
        for text in ["a", "/", "a//b", " a ", "Ä/../x\n"] {
            assert_eq!(KvKey::new(text).unwrap().as_str(), text);
        }
        assert_eq!(KvKey::new(""), Err(InvalidKvKey::Empty));
        assert_eq!(KvKey::new("x".repeat(4097)), Err(InvalidKvKey::TooLong(4097)));
    }

    #[test]
    fn values_serialize_as_bytes() {
        let value = KvValue::from(&[0, 255, 7][..]);
        let bytes = rmp_serde::to_vec_named(&value).unwrap();
        assert_eq!(bytes, [0xc4, 3, 0, 255, 7]);
        assert_eq!(rmp_serde::from_slice::<KvValue>(&bytes).unwrap(), value);
        assert_eq!(rmp_serde::from_slice::<KvValue>(&[0x92, 1, 2]).unwrap().as_bytes(), [1, 2]);
    }
}
