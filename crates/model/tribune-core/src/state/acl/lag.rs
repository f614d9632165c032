//! The ACL changes that one datacenter has and another lacks, so that its data can travel ahead of replication without
//! escaping a revocation.
//!
//! 1. The reading site sends its [`State::acl_stamp`], and asks again when that changes.
//! 2. The source sends [`State::acl_lag`] with its data, from a state at least as new as the data. A lag has rules and
//!    hashes of secrets, so only a site that may replicate ACLs gets one.
//! 3. The reading site checks [`AclLag::is_valid`], and keeps the lag with the data in place of the previous one. While
//!    the source's stamp equals [`AclLag::stamp`], a known lag stays right and need not be sent again.
//! 4. Until [`State::has_caught_up`], it applies [`AclLag::effect_on`] to each reader of that data.
//!
//! A lag can also grant rights, so it must never be applied to anything but the data of its source. Both sites must
//! have the same ACL origin.
//!
//! A forwarded read is authorized at the source, so there the source makes up for the lag: [`AclTable::revise`].
//!
//! The *ACL lag* is the changes of rights that a feed's source has and its reader lacks. They apply only to reads of
//! that copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::content::{KEY_BYTES, estimated_bytes};
use super::journal::AclStamp;
use super::{AccessScope, AclTable};
use crate::acl::{
    ANONYMOUS_TOKEN, AclId, AclJournalEntry, AclKey, AclObject, AclToken, CatalogRules, DelegatedRules, DelegatedToken,
    DelegationBasis, GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY, Grants, TokenSecret,
};
use crate::authority::{TokenAuthority, TokenSource};
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::model::Versioned;
use crate::state::State;
use crate::time::Timestamp;

/// Maximum estimated size of a lag: about 10,000 deleted tokens, or 1,000 changed ones.
const LAG_BYTES_MAX: usize = 512 << 10;

/// The source's version of each changed object; `None` if it has been removed.
type ChangedAclObjects = BTreeMap<AclKey, Option<AclObject>>;

/// What a source has, and a reading site lacks, that can change the rights of an existing token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclLag {
    stamp: AclStamp,
    /// `None` if the source cannot tell, or the changes are too large.
    changes: Option<ChangedAclObjects>,
}

/// What a lag means for one token.
#[derive(Debug)]
pub enum AclLagEffect {
    /// The token has the rights that the local state gives it.
    Unaffected,
    /// The token has these rights at the source. The indexes in [`TokenAuthority::source`] are still the local ones.
    Changed(Arc<TokenAuthority>),
    /// The source no longer accepts the token.
    Revoked,
    /// The token may have lost rights. The read must fail or be forwarded.
    Unknown,
}

impl State {
    /// Returns what this state of the datacenter `own` has that a site at `reader` lacks, or `None` if it lacks
    /// nothing. The former reads the journal back to that stamp; the latter takes constant time.
    pub fn acl_lag(
        &self,
        own: &DatacenterName,
        configured_primary: &DatacenterName,
        reader: &AclStamp,
    ) -> Option<AclLag> {
        let stamp = self.acl_stamp(own, configured_primary);
        if reader.covers(&stamp) {
            return None;
        }
        Some(AclLag { stamp, changes: self.acl.changed_rights_since(reader) })
    }

    /// Returns whether this state of the datacenter `own` no longer needs `lag`, in constant time. The primary needs
    /// none, because its ACLs are the ones that count, unless the source has replaced it: a token that has been revoked
    /// since must not read new data at a former primary.
    pub fn has_caught_up(&self, own: &DatacenterName, configured_primary: &DatacenterName, lag: &AclLag) -> bool {
        if self.federation.primary(configured_primary) == own {
            return !lag.stamp.is_of_successor_to(&self.acl_version_as_primary(own));
        }
        self.acl_stamp_as_secondary().covers(&lag.stamp)
    }
}

impl AclLag {
    /// Returns the stamp of the source.
    pub fn stamp(&self) -> &AclStamp {
        &self.stamp
    }

    /// Returns whether the lag says what has changed.
    pub fn is_known(&self) -> bool {
        self.changes.is_some()
    }

    /// Returns whether two lags mean the same for every token. One without changes is like none.
    pub fn have_same_effect(one: Option<&Self>, other: Option<&Self>) -> bool {
        match (one, other) {
            (Some(one), Some(other)) => std::ptr::eq(one, other) || one.changes == other.changes,
            (Some(lag), None) | (None, Some(lag)) => lag.changes.as_ref().is_some_and(BTreeMap::is_empty),
            (None, None) => true,
        }
    }

    /// Returns whether a lag from another site or from a file is well formed and within the size limit.
    pub fn is_valid(&self) -> bool {
        let mut bytes = 0;
        for (key, object) in self.changes.iter().flatten() {
            let fits_key =
                |object: &AclObject| object.key() == *key && object.is_global() && !object.has_global_secret();
            if !grants_rights(key) || !object.as_ref().is_none_or(fits_key) {
                return false;
            }
            bytes += change_bytes(object.as_ref());
        }
        bytes <= LAG_BYTES_MAX
    }

