//! Explanations of access decisions, and previews of a policy change's effect on tokens.

mod holders;

use super::{AccessScope, AclTable, GrantedRules};
use crate::acl::{
    Access, AccessLevel, AclObject, AclPolicy, AclToken, DefaultPolicy, Permission, Resource, Rights, Rule,
};
use crate::ids::Index;
use crate::model::Versioned;
use crate::time::Timestamp;

use holders::RuleVerdict;
pub use holders::{PermissionHolder, PermissionHolders};

/// A suffix that turns a prefix into a probe name with no rule of its own. No real name ends with it.
const ANY_REST: char = char::MAX;

/// The explanation of an access decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessExplanation<'a> {
    /// Whether access is allowed.
    pub is_allowed: bool,
    /// The rule that decided; `None` when that was the default policy.
    pub rule: Option<Rule>,
    /// The sources of that rule.
    pub sources: Vec<GrantedRules<'a>>,
    /// The smallest change that would reverse the decision.
    pub remedy: RuleRemedy,
}

/// A suggested rule change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleRemedy {
    /// Add this rule to any of the token's policies.
    Add(Rule),
    /// Replace the first rule with the second, because it would override any added rule for the same name.
    Replace(Rule, Rule),
}

/// The effect of a policy change on one token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RightsChange<'a> {
    /// The token.
    pub token: &'a AclToken,
    /// The access that the token would gain.
    pub gained: Vec<ChangedAccess>,
    /// The access that the token would lose.
    pub lost: Vec<ChangedAccess>,
}

/// Access to a name, or to all names under a prefix that have no rule of their own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangedAccess {
    /// The permission, whose name may be a prefix.
    pub permission: Permission,
    /// Whether the name is a prefix.
    pub is_prefix: bool,
}

impl AclTable {
    /// Explains a decision for a token, or for an anonymous caller if `token` is `None`.
    pub fn explain<'a>(
        &'a self,
        token: Option<&'a AclToken>,
        scope: &'a AccessScope,
        permission: &Permission,
    ) -> AccessExplanation<'a> {
        let granted = token.map(|token| self.rules_of(token, scope.datacenter.as_str())).unwrap_or_default();
        let rules = granted.iter().flat_map(|granted| granted.rules.iter());
        let RuleVerdict { is_allowed, rule } = decide(scope.default, rules, permission);
        let sources = rule.as_ref().map(|rule| sources_of(rule, granted)).unwrap_or_default();
        AccessExplanation { is_allowed, remedy: remedy(permission, rule.as_ref(), is_allowed), rule, sources }
    }

    /// Returns the effect of storing `policy` on each token, omitting expired and unaffected tokens.
    pub fn preview_policy(&self, policy: &AclPolicy, scope: &AccessScope, now: Timestamp) -> Vec<RightsChange<'_>> {
        let old = self.policy(&policy.id);
        let rules: Vec<&Rule> = old.into_iter().flat_map(|old| &old.rules).chain(&policy.rules).collect();
        let mut after = self.clone();
        let created = Index(0);
        let modified = Index(0);
        after.insert_object(Versioned { value: AclObject::Policy(policy.clone()), created, modified });

        let tokens = self.objects().filter_map(|object| match &object.value {
            AclObject::Token(token) if token.expires.is_none_or(|expires| now < expires) => Some(token),
            _ => None,
        });

        let rights = |table: &Self, token: &AclToken| {
            let granted = table.rules_of(token, scope.datacenter.as_str());
            Rights::new(scope.default, granted.iter().flat_map(|granted| granted.rules.iter()))
        };
        let changes = tokens.map(|token| compare_rights(token, &rules, &rights(self, token), &rights(&after, token)));
        changes.filter(|change| !change.gained.is_empty() || !change.lost.is_empty()).collect()
    }
}

fn decide<'a>(
    default: DefaultPolicy,
    rules: impl IntoIterator<Item = &'a Rule>,
    permission: &Permission,
) -> RuleVerdict {
    let rights = Rights::new(default, rules);
    let rule = rights.deciding_rule(permission.resource, &permission.name).or_else(|| match permission.resource {
        Resource::Mesh | Resource::Peering => rights.deciding_rule(Resource::Operator, ""),
        _ => None,
    });
    RuleVerdict { is_allowed: rights.include(permission), rule }
}

/// Returns the sources of `rule`. Service rules imply intention rules unless those are explicit.
fn sources_of<'a>(rule: &Rule, granted: Vec<GrantedRules<'a>>) -> Vec<GrantedRules<'a>> {
    let is_named = granted.iter().any(|granted| granted.rules.contains(rule));
    let is_source = |other: &Rule| {
        if is_named {
            other == rule
        } else {
            rule.resource == Resource::Intention
                && other.resource == Resource::Service
                && (&other.name, other.is_prefix) == (&rule.name, rule.is_prefix)
        }
    };
    granted.into_iter().filter(|granted| granted.rules.iter().any(is_source)).collect()
}

