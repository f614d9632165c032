//! The ACL tables of the state and the rules that they grant to a token.

mod audit;
mod content;
mod enrollment;
mod explanation;
mod federation;
mod hosts;
mod journal;
mod lag;
mod origin;
pub(super) mod rebuild;
mod replication;
mod resolution;

use std::borrow::Cow;
use std::mem::discriminant;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::State;
use super::catalog::StateChange;
use super::measured_map::MeasuredMap;
use super::tables::{PersistentMap, PersistentSet};
use crate::acl::{
    ANONYMOUS_TOKEN, AclChange, AclId, AclJournalEntry, AclKey, AclObject, AclPolicy, AclRefusal, AclRole, AclToken,
    AuthMethod, BindingRule, DefaultPolicy, Grants, HostEnd, HostOperator, PolicyTemplate, Rule, SecretHash,
    TokenSecret,
};
use crate::authority::TokenAuthority;
use crate::federation::AclVersion;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::model::Versioned;
use crate::time::Timestamp;

pub use explanation::{
    AccessExplanation, ChangedAccess, PermissionHolder, PermissionHolders, RightsChange, RuleRemedy,
};
pub use hosts::{HostTableMarks, HostTableRecord};
pub use journal::AclStamp;
pub use lag::{AclLag, AclLagEffect};
pub use replication::{AclCopier, AclDelta, AclDeltaQuery, InvalidAclDelta};
pub use resolution::{TokenReference, TokenRevoked};

/// The table of all ACL objects.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AclTable {
    pub(super) objects: MeasuredMap<AclKey, Arc<Versioned<AclObject>>>,
    /// Policies and roles by kind and name.
    names: PersistentMap<(NamedKind, FoldedName), AclId>,
    /// Tokens by the hash of their secret, so that lookup time reveals nothing about stored secrets.
    secrets: PersistentMap<SecretHash, AclId>,
    /// Tokens by the time at which they expire.
    expiring: PersistentSet<(Timestamp, AclId)>,
    /// The bootstrap index, or 0 if not bootstrapped.
    pub(super) bootstrapped: Index,
    /// Index at which the secrets of global tokens were replaced by hashes; 0 if a plaintext one may have been stored
    /// since.
    pub(super) secrets_hashed: Index,
    /// The index of the last ACL change.
    pub(super) index: Index,
    /// The index of the last change to a global object, or of the last replicated batch.
    pub(super) global_index: Index,
    /// The wrapping sum of the checksums of the global objects.
    checksum: u64,
    /// The latest changes to global objects, oldest first.
    pub(super) journal: imbl::Vector<AclJournalEntry>,
    /// The version of which replication has written only a part so far.
    pub(super) partial_version: Option<AclVersion>,
    /// The enrolled hosts, each of which has a token among the objects.
    pub(super) hosts: hosts::HostTable,
}

/// The object kinds that have a unique name in addition to an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NamedKind {
    Policy,
    Role,
}

/// The context of an access decision. The applicable rules depend on the datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessScope {
    /// The datacenter that serves the request.
    pub datacenter: DatacenterName,
    /// The policy that applies when no rule matches.
    pub default: DefaultPolicy,
}

/// A set of rules granted to a token, with their origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantedRules<'a> {
    /// The role that grants them; `None` when the token itself does.
    pub role: Option<&'a AclRole>,
    /// The policy or template that defines them.
    pub source: GrantSource<'a>,
    /// The rules.
    pub rules: Cow<'a, [Rule]>,
}