    /// Returns what the lag means for `caller`, which `local` has resolved in the scope of the source. A lag therefore
    /// never admits a token that is unknown or expired here. An unaffected token costs a lookup for each of its links.
    pub fn effect_on(&self, caller: &TokenAuthority, local: &State, now: Timestamp) -> AclLagEffect {
        let TokenSource::State { scope, .. } = &caller.source else { return AclLagEffect::Unaffected };
        let key = AclKey::Token(caller.accessor.clone().unwrap_or(ANONYMOUS_TOKEN));
        let held = local.acl.object(&key).and_then(|stored| as_token(&stored.value));
        if held.is_none() && caller.accessor.is_some() {
            return AclLagEffect::Revoked;
        }
        let Some(changes) = &self.changes else {
            return if held.is_some_and(has_fixed_rights) { AclLagEffect::Unaffected } else { AclLagEffect::Unknown };
        };

        // A local token has nothing to do with a global one that has the same accessor.
        let is_local = held.is_some_and(|held| held.is_local);
        let change = if is_local { None } else { changes.get(&key) };
        let token = match change {
            Some(changed) => changed.as_ref().and_then(as_token),
            None if held.is_some_and(|held| local.acl.links_to_any(held, changes)) => held,
            None => return AclLagEffect::Unaffected,
        };
        effect_of_change(token, caller, scope, local, changes, now)
    }
}

impl AclTable {
    /// Returns what the ACL changes that the sender of `rules` lacks mean for a read in `scope`, of one `service` or of
    /// any. `stamp` is that of this table, and `lag` what it lacks itself, if the data is a third datacenter's. Takes
    /// constant time if the sender lacks nothing and has sent the rules, and otherwise resolves the token once.
    pub fn revise(
        &self,
        rules: &Arc<DelegatedRules>,
        scope: &AccessScope,
        service: Option<&FoldedName>,
        stamp: &AclStamp,
        lag: Option<&AclLag>,
    ) -> AclLagEffect {
        let newest = lag.map_or(stamp, AclLag::stamp);
        let Some(basis) = &rules.basis else { return AclLagEffect::Unaffected };
        if rules.digest.is_none() && basis.stamp.covers(newest) {
            return AclLagEffect::Unaffected;
        }
        let none = ChangedAclObjects::new();
        let Some(changes) = lag.map_or(Some(&none), |lag| lag.changes.as_ref()) else { return AclLagEffect::Unknown };
        let revised = self.delegated_token(&basis.token, changes).map(|token| {
            let linked = self.linked_objects(&token, changes);
            let granted = linked.rules_of(&token, scope.datacenter.as_str());
            CatalogRules::new(granted.iter().flat_map(|granted| granted.rules.iter()), service)
        });
        match revised {
            Some(revised) if rules.rules_in(&scope.datacenter) == Some(&revised) => AclLagEffect::Unaffected,
            Some(revised) if rules.digest == Some(revised.digest()) => {
                AclLagEffect::Changed(rules.authority_with(&revised, scope.default))
            }
            // The sender has changes that this table lacks, so the derived rules may miss a revocation.
            _ if !newest.covers(&basis.stamp) => AclLagEffect::Unknown,
            Some(revised) => AclLagEffect::Changed(rules.authority_with(&revised, scope.default)),
            None => AclLagEffect::Revoked,
        }
    }

    /// Returns a token with the grants that `delegated` has after `changes`, or `None` if it has been deleted.
    fn delegated_token(&self, delegated: &DelegatedToken, changes: &ChangedAclObjects) -> Option<AclToken> {
        match delegated {
            DelegatedToken::Global { accessor, created } => {
                let key = AclKey::Token(accessor.clone());
                let object = changes.get(&key).map_or_else(|| self.global_object(&key), Option::as_ref)?;
                // A later token can have the same accessor.
                as_token(object).filter(|token| token.created == *created).cloned()
            }
            DelegatedToken::Local { roles, grants } => {
                let mut token = AclToken {
                    accessor: AclId::MIN,
                    secret: TokenSecret::ANONYMOUS.into(),
                    description: String::new(),
                    roles: roles.clone(),
                    grants: grants.clone(),
                    is_local: true,
                    auth_method: None,
                    created: Timestamp(0),
                    expires: None,
                    origin: Default::default(),
                };
                // The sender could otherwise multiply the work by repeating a link.
                for links in [&mut token.roles, &mut token.grants.policies] {
                    links.sort_unstable();
                    links.dedup();
                }
                Some(token)
            }
        }
    }

    fn changed_rights_since(&self, reader: &AclStamp) -> Option<ChangedAclObjects> {
        let mut changes = ChangedAclObjects::new();
        let mut bytes = 0;
        for entry in self.entries_since(reader.cursor())? {
            if !can_change_rights(entry) || changes.contains_key(&entry.key) {
                continue;
            }
            let object = self.global_object(&entry.key).map(without_texts);
            bytes += change_bytes(object.as_ref());
            if bytes > LAG_BYTES_MAX {
                return None;
            }
            changes.insert(entry.key.clone(), object);
        }
        Some(changes)
    }

