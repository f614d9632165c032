//! The objects of access control as part of the state, and what a token is granted by them.

mod explanation;
mod federation;
mod resolution;

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::State;
use super::catalog::StateChange;
use super::tables::{PersistentMap, PersistentSet};
use super::topic::Topic;
use crate::acl::{
    ANONYMOUS_TOKEN, AclChange, AclId, AclKey, AclObject, AclPolicy, AclRefusal, AclRole, AclToken, AuthMethod,
    BindingRule, DefaultPolicy, Grants, PolicyTemplate, Rule, SecretHash, TokenSecret,
};
use crate::authority::TokenAuthority;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::model::Versioned;
use crate::time::Timestamp;

pub use explanation::{AccessExplanation, ChangedAccess, RightsChange, RuleRemedy};
pub use resolution::{TokenReference, TokenRevoked};

/// The table of all objects of access control.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AclTable {
    objects: PersistentMap<AclKey, Arc<Versioned<AclObject>>>,
    /// Policies and roles by kind and name.
    names: PersistentMap<(NamedKind, FoldedName), AclId>,
    /// Tokens by the hash of their secret: how long a look-up takes says nothing about the secrets there are.
    secrets: PersistentMap<SecretHash, AclId>,
    /// Tokens by the time at which they expire.
    expiring: PersistentSet<(Timestamp, AclId)>,
    /// When the first token was made; 0 when none was.
    pub(super) bootstrapped: Index,
    /// When the secrets of global tokens were replaced by hashes; 0 if a plaintext one may have been stored since.
    pub(super) secrets_hashed: Index,
    /// When anything last changed.
    pub(super) index: Index,
}

/// What has a unique name besides its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NamedKind {
    Policy,
    Role,
}

/// Where access control is decided: what counts depends on the datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessScope {
    /// The datacenter that answers.
    pub datacenter: DatacenterName,
    /// What holds where no rule does.
    pub default: DefaultPolicy,
}

/// Rules that a token has, and how it got them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantedRules<'a> {
    /// The role that grants them; `None` when the token itself does.
    pub role: Option<&'a AclRole>,
    /// What they are the rules of.
    pub source: GrantSource<'a>,
    /// The rules.
    pub rules: Cow<'a, [Rule]>,
}

/// What rules are granted by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantSource<'a> {
    /// A policy.
    Policy(&'a AclPolicy),
    /// An identity, or a built-in policy with this name filled in.
    Template(PolicyTemplate, &'a str),
}

impl AclTable {
    /// All objects, by kind and id.
    pub fn objects(&self) -> impl Iterator<Item = &Versioned<AclObject>> {
        self.objects.values().map(Arc::as_ref)
    }

    /// One object.
    pub fn object(&self, key: &AclKey) -> Option<&Versioned<AclObject>> {
        self.objects.get(key).map(Arc::as_ref)
    }

    /// A policy by its id.
    pub fn policy(&self, id: &AclId) -> Option<&AclPolicy> {
        match &self.object(&AclKey::Policy(id.clone()))?.value {
            AclObject::Policy(policy) => Some(policy),
            _ => None,
        }
    }

    /// A policy by its name, in any letter case.
    pub fn policy_named(&self, name: &str) -> Option<&AclPolicy> {
        self.policy(self.names.get(&(NamedKind::Policy, FoldedName::new(name)))?)
    }

    /// A role by its id.
    pub fn role(&self, id: &AclId) -> Option<&AclRole> {
        match &self.object(&AclKey::Role(id.clone()))?.value {
            AclObject::Role(role) => Some(role),
            _ => None,
        }
    }

    /// A role by its name, in any letter case.
    pub fn role_named(&self, name: &str) -> Option<&AclRole> {
        self.role(self.names.get(&(NamedKind::Role, FoldedName::new(name)))?)
    }

    /// A token by its accessor, expired or not.
    pub fn token(&self, accessor: &AclId) -> Option<&AclToken> {
        match &self.object(&AclKey::Token(accessor.clone()))?.value {
            AclObject::Token(token) => Some(token),
            _ => None,
        }
    }

    /// A token by its secret, expired or not.
    pub fn token_by_secret(&self, secret: &TokenSecret) -> Option<&AclToken> {
        self.token(self.secrets.get(&SecretHash::of(secret))?)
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
        self.objects().filter_map(move |object| match &object.value {
            AclObject::BindingRule(rule) if rule.auth_method.eq_ignore_ascii_case(method) => Some(rule),
            _ => None,
        })
    }

    /// The tokens that have expired, oldest first.
    pub fn expired_tokens(&self, now: Timestamp) -> impl Iterator<Item = &AclId> {
        self.expiring.iter().take_while(move |(expires, _)| *expires <= now).map(|(_, accessor)| accessor)
    }

    /// When the next token expires.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.expiring.iter().next().map(|(expires, _)| *expires)
    }

    /// When the first token was made; 0 when none was.
    pub fn bootstrapped(&self) -> Index {
        self.bootstrapped
    }

    /// Whether there is a token that somebody could show, besides the anonymous one.
    pub fn has_tokens(&self) -> bool {
        self.secrets.values().any(|accessor| *accessor != ANONYMOUS_TOKEN)
    }

    /// All rules that a token has in a datacenter, with their sources.
    pub fn rules_of<'a>(&'a self, token: &'a AclToken, datacenter: &'a str) -> Vec<GrantedRules<'a>> {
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
            AclObject::AuthMethod(_) | AclObject::BindingRule(_) | AclObject::Admission(_) => {}
        }
        self.objects.insert(key, Arc::new(object));
    }

    fn remove_object(&mut self, key: &AclKey) -> bool {
        let Some(old) = self.objects.remove(key) else { return false };
        match &old.value {
            AclObject::Policy(policy) => drop(self.names.remove(&(NamedKind::Policy, FoldedName::new(&policy.name)))),
            AclObject::Role(role) => drop(self.names.remove(&(NamedKind::Role, FoldedName::new(&role.name)))),
            AclObject::Token(token) => {
                self.secrets.remove(&token.secret.hash());
                if let Some(expires) = token.expires {
                    self.expiring.remove(&(expires, token.accessor.clone()));
                }
            }
            AclObject::AuthMethod(_) | AclObject::BindingRule(_) | AclObject::Admission(_) => {}
        }
        true
    }

    /// What goes with an auth method: its binding rules, and the tokens that were made by it.
    fn dependents_of(&self, method: &str) -> Vec<AclKey> {
        let is_method = |name: &SmolStr| name.eq_ignore_ascii_case(method);
        let depends = |object: &&Versioned<AclObject>| match &object.value {
            AclObject::BindingRule(rule) => is_method(&rule.auth_method),
            AclObject::Token(token) => token.auth_method.as_ref().is_some_and(is_method),
            AclObject::Policy(_) | AclObject::Role(_) | AclObject::AuthMethod(_) | AclObject::Admission(_) => false,
        };
        self.objects().filter(depends).map(|object| object.value.key()).collect()
    }

    /// Why an object cannot be stored, if another one is in its way.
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
            AclObject::Token(token) => {
                let holder = self.secrets.get(&token.secret.hash());
                let is_taken = holder.is_some_and(|accessor| *accessor != token.accessor);
                is_taken.then_some(AclRefusal::SecretTaken).or_else(|| self.lacks_method(token.auth_method.as_ref()?))
            }
            AclObject::BindingRule(rule) => self.lacks_method(&rule.auth_method),
            AclObject::AuthMethod(_) | AclObject::Admission(_) => None,
        }
    }

    /// Refuses what was made for an auth method that is gone by now: nobody would remove it with the method, and it would
    /// count for the next one of that name.
    fn lacks_method(&self, name: &str) -> Option<AclRefusal> {
        self.auth_method(name).is_none().then(|| AclRefusal::Missing(AclKey::AuthMethod(FoldedName::new(name))))
    }
}

