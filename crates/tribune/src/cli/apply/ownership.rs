//! The record of the objects that a directory has created in a datacenter, which are all that `-prune` may delete.
//!
//! The record is a set of keys, `tribune/apply/DIRECTORY_ID/PART`, each with a list of claims. A run adds parts of its
//! own, and changes others only by check-and-set, so concurrent runs need no lock. A claim names one life of an object
//! by its create index, so one that someone has deleted and created again is not claimed. That index is not known in
//! advance, and a run can end at any point:
//!
//! - Keys are created in one transaction with their part, whose create index is therefore theirs.
//! - Any other object gets a *pending* claim first, with a digest of its content. This run or the next gives the claim
//!   the index if an object with that content exists, and otherwise drops it.
//!
//! Of two claims on one object the later part wins, so that `-adopt` moves an object between directories.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tribune_client::Error;
use tribune_client::acl::AccessCheck;
use tribune_client::kv::KvPair;
use tribune_client::txn::TxnOperation;

use crate::cli::directory::kind::comparable;
use crate::cli::directory::kind::key::RECORD_PREFIX;
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, SiteObject, SiteObjects, of_kind};
use crate::cli::directory::secret::redact;

/// The size after which a part takes no more claims. In base64 it is well within the default limit of a transaction.
const PART_BYTES: usize = 128 << 10;

/// The parts of all directories in one datacenter, oldest first.
#[derive(Default)]
pub(super) struct OwnershipRecord {
    directory: String,
    parts: Vec<OwnershipPart>,
}

struct OwnershipPart {
    key: String,
    directory: String,
    create_index: u64,
    modify_index: u64,
    claims: Vec<OwnershipClaim>,
}

/// The value of a part.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct OwnershipPartBody {
    objects: Vec<OwnershipClaim>,
}

/// The statement that a directory owns an object. Without an index or a digest, it has the index of its part.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct OwnershipClaim {
    kind: ObjectKind,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    create_index: Option<u64>,
    /// Set while the claim is pending.
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
}

/// What becomes of a pending claim whose object does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnfulfilledClaims {
    Drop,
    /// A write with an unknown outcome may still create the object.
    Keep,
}

impl OwnershipClaim {
    /// Claims a key that is created in the same transaction as the claim.
    pub(super) fn simultaneous(id: &ObjectId) -> Self {
        Self { kind: id.kind, name: id.name.clone(), create_index: None, digest: None }
    }

    /// Claims an object that is about to be created.
    pub(super) fn pending(id: &ObjectId, content: &ObjectContent) -> Self {
        Self { digest: Some(digest_of(id, content)), ..Self::simultaneous(id) }
    }

    /// Claims an object that exists.
    pub(super) fn existing(id: &ObjectId, stored: &SiteObject) -> Self {
        Self { create_index: Some(stored.create_index), ..Self::simultaneous(id) }
    }

    fn id(&self) -> ObjectId {
        ObjectId::new(self.kind, &self.name)
    }

    /// Returns the object, if it exists and is the one that was claimed.
    fn find<'a>(&self, part: &OwnershipPart, stored: &'a SiteObjects) -> Option<(&'a ObjectId, &'a SiteObject)> {
        let is_claimed = |(id, object): &(&ObjectId, &SiteObject)| match &self.digest {
            Some(digest) => *digest == digest_of(id, &object.content),
            None => object.create_index == self.create_index.unwrap_or(part.create_index),
        };
        // The name of a binding rule changes with each edit.
        if self.kind == ObjectKind::BindingRule {
            return of_kind(stored, self.kind).find(is_claimed);
        }
        stored.get_key_value(&self.id()).filter(is_claimed)
    }
}

impl OwnershipRecord {
    /// Decodes the keys under [`RECORD_PREFIX`]. Fails if a part of `directory` cannot be decoded.
    pub(super) fn decode(directory: &str, pairs: Vec<KvPair>) -> Result<Self, Error> {
        let mut parts = Vec::new();
        for KvPair { key, value, create_index, modify_index, .. } in pairs {
            let owner = key.trim_start_matches(RECORD_PREFIX).split('/').next().unwrap_or_default().to_owned();
            match serde_json::from_slice::<OwnershipPartBody>(&value) {
                Ok(body) => {
                    parts.push(OwnershipPart {
                        key,
                        directory: owner,
                        create_index,
                        modify_index,
                        claims: body.objects,
                    });
                }
                // A folder may be a key too.
                Err(_) if owner != directory || key.ends_with('/') => {}
                Err(_) => {
                    return Err(Error::InvalidArgument(format!(
                        "the key {key} was edited, or written by a newer version; use that version, or delete the key \
                         and run apply with -adopt"
                    )));
                }
            }
        }
        parts.sort_by_key(|part| part.create_index);
        Ok(Self { directory: directory.to_owned(), parts })
    }

