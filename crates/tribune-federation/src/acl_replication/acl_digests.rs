//! Bucket-based comparison of global ACL objects between the primary datacenter and a replica.
//!
//! ```text
//!  replica: a digest per bucket ─▶ primary: differing buckets, in full ─▶ replica: writes and deletions
//! ```
//!
//! Whole buckets are compared rather than a change log, so the next round finds any missed change, including deletions.
//! Objects are compared and sent with hashed secrets, regardless of how they are stored. Pure: time is an argument.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tribune_core::Timestamp;
use tribune_core::acl::{AclChange, AclKey, AclObject};
use tribune_core::state::AclTable;

/// Number of buckets per object kind. With 100,000 tokens, one change sends a few hundred.
const BUCKETS_PER_KIND: u16 = 256;
/// Policies, roles and tokens. Admissions share the buckets of policies.
const KINDS: u16 = 3;
/// Maximum encoded size of one proposal, unless a single object is larger. It is far below the proposal limit, so that
/// other writes are not delayed.
const CHANGE_BYTES_MAX: usize = 1 << 20;

/// A digest of every bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclDigests(Vec<u64>);

/// All objects of one bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AclBucket {
    number: u16,
    objects: Vec<AclObject>,
}

impl AclDigests {
    /// Computes the digests of this datacenter's global objects.
    pub fn new(acl: &AclTable) -> Self {
        let mut digests = vec![0; usize::from(KINDS * BUCKETS_PER_KIND)];
        for object in global_objects(acl) {
            // XOR is order-independent, and there are no equal objects that could cancel out.
            digests[usize::from(bucket_of(&object.key()))] ^= digest(&encode(&object.with_hashed_secret()));
        }
        Self(digests)
    }

    /// Returns one digest of all objects.
    pub(crate) fn total(&self) -> u64 {
        self.0.iter().fold(0, |total, digest| total ^ digest)
    }

    /// Returns the buckets from `first` on whose digests differ from `known`, up to about `bytes_max` encoded bytes,
    /// and the bucket to continue from if more remain. Policies come first, because a token must never exist without a
    /// policy that restricts it.
    pub(crate) fn differing_buckets(
        &self,
        known: &Self,
        first: u16,
        acl: &AclTable,
        bytes_max: usize,
    ) -> (Vec<AclBucket>, Option<u16>) {
        let numbers = (0_u16..).zip(&self.0).skip(usize::from(first));
        let differing = numbers.filter(|(number, digest)| known.0.get(usize::from(*number)) != Some(*digest));
        let mut objects: BTreeMap<u16, Vec<AclObject>> = differing.map(|(number, _)| (number, Vec::new())).collect();
        for object in global_objects(acl) {
            if let Some(bucket) = objects.get_mut(&bucket_of(&object.key())) {
                bucket.push(object.with_hashed_secret().into_owned());
            }
        }

        let mut buckets = Vec::new();
        let mut bytes = 0;
        for (number, objects) in objects {
            if bytes >= bytes_max {
                return (buckets, Some(number));
            }
            bytes += objects.iter().map(|object| encode(object).len()).sum::<usize>();
            buckets.push(AclBucket { number, objects });
        }
        (buckets, None)
    }
}

/// Returns the changes that make these buckets match the primary datacenter. Each change fits in one proposal. Expired
/// tokens are not copied; their removal is left to expiry cleanup.
pub(crate) fn changes_to_copy(remote: &[AclBucket], local: &AclTable, now: Timestamp) -> Vec<AclChange> {
    let numbers: BTreeSet<u16> = remote.iter().map(|bucket| bucket.number).collect();
    let objects = || remote.iter().flat_map(|bucket| &bucket.objects).filter(|object| object.is_global());
    let kept: BTreeSet<AclKey> = objects().map(AclObject::key).collect();
    let local_only = global_objects(local).map(AclObject::key);
    let removed = local_only.filter(|key| numbers.contains(&bucket_of(key)) && !kept.contains(key));
    let (tokens, others): (Vec<_>, Vec<_>) = removed.partition(|key| matches!(key, AclKey::Token(_)));
    let is_new = |object: &&AclObject| {
        let is_expired = matches!(object, AclObject::Token(token) if token.expires.is_some_and(|ends| ends <= now));
        let held = local.object(&object.key()).map(|held| held.value.with_hashed_secret());
        !is_expired && held != Some(object.with_hashed_secret())
    };

    // A policy may restrict a token, so write policies before tokens and remove them after.
    let steps = tokens.into_iter().map(CopyStep::Remove);
    let steps = steps.chain(objects().filter(is_new).map(|object| CopyStep::Put(Box::new(object.clone()))));
    pack_changes(steps.chain(others.into_iter().map(CopyStep::Remove)))
}

enum CopyStep {
    Put(Box<AclObject>),
    Remove(AclKey),
}

fn pack_changes(steps: impl Iterator<Item = CopyStep>) -> Vec<AclChange> {
    let mut changes: Vec<(Vec<AclObject>, Vec<AclKey>)> = Vec::new();
    let mut room = 0;
    for step in steps {
        let bytes = match &step {
            CopyStep::Put(object) => encode(object).len(),
            CopyStep::Remove(key) => encode(key).len(),
        };
        if bytes > room || changes.is_empty() {
            changes.push(Default::default());
            room = CHANGE_BYTES_MAX;
        }

        room = room.saturating_sub(bytes);
        if let Some((put, removed)) = changes.last_mut() {
            match step {
                CopyStep::Put(object) => put.push(*object),
                CopyStep::Remove(key) => removed.push(key),
            }
        }
    }
    changes.into_iter().map(|(put, removed)| AclChange::Copy { put, removed }).collect()
}

fn global_objects(acl: &AclTable) -> impl Iterator<Item = &AclObject> {
    acl.objects().map(|object| &object.value).filter(|object| object.is_global())
}

/// Returns an object's bucket number. It depends only on the key, so an update never moves the object.
fn bucket_of(key: &AclKey) -> u16 {
    let (kind, id) = match key {
        AclKey::Policy(id) => (0, id.as_str()),
        AclKey::Admission(datacenter) => (0, datacenter.as_str()),
        AclKey::Role(id) => (1, id.as_str()),
        AclKey::Token(id) | AclKey::BindingRule(id) | AclKey::Invitation(id) => (2, id.as_str()),
        AclKey::AuthMethod(name) => (2, name.as_str()),
    };
    kind * BUCKETS_PER_KIND + u16::from(Sha256::digest(id)[0])
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    // Encoding these objects cannot fail.
    rmp_serde::to_vec_named(message).unwrap_or_default()
}

fn digest(bytes: &[u8]) -> u64 {
    Sha256::digest(bytes).iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests;
