//! A digest of a directory, with which a peer omits the entries that the caller already has. Without it, a hub that
//! restarts would exchange the whole directory with each spoke.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use serde::{Deserialize, Serialize};
use tribune_core::DatacenterName;
use tribune_core::federation::{DatacenterEntry, DecisionTerm};

/// The number of buckets. A digest is then about as large as one entry.
const BUCKETS: usize = 64;

/// The XOR of the hashes of the entries, by bucket. Versions that hash differently only exchange more entries.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct DirectoryDigest(Vec<u64>);

impl DirectoryDigest {
    pub(super) fn new() -> Self {
        Self(vec![0; BUCKETS])
    }

    /// Adds an entry, or removes one that was added.
    pub(super) fn toggle(&mut self, entry: &DatacenterEntry) {
        if let Some(bucket) = self.0.get_mut(bucket_of(&entry.name)) {
            // Each datacenter counts its own terms.
            let shared = DatacenterEntry { term: DecisionTerm::default(), ..entry.clone() };
            *bucket ^= FixedState::default().hash_one(rmp_serde::to_vec(&shared).unwrap_or_default());
        }
    }

    /// Returns whether both directories are known to have the same entry for a name.
    pub(super) fn agrees_on(&self, other: &Self, name: &DatacenterName) -> bool {
        let bucket = bucket_of(name);
        self.0.get(bucket) == other.0.get(bucket)
    }
}

fn bucket_of(name: &DatacenterName) -> usize {
    crc32fast::hash(name.as_str().as_bytes()) as usize % BUCKETS
}