/// The source of a set of rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantSource<'a> {
    /// A policy.
    Policy(&'a AclPolicy),
    /// An identity or templated policy, with its name variable.
    Template(PolicyTemplate, &'a str),
}

impl AclTable {
    /// All objects, by kind and id.
    pub fn objects(&self) -> impl Iterator<Item = &Versioned<AclObject>> {
        self.objects.values().map(Arc::as_ref)
    }

    /// Returns all policies, without visiting other objects.
    pub fn policies(&self) -> impl Iterator<Item = &Versioned<AclObject>> {
        self.kind_from(AclKey::Policy(AclId::MIN))
    }

    /// Returns all roles, without visiting other objects.
    pub fn roles(&self) -> impl Iterator<Item = &Versioned<AclObject>> {
        self.kind_from(AclKey::Role(AclId::MIN))
    }

    /// Returns all auth methods, without visiting other objects.
    pub fn auth_methods(&self) -> impl Iterator<Item = &Versioned<AclObject>> {
        self.kind_from(AclKey::AuthMethod(FoldedName::new("")))
    }

    /// Returns all binding rules, without visiting other objects.
    pub fn binding_rules(&self) -> impl Iterator<Item = &Versioned<AclObject>> {
        self.kind_from(AclKey::BindingRule(AclId::MIN))
    }

    /// Returns the objects of the same kind as `first`, from that key on.
    fn kind_from(&self, first: AclKey) -> impl Iterator<Item = &Versioned<AclObject>> {
        let kind = discriminant(&first);
        self.objects.range(first..).take_while(move |(key, _)| discriminant(*key) == kind).map(|(_, object)| &**object)
    }

    /// Returns the keys of the objects that were added, rewritten or removed since `old`. It skips the parts that the
    /// tables share, so the cost follows the changes.
    pub fn keys_changed_since(&self, old: &Self) -> Vec<AclKey> {
        let keys = old.objects.diff(&self.objects).map(|item| match item {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key.clone(),
        });
        let operators = old.hosts.operators.diff(&self.hosts.operators).map(|item| match item {
            DiffItem::Add(id, _) | DiffItem::Remove(id, _) | DiffItem::Update { new: (id, _), .. } => id.clone(),
        });
        keys.chain(operators.map(AclKey::Token)).collect()
    }

    /// Returns one object. Unlike [`Self::objects`], this also finds the token of a host's operator.
    pub fn object(&self, key: &AclKey) -> Option<&Versioned<AclObject>> {
        if let Some(object) = self.objects.get(key) {
            return Some(object.as_ref());
        }
        let AclKey::Token(accessor) = key else { return None };
        self.hosts.operators.get(accessor).map(|operator| &operator.token)
    }

    /// Returns the policy with this ID.
    pub fn policy(&self, id: &AclId) -> Option<&AclPolicy> {
        match &self.object(&AclKey::Policy(id.clone()))?.value {
            AclObject::Policy(policy) => Some(policy),
            _ => None,
        }
    }

    /// Returns the policy with this name, ignoring case.
    pub fn policy_named(&self, name: &str) -> Option<&AclPolicy> {
        self.policy(self.names.get(&(NamedKind::Policy, FoldedName::new(name)))?)
    }

    /// Returns the role with this ID.
    pub fn role(&self, id: &AclId) -> Option<&AclRole> {
        match &self.object(&AclKey::Role(id.clone()))?.value {
            AclObject::Role(role) => Some(role),
            _ => None,
        }
    }

    /// Returns the role with this name, ignoring case.
    pub fn role_named(&self, name: &str) -> Option<&AclRole> {
        self.role(self.names.get(&(NamedKind::Role, FoldedName::new(name)))?)
    }

    /// Returns the token with this accessor ID, even if it has expired.
    pub fn token(&self, accessor: &AclId) -> Option<&AclToken> {
        match &self.object(&AclKey::Token(accessor.clone()))?.value {
            AclObject::Token(token) => Some(token),
            _ => None,
        }
    }

    /// Returns the token with this secret, even if it has expired.
    pub fn token_by_secret(&self, secret: &TokenSecret) -> Option<&AclToken> {
        if let Some(host_secret) = secret.operated_host() {
            let host = self.host(self.secrets.get(&SecretHash::of(&host_secret))?)?;
            return self.token(&HostOperator::accessor_of(&host.id));
        }
        self.token_by_hash(&SecretHash::of(secret))
    }

    /// Returns the token whose secret has this hash, even if it has expired.
    pub fn token_by_hash(&self, hash: &SecretHash) -> Option<&AclToken> {
        self.token(self.secrets.get(hash)?)
    }

    /// Returns the stored tokens that have not expired at `now`.
    pub fn valid_tokens(&self, now: Timestamp) -> impl Iterator<Item = &AclToken> {
        self.kind_from(AclKey::Token(AclId::MIN)).filter_map(move |object| {
            let AclObject::Token(token) = &object.value else { return None };
            token.is_valid(now).then_some(token)
        })
    }

    /// An auth method by its name, in any letter case.
    pub fn auth_method(&self, name: &str) -> Option<&AuthMethod> {
        match &self.object(&AclKey::AuthMethod(FoldedName::new(name)))?.value {
            AclObject::AuthMethod(method) => Some(method),
            _ => None,
        }
    }

    /// A binding rule by its id.
    pub fn binding_rule(&self, id: &AclId) -> Option<&BindingRule> {
        match &self.object(&AclKey::BindingRule(id.clone()))?.value {
            AclObject::BindingRule(rule) => Some(rule),
            _ => None,
        }
    }

    /// The binding rules of an auth method.
    pub fn binding_rules_of(&self, method: &str) -> impl Iterator<Item = &BindingRule> {
        self.binding_rules().filter_map(move |object| match &object.value {
            AclObject::BindingRule(rule) if rule.auth_method.eq_ignore_ascii_case(method) => Some(rule),
            _ => None,
        })
    }

    /// The tokens that have expired, oldest first.
    pub fn expired_tokens(&self, now: Timestamp) -> impl Iterator<Item = &AclId> {
        self.expiring.iter().take_while(move |(expires, _)| *expires <= now).map(|(_, accessor)| accessor)
    }

    /// Returns the time at which the next token expires.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.expiring.iter().next().map(|(expires, _)| *expires)
    }

    /// Returns the bootstrap index, or 0 if not bootstrapped.
    pub fn bootstrapped(&self) -> Index {
        self.bootstrapped
    }

    /// Returns whether any token other than the anonymous one exists.
    pub fn has_tokens(&self) -> bool {
        self.secrets.values().any(|accessor| *accessor != ANONYMOUS_TOKEN)
    }

    /// All rules that a token has in a datacenter, with their sources.
    pub fn rules_of<'a>(&'a self, token: &'a AclToken, datacenter: &'a str) -> Vec<GrantedRules<'a>> {
        if token.is_local
            && let Some(operator) = self.hosts.operators.get(&token.accessor)
        {
            let rules = Cow::Borrowed(operator.policy.rules.as_slice());
            return vec![GrantedRules { role: None, source: GrantSource::Policy(&operator.policy), rules }];
        }
        let roles = token.roles.iter().filter_map(|id| self.role(id));
        let of_roles = roles.flat_map(|role| self.rules_granted_by(Some(role), &role.grants, datacenter));
        self.rules_granted_by(None, &token.grants, datacenter).chain(of_roles).collect()
    }

    fn rules_granted_by<'a>(
        &'a self,
        role: Option<&'a AclRole>,
        grants: &'a Grants,
        datacenter: &'a str,
    ) -> impl Iterator<Item = GrantedRules<'a>> {
        let policies = grants.policies.iter().filter_map(|id| self.policy(id));
        let policies = policies.filter(move |policy| policy.counts_in(datacenter)).map(move |policy| {
            let rules = Cow::Borrowed(policy.rules.as_slice());
            GrantedRules { role, source: GrantSource::Policy(policy), rules }
        });
        let identities = grants.identities_in(datacenter).map(move |(template, name)| {
            let rules = Cow::Owned(template.rules(name));
            GrantedRules { role, source: GrantSource::Template(template, name), rules }
        });
        policies.chain(identities)
    }

    /// Adds an object to all tables, in place of the one it replaces.
    pub(super) fn insert_object(&mut self, object: Versioned<AclObject>) {
        let key = object.value.key();
        self.remove_object(&key);
        match &object.value {
            AclObject::Policy(AclPolicy { id, name, .. }) => {
                self.names.insert((NamedKind::Policy, FoldedName::new(name)), id.clone());
            }
            AclObject::Role(AclRole { id, name, .. }) => {
                self.names.insert((NamedKind::Role, FoldedName::new(name)), id.clone());
            }
            AclObject::Token(token) => {
                self.secrets.insert(token.secret.hash(), token.accessor.clone());
                if let Some(expires) = token.expires {
                    self.expiring.insert((expires, token.accessor.clone()));
                }
            }
            AclObject::AuthMethod(_)
            | AclObject::BindingRule(_)
            | AclObject::Invitation(_)
            | AclObject::Admission(_) => {}
        }
        self.checksum = self.checksum.wrapping_add(content::checksum_of(&object.value));
        self.objects.insert(key, Arc::new(object));
    }

    fn remove_object(&mut self, key: &AclKey) -> bool {
        let Some(old) = self.objects.remove(key) else { return false };
        self.checksum = self.checksum.wrapping_sub(content::checksum_of(&old.value));
        match &old.value {
            AclObject::Policy(policy) => drop(self.names.remove(&(NamedKind::Policy, FoldedName::new(&policy.name)))),
            AclObject::Role(role) => drop(self.names.remove(&(NamedKind::Role, FoldedName::new(&role.name)))),
            AclObject::Token(token) => {
                self.secrets.remove(&token.secret.hash());
                if let Some(expires) = token.expires {
                    self.expiring.remove(&(expires, token.accessor.clone()));
                }
            }
            AclObject::AuthMethod(_)
            | AclObject::BindingRule(_)
            | AclObject::Invitation(_)
            | AclObject::Admission(_) => {}
        }
        true
    }

    /// Returns an auth method's binding rules and the tokens that it created.
    fn dependents_of(&self, method: &str) -> Vec<AclKey> {
        let is_method = |name: &SmolStr| name.eq_ignore_ascii_case(method);
        let depends = |object: &&Versioned<AclObject>| match &object.value {
            AclObject::BindingRule(rule) => is_method(&rule.auth_method),
            AclObject::Token(token) => token.auth_method.as_ref().is_some_and(is_method),
            AclObject::Policy(_)
            | AclObject::Role(_)
            | AclObject::AuthMethod(_)
            | AclObject::Invitation(_)
            | AclObject::Admission(_) => false,
        };
        self.objects().filter(depends).map(|object| object.value.key()).collect()
    }

    /// Returns the reason an object cannot be stored, if it conflicts with another or its auth method is missing.
    fn conflict(&self, object: &AclObject) -> Option<AclRefusal> {
        let holder = |kind, name: &str| self.names.get(&(kind, FoldedName::new(name)));
        match object {
            AclObject::Policy(policy) => {
                let holder = holder(NamedKind::Policy, &policy.name);
                holder.filter(|id| **id != policy.id).map(|_| AclRefusal::PolicyNameTaken(policy.name.clone()))
            }
            AclObject::Role(role) => {
                let holder = holder(NamedKind::Role, &role.name);
                holder.filter(|id| **id != role.id).map(|_| AclRefusal::RoleNameTaken(role.name.clone()))
            }
            AclObject::Token(token) if self.is_host_operator(&token.accessor) => Some(AclRefusal::AccessorTaken),
            AclObject::Token(token) => {
                let holder = self.secrets.get(&token.secret.hash());
                let is_taken = holder.is_some_and(|accessor| *accessor != token.accessor);
                is_taken.then_some(AclRefusal::SecretTaken).or_else(|| self.lacks_method(token.auth_method.as_ref()?))
            }
            AclObject::BindingRule(rule) => self.lacks_method(&rule.auth_method),
            AclObject::AuthMethod(_) | AclObject::Invitation(_) | AclObject::Admission(_) => None,
        }
    }

    /// Rejects an object whose auth method has been deleted. It would escape the cascading delete and then apply to the
    /// next method with that name.
    fn lacks_method(&self, name: &str) -> Option<AclRefusal> {
        self.auth_method(name).is_none().then(|| AclRefusal::Missing(AclKey::AuthMethod(FoldedName::new(name))))
    }
}