    pub(super) fn directory(&self) -> &str {
        &self.directory
    }

    /// Returns the permission that reading or changing this directory's parts takes.
    pub(super) fn permission(&self, access: &'static str) -> AccessCheck {
        AccessCheck::new("key", &prefix_of(&self.directory), access)
    }

    fn own_claims(&self) -> impl Iterator<Item = &OwnershipClaim> {
        self.parts.iter().filter(|part| part.directory == self.directory).flat_map(|part| &part.claims)
    }

    /// Returns the objects that this directory may own.
    pub(super) fn claimed(&self) -> impl Iterator<Item = ObjectId> {
        self.own_claims().map(OwnershipClaim::id)
    }

    pub(super) fn has_pending_claims(&self) -> bool {
        self.own_claims().any(|claim| claim.digest.is_some())
    }

    /// Returns the directory of each stored object that has one.
    pub(super) fn owners<'a>(&'a self, stored: &'a SiteObjects) -> BTreeMap<&'a ObjectId, &'a str> {
        self.deciding_parts(stored).into_iter().map(|(id, part)| (id, part.directory.as_str())).collect()
    }

    /// Returns claims for those of the objects that this run has `created` that have none: a concurrent run has dropped
    /// it while it was pending, or someone has already changed the object.
    pub(super) fn find_unclaimed(&self, stored: &SiteObjects, created: &[ObjectId]) -> Vec<OwnershipClaim> {
        let owners = self.owners(stored);
        let unclaimed = created.iter().filter(|id| owners.get(id).copied() != Some(self.directory()));
        unclaimed.filter_map(|id| Some(OwnershipClaim::existing(id, stored.get(id)?))).collect()
    }

    fn deciding_parts<'a>(&'a self, stored: &'a SiteObjects) -> BTreeMap<&'a ObjectId, &'a OwnershipPart> {
        let mut deciding = BTreeMap::new();
        for part in &self.parts {
            for (id, _) in part.claims.iter().filter_map(|claim| claim.find(part, stored)) {
                deciding.insert(id, part);
            }
        }
        deciding
    }

    /// Returns the operations that settle the pending claims and drop those without effect, one for each part that
    /// changes. `stored` must have been read after the record, and have every claimed object that exists.
    pub(super) fn revise(&self, stored: &SiteObjects, unfulfilled: UnfulfilledClaims) -> Vec<TxnOperation> {
        let deciding = self.deciding_parts(stored);
        let mut operations = Vec::new();
        for part in self.parts.iter().filter(|part| part.directory == self.directory) {
            let mut claims = Vec::new();
            for claim in &part.claims {
                let is_pending = claim.digest.is_some();
                match claim.find(part, stored) {
                    Some((id, _)) if deciding[id].key != part.key => {}
                    Some((id, object)) if is_pending => claims.push(OwnershipClaim::existing(id, object)),
                    Some(_) => claims.push(claim.clone()),
                    None if is_pending && unfulfilled == UnfulfilledClaims::Keep => claims.push(claim.clone()),
                    None => {}
                }
            }
            if claims.is_empty() {
                operations.push(TxnOperation::compare_and_delete_key(&part.key, part.modify_index));
            } else if claims != part.claims {
                operations.push(TxnOperation::compare_and_set_key(&part.key, &encode(claims), 0, part.modify_index));
            }
        }
        operations
    }

    /// Returns the operations that add these claims, each of which creates a part.
    pub(super) fn add(&self, claims: Vec<OwnershipClaim>) -> Vec<TxnOperation> {
        let mut parts: Vec<Vec<OwnershipClaim>> = Vec::new();
        let mut bytes = 0;
        for claim in claims {
            let claim_bytes = serde_json::json!(claim).to_string().len();
            match parts.last_mut() {
                Some(part) if bytes < PART_BYTES => part.push(claim),
                _ => {
                    parts.push(vec![claim]);
                    bytes = 0;
                }
            }
            bytes += claim_bytes;
        }
        parts.into_iter().map(|claims| self.add_part(claims)).collect()
    }

    /// Returns the operation that creates one part with all of these claims.
    pub(super) fn add_part(&self, claims: Vec<OwnershipClaim>) -> TxnOperation {
        let key = format!("{}{}", prefix_of(&self.directory), uuid::Uuid::new_v4());
        TxnOperation::compare_and_set_key(&key, &encode(claims), 0, 0)
    }
}

