//! The objects of access control that all datacenters have, compared between the primary datacenter and a copy.
//!
//! ```text
//!  copy: a digest of every bucket ─▶ primary: the buckets that differ, in full ─▶ copy: what to write, what to remove
//! ```
//!
//! Whole buckets are compared, never a list of changes: what was missed once, a deletion above all, is found the next
//! time. Objects are compared and sent with hashed secrets, however they are stored. Pure; time is an argument.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tribune_core::Timestamp;
use tribune_core::acl::{AclChange, AclKey, AclObject, StoredSecret, TokenSecret};
use tribune_core::state::AclTable;

/// Buckets per kind of object: a change of one of a hundred thousand tokens sends some hundred of them.
const BUCKETS_PER_KIND: u16 = 256;
/// Policies, roles and tokens. Admissions share the buckets of policies.
const KINDS: u16 = 3;
/// Encoded bytes of one proposal, unless a single object has more. It is far less than a proposal may have, so that
/// other writes do not wait for it.
const CHANGE_BYTES_MAX: usize = 1 << 20;
/// What a redacted secret looks like, in Consul's answers to those who may only read.
const REDACTED: &str = "<hidden>";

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
    /// Those of what this datacenter has.
    pub fn new(acl: &AclTable) -> Self {
        let mut digests = vec![0; usize::from(KINDS * BUCKETS_PER_KIND)];
        for object in global_objects(acl) {
            // No order matters, and two equal objects, which would cancel each other out, there are none.
            digests[usize::from(bucket_of(&object.key()))] ^= digest(&encode(&object.with_hashed_secret()));
        }
        Self(digests)
    }

    /// The buckets from number `first` on whose digests differ from `known`, until they have `bytes_max` encoded bytes;
    /// and the number from which to go on, if there are more. Policies come first, for no token may be without the one
    /// that narrows it.
    pub(crate) fn differing_buckets(
        &self,
        (known, first): (&Self, u16),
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
        let (mut buckets, mut bytes) = (Vec::new(), 0);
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

/// The primary datacenter has sent an object without its secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the primary datacenter sent tokens without their secrets: the replication token lacks permission 'acl:write' there"
)]
pub struct RedactedTokens;

/// What has to be written so that these buckets are here as they are in the primary datacenter. Each change fits into
/// one proposal. Tokens that have expired are nobody's any more, and are left to those who clean up.
/// Secrets stay as they were received: a primary of an older version sends them in plaintext.
pub(crate) fn changes_to_copy(
    there: &[AclBucket],
    here: &AclTable,
    now: Timestamp,
) -> Result<Vec<AclChange>, RedactedTokens> {
    let numbers: BTreeSet<u16> = there.iter().map(|bucket| bucket.number).collect();
    let objects = || there.iter().flat_map(|bucket| &bucket.objects).filter(|object| object.is_global());
    let redacted = StoredSecret::Plain(TokenSecret::new(REDACTED));
    if objects().any(|it| matches!(it, AclObject::Token(token) if token.secret == redacted)) {
        return Err(RedactedTokens);
    }
    let kept: BTreeSet<AclKey> = objects().map(AclObject::key).collect();
    let here_only = global_objects(here).map(AclObject::key);
    let removed = here_only.filter(|key| numbers.contains(&bucket_of(key)) && !kept.contains(key));
    let (tokens, others): (Vec<_>, Vec<_>) = removed.partition(|key| matches!(key, AclKey::Token(_)));
    let is_new = |object: &&AclObject| {
        let is_expired = matches!(object, AclObject::Token(token) if token.expires.is_some_and(|ends| ends <= now));
        let held = here.object(&object.key()).map(|held| held.value.with_hashed_secret());
        !is_expired && held != Some(object.with_hashed_secret())
    };
    // A policy may narrow a token: it comes before the tokens and goes after them.
    let steps = tokens.into_iter().map(CopyStep::Remove);
    let steps = steps.chain(objects().filter(is_new).map(|object| CopyStep::Put(Box::new(object.clone()))));
    Ok(pack_changes(steps.chain(others.into_iter().map(CopyStep::Remove))))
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

/// The number of the bucket that an object is in, by its name alone: it stays there however it changes.
fn bucket_of(key: &AclKey) -> u16 {
    let (kind, id) = match key {
        AclKey::Policy(id) => (0, id.as_str()),
        AclKey::Admission(datacenter) => (0, datacenter.as_str()),
        AclKey::Role(id) => (1, id.as_str()),
        AclKey::Token(id) | AclKey::BindingRule(id) => (2, id.as_str()),
        AclKey::AuthMethod(name) => (2, name.as_str()),
    };
    kind * BUCKETS_PER_KIND + u16::from(Sha256::digest(id)[0])
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    // Objects are made of nothing that could not be encoded.
    rmp_serde::to_vec_named(message).unwrap_or_default()
}

fn digest(bytes: &[u8]) -> u64 {
    Sha256::digest(bytes).iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests;
