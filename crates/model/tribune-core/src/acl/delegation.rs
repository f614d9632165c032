//! The rules that stand in for a token in another datacenter that may not receive its secret. They can only allow
//! reading nodes and services, whatever the sender puts in them. The gateway decides whose rules are accepted.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::{Access, AccessLevel, AclId, DefaultPolicy, Grants, Resource, Rights, Rule, TokenSecret};
use crate::authority::{Authority, TokenAuthority, TokenSource};
use crate::ids::{DatacenterName, FoldedName};
use crate::state::{AccessScope, AclStamp};
use crate::time::Timestamp;

/// The nodes and services that a token may read, by datacenter. A failover can involve any of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DelegatedRules {
    /// The rules for particular datacenters, by lowercase name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) named: BTreeMap<SmolStr, CatalogRules>,
    /// The rules for all other datacenters, or `None` if they are unknown.
    pub(crate) others: Option<CatalogRules>,
    /// `None` if nothing in the primary can change the rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) basis: Option<DelegationBasis>,
    /// Replaces rules that are too many to send. The destination derives them from `basis`, and compares their digest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) digest: Option<u64>,
}

/// What rules were derived from, so that a datacenter with newer ACLs can derive them again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DelegationBasis {
    pub(crate) stamp: AclStamp,
    pub(crate) token: DelegatedToken,
}

/// As much of a token as a datacenter that replicates the global objects needs to resolve it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DelegatedToken {
    Local { roles: Vec<AclId>, grants: Grants },
    Global { accessor: AclId, created: Timestamp },
}

/// The rules for one datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct CatalogRules {
    nodes: ReadableNames,
    services: ReadableNames,
}

/// The rules for one resource, grouped so that each costs little more than its name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
struct ReadableNames {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    read: Vec<SmolStr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    read_prefix: Vec<SmolStr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deny: Vec<SmolStr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deny_prefix: Vec<SmolStr>,
}

impl DelegatedRules {
    /// Returns rules that allow the whole catalog of one datacenter, and say nothing about the others.
    pub fn everything_in(datacenter: &DatacenterName) -> Self {
        let rules = CatalogRules { nodes: ReadableNames::all(), services: ReadableNames::all() };
        Self { others: Some(rules), ..Self::default() }.only_for(datacenter)
    }

    /// Forgets the rules for all datacenters but one.
    #[must_use]
    pub fn only_for(&self, datacenter: &DatacenterName) -> Self {
        let mut named = BTreeMap::new();
        if let Some(rules) = self.rules_in(datacenter) {
            named.insert(datacenter.as_str().to_ascii_lowercase().into(), rules.clone());
        }
        Self { named, others: None, basis: self.basis.clone(), digest: None }
    }

    /// Replaces the rules with a digest of those for one datacenter. Returns `None` if it could not derive them.
    pub fn by_reference(&self, datacenter: &DatacenterName) -> Option<Self> {
        let digest = self.rules_in(datacenter)?.digest();
        Some(Self { basis: Some(self.basis.clone()?), digest: Some(digest), ..Self::default() })
    }

    /// Returns the caller's authority in a datacenter, or `None` if these rules do not cover it.
    pub fn authority_in(self: &Arc<Self>, scope: &AccessScope) -> Option<Authority> {
        Some(Authority::Token(self.authority_with(self.rules_in(&scope.datacenter)?, scope.default)))
    }

    /// Returns the caller's authority in a datacenter where it has the rules `granted`.
    pub(crate) fn authority_with(
        self: &Arc<Self>,
        granted: &CatalogRules,
        default: DefaultPolicy,
    ) -> Arc<TokenAuthority> {
        let mut rules = granted.nodes.to_rules(Resource::Node, default);
        rules.extend(granted.services.to_rules(Resource::Service, default));
        let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &rules));
        let source = TokenSource::Delegated(Arc::clone(self));
        Arc::new(TokenAuthority { source, ..TokenAuthority::configured(TokenSecret::ANONYMOUS, rights) })
    }

    /// Returns the accessor of the token, if the sender says that it is a global one.
    pub(crate) fn global_accessor(&self) -> Option<&AclId> {
        match &self.basis.as_ref()?.token {
            DelegatedToken::Global { accessor, .. } => Some(accessor),
            DelegatedToken::Local { .. } => None,
        }
    }

    pub(crate) fn rules_in(&self, datacenter: &DatacenterName) -> Option<&CatalogRules> {
        self.named.get(datacenter.as_str().to_ascii_lowercase().as_str()).or(self.others.as_ref())
    }
}