/// Returns the prefix of a directory's parts.
pub(super) fn prefix_of(directory: &str) -> String {
    format!("{RECORD_PREFIX}{directory}/")
}

fn encode(objects: Vec<OwnershipClaim>) -> Vec<u8> {
    serde_json::json!(OwnershipPartBody { objects }).to_string().into_bytes()
}

/// Hashes the content without its secrets, which a reader of the record could otherwise guess.
fn digest_of(id: &ObjectId, content: &ObjectContent) -> String {
    let public = comparable(id, &redact(id.kind, content));
    hex::encode(Sha256::new().chain_update(public.to_body()).chain_update(&public.value).finalize())
}

#[cfg(test)]
pub(super) fn record_of(directory: &str, parts: Vec<(&str, u64, Vec<OwnershipClaim>)>) -> OwnershipRecord {
    let pairs = parts.into_iter().map(|(owner, index, claims)| KvPair {
        key: format!("{}{index}", prefix_of(owner)),
        value: encode(claims),
        create_index: index,
        modify_index: index,
        ..KvPair::default()
    });
    OwnershipRecord::decode(directory, pairs.collect()).unwrap()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(rules: &str, create_index: u64) -> (ObjectId, SiteObject) {
        let content = ObjectContent::of_body(&json!({"Name": "p", "Rules": rules}));
        (ObjectId::new(ObjectKind::Policy, "p"), SiteObject::new(content, "", create_index, create_index))
    }

    fn owner(record: &OwnershipRecord, object: (ObjectId, SiteObject)) -> Option<String> {
        record.owners(&SiteObjects::from([object])).into_values().next().map(str::to_owned)
    }

    #[test]
    fn an_object_that_was_created_again_is_not_owned() {
        let (id, first) = policy("a", 5);
        for claim in [OwnershipClaim::existing(&id, &first), OwnershipClaim::simultaneous(&id)] {
            let record = record_of("own", vec![("own", 5, vec![claim])]);
            assert_eq!(owner(&record, policy("edited", 5)).as_deref(), Some("own"));
            assert_eq!(owner(&record, policy("a", 9)), None);
        }
    }

    #[test]
    fn a_pending_claim_covers_only_the_intended_content() {
        let (id, intended) = policy("a", 9);
        let record = record_of("own", vec![("own", 5, vec![OwnershipClaim::pending(&id, &intended.content)])]);
        let key = "tribune/apply/own/5";
        let settled = encode(vec![OwnershipClaim::existing(&id, &intended)]);
        let revise = |object, unfulfilled| record.revise(&SiteObjects::from([object]), unfulfilled);
        assert_eq!(
            revise(policy("a", 9), UnfulfilledClaims::Drop),
            [TxnOperation::compare_and_set_key(key, &settled, 0, 5)]
        );
        assert_eq!(
            revise(policy("foreign", 9), UnfulfilledClaims::Drop),
            [TxnOperation::compare_and_delete_key(key, 5)]
        );
        assert_eq!(record.revise(&SiteObjects::new(), UnfulfilledClaims::Keep), []);
    }

    #[test]
    fn a_created_object_is_claimed_again_after_its_claim_was_dropped() {
        let (id, object) = policy("a", 9);
        let claims = vec![OwnershipClaim::existing(&id, &object)];
        let stored = SiteObjects::from([(id.clone(), object)]);
        let created = [id];
        assert_eq!(record_of("own", vec![]).find_unclaimed(&stored, &created), claims);
        assert_eq!(record_of("own", vec![("own", 5, claims)]).find_unclaimed(&stored, &created), []);
    }

    #[test]
    fn the_later_claim_wins() {
        let (id, object) = policy("a", 3);
        let claims = || vec![OwnershipClaim::existing(&id, &object)];
        let record = record_of("own", vec![("other", 8, claims()), ("own", 5, claims())]);
        assert_eq!(owner(&record, policy("a", 3)).as_deref(), Some("other"));
    }

    #[test]
    fn a_damaged_part_is_an_error_only_for_its_directory() {
        let damaged = || vec![KvPair { key: "tribune/apply/own/1".into(), value: b"{".into(), ..KvPair::default() }];
        assert!(OwnershipRecord::decode("own", damaged()).is_err());
        assert!(OwnershipRecord::decode("other", damaged()).is_ok());
    }
}