    fn links_to_any(&self, token: &AclToken, changes: &ChangedAclObjects) -> bool {
        let has_changed_policy =
            |grants: &Grants| grants.policies.iter().any(|id| changes.contains_key(&AclKey::Policy(id.clone())));
        let is_changed_role = |id: &AclId| {
            changes.contains_key(&AclKey::Role(id.clone()))
                || self.role(id).is_some_and(|role| has_changed_policy(&role.grants))
        };
        has_changed_policy(&token.grants) || token.roles.iter().any(is_changed_role)
    }

    /// Returns a table with only the roles and policies of `token`, as they are after `changes`.
    fn linked_objects(&self, token: &AclToken, changes: &ChangedAclObjects) -> Self {
        let mut linked = Self::default();
        let mut due: Vec<AclKey> = token.roles.iter().cloned().map(AclKey::Role).collect();
        due.extend(token.grants.policies.iter().cloned().map(AclKey::Policy));
        while let Some(key) = due.pop() {
            let object = changes.get(&key).map_or_else(|| self.global_object(&key), Option::as_ref);
            let Some(object) = object else { continue };
            if linked.objects.contains_key(&key) {
                continue;
            }
            if let AclObject::Role(role) = object {
                due.extend(role.grants.policies.iter().cloned().map(AclKey::Policy));
            }
            let stored = Versioned { value: object.clone(), created: Index(0), modified: Index(0) };
            linked.objects.insert(key, Arc::new(stored));
        }
        linked
    }
}

/// Returns what [`AclTable::revise`] needs to know about a token, or `None` if no lag can affect it.
pub(super) fn delegation_basis(token: &AclToken, stamp: AclStamp) -> Option<DelegationBasis> {
    if has_fixed_rights(token) {
        return None;
    }
    let token = if token.is_local {
        DelegatedToken::Local { roles: token.roles.clone(), grants: token.grants.clone() }
    } else {
        DelegatedToken::Global { accessor: token.accessor.clone(), created: token.created }
    };
    Some(DelegationBasis { stamp, token })
}

/// Creating a token changes no rights, except for the anonymous one, which is in use before it exists. A later change
/// to a new token does count, because the reading site may replicate the creation while it holds the lag.
fn can_change_rights(entry: &AclJournalEntry) -> bool {
    let is_new_token = entry.is_creation && matches!(&entry.key, AclKey::Token(id) if *id != ANONYMOUS_TOKEN);
    grants_rights(&entry.key) && !is_new_token
}

fn grants_rights(key: &AclKey) -> bool {
    matches!(key, AclKey::Policy(_) | AclKey::Role(_) | AclKey::Token(_))
}

/// Returns the effect on a caller whose token, or one of its links, is among the `changes`. `token` is its latest form,
/// or `None` if it was deleted.
fn effect_of_change(
    token: Option<&AclToken>,
    caller: &TokenAuthority,
    scope: &AccessScope,
    local: &State,
    changes: &ChangedAclObjects,
    now: Timestamp,
) -> AclLagEffect {
    // A later token can have the same accessor and another secret.
    let token = token.filter(|token| token.secret.matches(&caller.secret));
    let token = token.filter(|token| token.expires.is_none_or(|expires| now < expires));
    if token.is_none() && caller.accessor.is_some() {
        return AclLagEffect::Revoked;
    }

    let linked = token.map(|token| local.acl.linked_objects(token, changes)).unwrap_or_default();
    let resolved = linked.resolve(token, caller.secret.clone(), scope);
    let expires = resolved.expires.into_iter().chain(caller.expires).min();
    AclLagEffect::Changed(Arc::new(TokenAuthority { expires, source: caller.source.clone(), ..resolved }))
}

/// Returns whether nothing in the primary can change the rights of a token. Built-in policies can only be renamed.
fn has_fixed_rights(token: &AclToken) -> bool {
    let is_builtin = |id: &AclId| [GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY].contains(id);
    token.is_local && token.roles.is_empty() && token.grants.policies.iter().all(is_builtin)
}

/// Returns an object without its plaintext secret and the texts that are meant for people.
fn without_texts(object: &AclObject) -> AclObject {
    let mut object = object.with_hashed_secret().into_owned();
    match &mut object {
        AclObject::Policy(policy) => {
            policy.description = String::new();
            policy.text = String::new();
        }
        AclObject::Role(role) => role.description = String::new(),
        AclObject::Token(token) => token.description = String::new(),
        AclObject::AuthMethod(_) | AclObject::BindingRule(_) | AclObject::Invitation(_) | AclObject::Admission(_) => {}
    }
    object
}

fn change_bytes(object: Option<&AclObject>) -> usize {
    KEY_BYTES + object.map_or(0, estimated_bytes)
}

fn as_token(object: &AclObject) -> Option<&AclToken> {
    if let AclObject::Token(token) = object { Some(token) } else { None }
}

#[cfg(test)]
mod tests;