impl StateChange<'_> {
    /// Applies a change, or rejects it without modifying the state.
    pub(super) fn change_acl(&mut self, change: &AclChange) -> Result<(), AclRefusal> {
        match change {
            AclChange::Put { object, is_new } => {
                let key = object.key();
                match (is_new, self.state.acl.object(&key)) {
                    // Auth method names are chosen by the user, so creating one overwrites any existing method of that
                    // name.
                    (true, Some(_)) if !matches!(object, AclObject::AuthMethod(_)) => {
                        return Err(AclRefusal::AccessorTaken);
                    }
                    (false, None) => return Err(AclRefusal::Missing(key)),
                    _ => {}
                }

                if let Some(refusal) = self.state.acl.conflict(object) {
                    return Err(refusal);
                }
                if let (AclObject::Invitation(invitation), true) = (object, is_new) {
                    self.make_room_for_invitation(invitation.created)?;
                }
                self.put_acl_object(object);
            }
            AclChange::Remove(keys) => keys.iter().for_each(|key| self.remove_acl_object(key)),
            AclChange::Bootstrap { token, reset } => {
                let done = self.state.acl.bootstrapped;
                if done != Index(0) && *reset != Some(done) {
                    return Err(AclRefusal::Bootstrapped(done));
                }
                let object = AclObject::Token(token.clone());
                if self.state.acl.token(&token.accessor).is_some() {
                    return Err(AclRefusal::AccessorTaken);
                }
                if let Some(refusal) = self.state.acl.conflict(&object) {
                    return Err(refusal);
                }
                self.put_acl_object(&object);
                self.state.acl.bootstrapped = self.index;
            }
            AclChange::Copy { put, removed } => self.copy_acl_objects(put, removed),
            AclChange::Replicate(batch) => self.write_acl_batch(batch),
            AclChange::Admit { primary, admission } => return self.admit_datacenter(primary, admission),
            AclChange::ReplaceAuthority { datacenter, replaced, root } => {
                self.replace_authority(datacenter, replaced, root)
            }
            AclChange::HashGlobalSecrets => self.hash_global_secrets(),
            AclChange::Enroll(enrollment) => return self.enroll(enrollment),
            AclChange::Host(change) => self.change_hosts(change),
            AclChange::RevokeInvitation(id) => return self.revoke_invitation(id),
        }
        Ok(())
    }

    fn put_acl_object(&mut self, object: &AclObject) {
        let Some(object) = &self.settle_origin(object.clone()) else { return };
        let old = self.state.acl.object(&object.key());
        let before = self.state.acl.cursor();
        let is_creation = old.is_none();
        let created = old.map_or(self.index, |old| old.created);
        self.recorder.record_acl(&self.state.acl, old.map(|old| &old.value), Some(object));
        self.state.acl.insert_object(Versioned { value: object.clone(), created, modified: self.index });
        if object.has_global_secret() {
            self.state.acl.secrets_hashed = Index(0);
        }
        self.note_acl_change(before, object.key(), is_creation);
    }

    /// Gives an object without an origin that of the one it replaces. Returns `None` if they differ in nothing else: a
    /// server of version 0.1 sees no change then, so no index may rise.
    fn settle_origin(&mut self, mut object: AclObject) -> Option<AclObject> {
        let Some(mut stored) = self.state.acl.object(&object.key()).cloned() else { return Some(object) };
        let recorded = stored.value.take_origin();
        let given = object.take_origin();
        if stored.value != object {
            object.replace_origin(if given.is_unknown() { recorded } else { given });
            return Some(object);
        }
        if !given.is_unknown() && given != recorded {
            stored.value.replace_origin(given);
            self.state.acl.insert_object(stored);
        }
        None
    }

    fn copy_acl_objects(&mut self, put: &[AclObject], removed: &[AclKey]) {
        removed.iter().for_each(|key| self.remove_acl_object(key));
        // A conflicting object was created locally before replication caught up. The primary's object wins.
        put.iter().for_each(|object| self.put_acl_copy(object));
    }

    fn put_acl_copy(&mut self, object: &AclObject) {
        let in_the_way = match object {
            AclObject::Policy(policy) => {
                self.state.acl.policy_named(&policy.name).map(|held| AclKey::Policy(held.id.clone()))
            }
            AclObject::Role(role) => self.state.acl.role_named(&role.name).map(|held| AclKey::Role(held.id.clone())),
            AclObject::Token(token) => self.state.acl.secrets.get(&token.secret.hash()).cloned().map(AclKey::Token),
            AclObject::AuthMethod(_)
            | AclObject::BindingRule(_)
            | AclObject::Invitation(_)
            | AclObject::Admission(_) => None,
        };
        if let Some(key) = in_the_way.filter(|key| *key != object.key()) {
            self.remove_acl_object(&key);
        }
        self.put_acl_object(object);
    }

    fn remove_acl_object(&mut self, key: &AclKey) {
        if let AclKey::AuthMethod(name) = key {
            for dependent in self.state.acl.dependents_of(name.as_str()) {
                self.remove_acl_object(&dependent);
            }
        }
        if let AclKey::Token(accessor) = key {
            if self.state.acl.host(accessor).is_some() {
                return self.end_host(accessor, HostEnd::Revoked);
            }
            self.remove_admissions_by(accessor);
        }
        self.recorder.record_acl(&self.state.acl, self.state.acl.object(key).map(|old| &old.value), None);
        let before = self.state.acl.cursor();
        if self.state.acl.remove_object(key) {
            self.note_acl_change(before, key.clone(), false);
        }
    }
}

impl State {
    /// Returns the ACL table.
    pub fn acl(&self) -> &AclTable {
        &self.acl
    }

    /// Resolves a token for a datacenter at `now`, or returns `None` if it is unknown or expired. Callers without a
    /// token get the rights of the anonymous token, which need not exist.
    pub fn authorize(&self, secret: &TokenSecret, scope: &AccessScope, now: Timestamp) -> Option<TokenAuthority> {
        if scope.default == DefaultPolicy::Allow && self.acl.ignores_token(secret) {
            return Some(self.acl.resolve(self.acl.token(&ANONYMOUS_TOKEN), secret.clone(), scope));
        }
        let token = self.acl.token_by_secret(secret).filter(|token| token.is_valid(now));
        let is_anonymous = *secret == TokenSecret::ANONYMOUS;
        if token.is_none() && !is_anonymous {
            return None;
        }
        Some(self.acl.resolve(token, secret.clone(), scope))
    }
}

mod login;

#[cfg(test)]
mod test_site;
#[cfg(test)]
mod tests;