impl StateChange<'_> {
    /// Applies a change, or refuses it with a reason; nothing is touched then.
    pub(super) fn change_acl(&mut self, change: &AclChange) -> Result<(), AclRefusal> {
        match change {
            AclChange::Put { object, is_new } => {
                let key = object.key();
                match (is_new, self.state.acl.object(&key)) {
                    // The name of an auth method is the user's: whoever writes it means that one, whether it is there or not.
                    (true, Some(_)) if !matches!(object, AclObject::AuthMethod(_)) => {
                        return Err(AclRefusal::AccessorTaken);
                    }
                    (false, None) => return Err(AclRefusal::Missing(key)),
                    _ => {}
                }
                if let Some(refusal) = self.state.acl.conflict(object) {
                    return Err(refusal);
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
            AclChange::Copy { put, removed } => {
                removed.iter().for_each(|key| self.remove_acl_object(key));
                // What is in the way of a copy was made here while nobody knew of the other: the primary's stays.
                put.iter().for_each(|object| self.put_acl_copy(object));
            }
            AclChange::Admit { primary, admission } => return self.admit_datacenter(primary, admission),
            AclChange::HashGlobalSecrets => self.hash_global_secrets(),
        }
        Ok(())
    }

    fn put_acl_object(&mut self, object: &AclObject) {
        let old = self.state.acl.object(&object.key());
        if old.is_some_and(|old| old.value == *object) {
            return;
        }
        let created = old.map_or(self.index, |old| old.created);
        self.state.acl.insert_object(Versioned { value: object.clone(), created, modified: self.index });
        if object.has_global_secret() {
            self.state.acl.secrets_hashed = Index(0);
        }
        self.touched.insert(Topic::Acl);
    }

    fn put_acl_copy(&mut self, object: &AclObject) {
        let in_the_way = match object {
            AclObject::Policy(policy) => {
                self.state.acl.policy_named(&policy.name).map(|held| AclKey::Policy(held.id.clone()))
            }
            AclObject::Role(role) => self.state.acl.role_named(&role.name).map(|held| AclKey::Role(held.id.clone())),
            AclObject::Token(token) => self.state.acl.secrets.get(&token.secret.hash()).cloned().map(AclKey::Token),
            AclObject::AuthMethod(_) | AclObject::BindingRule(_) | AclObject::Admission(_) => None,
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
            self.remove_admissions_by(accessor);
        }
        if self.state.acl.remove_object(key) {
            self.touched.insert(Topic::Acl);
        }
    }
}

impl State {
    /// The objects of access control.
    pub fn acl(&self) -> &AclTable {
        &self.acl
    }

    /// What the bearer of a token may do in this datacenter at this time; `None` when there is no such token. Whoever shows
    /// none has the rights of the anonymous token, which need not be there.
    pub fn authorize(&self, secret: &TokenSecret, scope: &AccessScope, now: Timestamp) -> Option<TokenAuthority> {
        let token = self.acl.token_by_secret(secret).filter(|token| token.expires.is_none_or(|expires| now < expires));
        let is_anonymous = *secret == TokenSecret::ANONYMOUS;
        if token.is_none() && !is_anonymous {
            return None;
        }
        Some(self.acl.resolve(token, secret.clone(), scope))
    }
}

mod login;

#[cfg(test)]
mod tests;