fn remedy(permission: &Permission, decided: Option<&Rule>, is_allowed: bool) -> RuleRemedy {
    let level = if is_allowed {
        AccessLevel::Deny
    } else {
        match permission.access {
            Access::Read => AccessLevel::Read,
            Access::List => AccessLevel::List,
            Access::Write => AccessLevel::Write,
        }
    };
    let suggested = Rule::exact(permission.resource, permission.name.clone(), level);
    match decided {
        // Deny takes precedence for a name, so adding a rule would not help.
        Some(rule) if rule.level == AccessLevel::Deny && Rule { level, ..rule.clone() } == suggested => {
            RuleRemedy::Replace(rule.clone(), suggested)
        }
        _ => RuleRemedy::Add(suggested),
    }
}

/// Compares access for every name that the old or new rules mention.
fn compare_rights<'a>(token: &'a AclToken, rules: &[&Rule], before: &Rights, after: &Rights) -> RightsChange<'a> {
    let mut change = RightsChange { token, gained: Vec::new(), lost: Vec::new() };
    // Most tokens do not have the policy, and it can have tens of thousands of rules.
    if before == after {
        return change;
    }

    for rule in rules {
        let mut probe = rule.name.to_string();
        if rule.is_prefix {
            probe.push(ANY_REST);
        }

        for access in [Access::Read, Access::List, Access::Write] {
            if access == Access::List && rule.resource != Resource::Key {
                continue;
            }
            let allows = |rights: &Rights| rights.allows(rule.resource, &probe, access);
            let changed = match (allows(before), allows(after)) {
                (false, true) => &mut change.gained,
                (true, false) => &mut change.lost,
                _ => continue,
            };
            let permission = Permission::new(rule.resource, rule.name.clone(), access);
            changed.push(ChangedAccess { permission, is_prefix: rule.is_prefix });
        }
    }

    for list in [&mut change.gained, &mut change.lost] {
        list.sort();
        list.dedup();
    }
    change
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{AclId, Grants, TokenSecret};
    use crate::ids::DatacenterName;

    fn id(number: u8) -> AclId {
        AclId::new(&format!("6ba7b810-9dad-11d1-80b4-00c04fd4{number:04}")).unwrap()
    }

    fn policy(rules: Vec<Rule>) -> AclPolicy {
        AclPolicy {
            id: id(1),
            name: "ops".into(),
            description: String::new(),
            text: String::new(),
            rules,
            datacenters: vec![],
        }
    }

    fn table(rules: Vec<Rule>) -> AclTable {
        let token = AclToken {
            accessor: id(2),
            secret: TokenSecret::new("s").into(),
            description: String::new(),
            roles: vec![],
            grants: Grants { policies: vec![id(1)], ..Grants::default() },
            is_local: false,
            auth_method: None,
            created: Timestamp(0),
            expires: None,
            origin: Default::default(),
        };

        let mut table = AclTable::default();
        for value in [AclObject::Policy(policy(rules)), AclObject::Token(token)] {
            table.insert_object(Versioned { value, created: Index(1), modified: Index(1) });
        }
        table
    }

    fn scope() -> AccessScope {
        AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny }
    }

    #[test]
    fn explanation_includes_deciding_rule_and_remedy() {
        use AccessLevel::{Deny, Read, Write};
        let below = Rule::prefix(Resource::Key, "a/", Read);
        let one = Rule::exact(Resource::Key, "a/x", Deny);
        let acl = table(vec![below.clone(), one.clone()]);
        let add = |name: &str, level| RuleRemedy::Add(Rule::exact(Resource::Key, name, level));
        for (name, access, allowed, rule, remedy) in [
            ("a/b", Access::Read, true, Some(&below), add("a/b", Deny)),
            ("a/b", Access::Write, false, Some(&below), add("a/b", Write)),
            ("b", Access::Read, false, None, add("b", Read)),
            (
                "a/x",
                Access::Read,
                false,
                Some(&one),
                RuleRemedy::Replace(one.clone(), Rule::exact(Resource::Key, "a/x", Read)),
            ),
        ] {
            let scope = scope();
            let permission = Permission::new(Resource::Key, name, access);
            let explained = acl.explain(acl.token(&id(2)), &scope, &permission);
            assert_eq!((explained.is_allowed, explained.rule.as_ref()), (allowed, rule), "{permission}");
            assert_eq!(
                (explained.sources.len(), explained.remedy),
                (usize::from(rule.is_some()), remedy),
                "{permission}"
            );
        }
    }

    #[test]
    fn policy_update_revokes_and_grants_access() {
        use AccessLevel::{Read, Write};
        let acl = table(vec![Rule::prefix(Resource::Key, "a/", Write), Rule::exact(Resource::Acl, "", Read)]);
        let new = policy(vec![Rule::prefix(Resource::Key, "a/", Read), Rule::exact(Resource::Acl, "", Write)]);
        let changes = acl.preview_policy(&new, &scope(), Timestamp(0));
        let texts = |list: &[ChangedAccess]| list.iter().map(|it| it.permission.to_string()).collect::<Vec<_>>();
        assert_eq!(texts(&changes[0].gained), ["'acl:write'"]);
        assert_eq!(texts(&changes[0].lost), ["'key:list' on \"a/\"", "'key:write' on \"a/\""]);
        let same = policy(acl.policy(&id(1)).unwrap().rules.clone());
        assert_eq!(acl.preview_policy(&same, &scope(), Timestamp(0)), []);
    }
}