impl CatalogRules {
    /// Keeps the rules that decide a read of the catalog, or of only one `service`.
    pub(crate) fn new<'a>(rules: impl Iterator<Item = &'a Rule>, service: Option<&FoldedName>) -> Self {
        let is_relevant = |rule: &&Rule| {
            rule.resource == Resource::Node
                || (rule.resource == Resource::Service && service.is_none_or(|name| may_apply_to(rule, name)))
        };
        let merged = Rights::new(DefaultPolicy::Deny, rules.filter(is_relevant));
        Self {
            nodes: ReadableNames::of(&merged, Resource::Node),
            services: ReadableNames::of(&merged, Resource::Service),
        }
    }

    /// Returns a hash of the rules. If another build computes another one, the newer ACLs decide, as for other rules.
    pub(crate) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

impl ReadableNames {
    fn all() -> Self {
        Self { read_prefix: vec![SmolStr::default()], ..Self::default() }
    }

    fn of(rights: &Rights, resource: Resource) -> Self {
        if rights.grants_reading_all(resource) {
            return Self::all();
        }
        let mut names = Self::default();
        for rule in rights.rules().filter(|rule| rule.resource == resource) {
            let list = match (rule.level.includes(Access::Read), rule.is_prefix) {
                (true, false) => &mut names.read,
                (true, true) => &mut names.read_prefix,
                (false, false) => &mut names.deny,
                (false, true) => &mut names.deny_prefix,
            };
            list.push(rule.name);
        }
        names
    }

    fn to_rules(&self, resource: Resource, default: DefaultPolicy) -> Vec<Rule> {
        let mut rules = Vec::new();
        // As a policy, "allow" would also cover writes and keys. As a rule, it yields to every other rule.
        if default == DefaultPolicy::Allow {
            rules.push(Rule::for_all(resource, AccessLevel::Read));
        }
        for (names, is_prefix, level) in [
            (&self.read, false, AccessLevel::Read),
            (&self.read_prefix, true, AccessLevel::Read),
            (&self.deny, false, AccessLevel::Deny),
            (&self.deny_prefix, true, AccessLevel::Deny),
        ] {
            rules.extend(names.iter().map(|name| Rule { resource, name: name.clone(), is_prefix, level }));
        }
        rules
    }
}

/// Returns whether a rule may apply to some spelling of a service.
fn may_apply_to(rule: &Rule, service: &FoldedName) -> bool {
    let folded = FoldedName::new(&rule.name);
    if !rule.is_prefix {
        return folded == *service;
    }
    // Outside ASCII, how a letter folds can depend on what follows it.
    !rule.name.is_ascii() || service.as_str().starts_with(folded.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(name: &str, default: DefaultPolicy) -> AccessScope {
        AccessScope { datacenter: DatacenterName::new(name).unwrap(), default }
    }

    fn check(rules: &[Rule], default: DefaultPolicy, name: &str) {
        let expected = Rights::new(default, rules);
        for service in [None, Some(FoldedName::new(name))] {
            let others = Some(CatalogRules::new(rules.iter(), service.as_ref()));
            let delegated = Arc::new(DelegatedRules { others, ..DelegatedRules::default() });
            let caller = delegated.authority_in(&scope("dc1", default)).unwrap();
            for resource in [Resource::Node, Resource::Service] {
                let is_allowed = expected.allows(resource, name, Access::Read);
                assert_eq!(caller.allows(resource, name, Access::Read), is_allowed, "{name} {default:?} {rules:?}");
                assert!(!caller.allows(resource, name, Access::Write));
            }
            assert!(!caller.allows(Resource::Key, name, Access::Read));
        }
    }

    #[test]
    fn delegated_rules_allow_the_same_reads_and_nothing_else() {
        let candidates = [
            Rule::for_all(Resource::Service, AccessLevel::Write),
            Rule::for_all(Resource::Service, AccessLevel::Deny),
            Rule::prefix(Resource::Service, "WE", AccessLevel::Deny),
            Rule::exact(Resource::Service, "web", AccessLevel::Write),
            Rule::exact(Resource::Service, "Db", AccessLevel::Read),
            Rule::prefix(Resource::Node, "w", AccessLevel::Write),
            Rule::for_all(Resource::Key, AccessLevel::Write),
        ];
        for subset in 0..(1_u32 << candidates.len()) {
            let chosen = candidates.iter().enumerate().filter(|(bit, _)| subset & (1_u32 << *bit) != 0);
            let rules: Vec<Rule> = chosen.map(|(_, rule)| rule.clone()).collect();
            for name in ["web", "WEB", "west", "db", "Db"] {
                check(&rules, DefaultPolicy::Deny, name);
                check(&rules, DefaultPolicy::Allow, name);
            }
        }
    }

    #[test]
    fn rules_for_one_datacenter_do_not_cover_another() {
        let own = scope("dc1", DefaultPolicy::Deny);
        let rules = Arc::new(DelegatedRules::everything_in(&own.datacenter));
        assert!(rules.authority_in(&own).unwrap().may_read_whole_catalog());
        assert_eq!(rules.authority_in(&scope("dc2", DefaultPolicy::Allow)), None);
    }
}
