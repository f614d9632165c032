//! A Bloom filter of the names in a segment, so that a query for one service need not read every file.

use bytes::Bytes;
use tribune_core::{Change, ChangeKind, KeySelection};

use crate::stable_hash::stable_hash;

/// Filter size in bytes. Gives a false positive rate of about 1% for the roughly 10,000 names in a segment.
const FILTER_BYTES: usize = 16 << 10;

/// Number of bits set per name.
const BITS_PER_NAME: u64 = 4;

/// A set of names with false positives but no false negatives.
#[derive(Debug, Clone)]
pub(crate) struct BloomFilter(Vec<u8>);

/// The hash by which a name is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MentionedName(u64);

impl MentionedName {
    pub(crate) fn kind(kind: ChangeKind) -> Self {
        Self(stable_hash(b'?', kind.as_str()))
    }

    pub(crate) fn node(folded: &str) -> Self {
        Self(stable_hash(b'n', folded))
    }

    pub(crate) fn service(folded: &str) -> Self {
        Self(stable_hash(b's', folded))
    }

    pub(crate) fn key(key: &str) -> Self {
        Self(stable_hash(b'k', key))
    }

    /// Returns a name that every change to one of these keys has.
    pub(crate) fn keys(keys: &KeySelection) -> Self {
        match keys {
            KeySelection::One(key) => Self::key(key.as_str()),
            KeySelection::Below(_) => Self::kind(ChangeKind::Key),
        }
    }

    /// Returns every name by which a change can be queried.
    fn all_of(change: &Change) -> impl Iterator<Item = Self> {
        let node = change.node().map(|node| Self::node(node.folded().as_str()));
        let service = change.service().map(|service| Self::service(service.folded().as_str()));
        let key = change.key().map(|key| Self::key(key.as_str()));
        [Some(Self::kind(change.kind())), node, service, key].into_iter().flatten()
    }

    fn bits(self, filter_bytes: usize) -> impl Iterator<Item = usize> {
        let first = self.0;
        let step = (self.0 >> 32) | 1;
        let bits = filter_bytes as u64 * 8;
        (0..BITS_PER_NAME).map(move |round| (first.wrapping_add(step.wrapping_mul(round)) % bits) as usize)
    }
}

impl Default for BloomFilter {
    fn default() -> Self {
        Self::with_bytes(FILTER_BYTES)
    }
}

impl BloomFilter {
    /// Creates an empty filter of this size, which must not be zero.
    pub(crate) fn with_bytes(bytes: usize) -> Self {
        Self(vec![0; bytes])
    }

    /// Reads a filter that was written by [`BloomFilter::as_bytes`]; `None` when it has another size.
    pub(crate) fn from_bytes(bytes: &Bytes) -> Option<Self> {
        (bytes.len() == FILTER_BYTES).then(|| Self(bytes.to_vec()))
    }

    pub(crate) fn as_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }

    /// Adds all names of a change.
    pub(crate) fn insert_names(&mut self, change: &Change) {
        let bytes = self.0.len();
        for bit in MentionedName::all_of(change).flat_map(|name| name.bits(bytes)) {
            self.0[bit / 8] |= 1 << (bit % 8);
        }
    }

    pub(crate) fn may_hold(&self, name: MentionedName) -> bool {
        name.bits(self.0.len()).all(|bit| self.0[bit / 8] & (1 << (bit % 8)) != 0)
    }
}
