//! The reverse of an explanation: the tokens, roles, policies and binding rules that have a permission.
//!
//! [`Rights`](crate::acl::Rights) makes every decision. It gets only the rules that can bear on the permission, so
//! that a large policy is read once, and the many tokens that are left with the same few rules share one decision.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{decide, sources_of};
use crate::acl::{
    ANONYMOUS_TOKEN, AclId, AclObject, AclPolicy, AclRole, AclToken, BindName, BindType, BindingRule, Permission,
    PolicyTemplate, Resource, Rule,
};
use crate::federation::matches_cased_pattern;
use crate::ids::FoldedName;
use crate::state::acl::{AccessScope, AclTable, GrantSource, GrantedRules};
use crate::time::Timestamp;

/// Everything in a datacenter that has a permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PermissionHolders<'a> {
    /// Whether the default policy allows it to whoever has no rule for it.
    pub is_default: bool,
    /// Whether a request without a token has it.
    pub is_anonymous_allowed: bool,
    /// The unexpired tokens, including those of the hosts' operators. Those of people come first, ordered by name.
    pub tokens: Vec<PermissionHolder<'a, &'a AclToken>>,
    /// The roles with a rule that allows it. Another rule of a token can override that.
    pub roles: Vec<PermissionHolder<'a, &'a AclRole>>,
    /// The policies with such a rule.
    pub policies: Vec<PermissionHolder<'a, &'a AclPolicy>>,
    /// The binding rules that can give a login such a rule, each with the name that it then binds.
    pub binding_rules: Vec<(&'a BindingRule, String)>,
}

/// An object that has a permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PermissionHolder<'a, T> {
    /// The object.
    pub object: T,
    /// The rule that allows it, or `None` if the default policy does.
    pub rule: Option<Rule>,
    /// The sources of that rule.
    pub sources: Vec<GrantedRules<'a>>,
}

/// A decision, with the rule that has made it.
#[derive(Debug, Clone)]
pub(super) struct RuleVerdict {
    pub(super) is_allowed: bool,
    /// `None` for the default policy.
    pub(super) rule: Option<Rule>,
}

/// The search for the holders of one permission.
struct HolderSearch<'a> {
    scope: &'a AccessScope,
    permission: &'a Permission,
    folded_name: FoldedName,
    /// The relevant rules of each policy so far.
    of_policies: BTreeMap<&'a AclId, Vec<Rule>>,
    /// The decision for each set of relevant rules so far.
    verdicts: BTreeMap<Vec<Rule>, RuleVerdict>,
}

impl AclTable {
    /// Returns everything that has a permission in a datacenter at `now`.
    pub fn holders_of<'a>(
        &'a self,
        permission: &'a Permission,
        scope: &'a AccessScope,
        now: Timestamp,
    ) -> PermissionHolders<'a> {
        let mut search = HolderSearch {
            scope,
            permission,
            folded_name: FoldedName::new(&permission.name),
            of_policies: BTreeMap::new(),
            verdicts: BTreeMap::new(),
        };
        let mut holders = PermissionHolders {
            is_default: decide(scope.default, [], permission).is_allowed,
            is_anonymous_allowed: self.explain(self.token(&ANONYMOUS_TOKEN), scope, permission).is_allowed,
            tokens: Vec::new(),
            roles: Vec::new(),
            policies: Vec::new(),
            binding_rules: Vec::new(),
        };

        let datacenter = scope.datacenter.as_str();
        let operators = self.hosts.operators.values().map(|operator| &operator.token);
        for object in self.objects().chain(operators) {
            match &object.value {
                AclObject::Token(token) if token.expires.is_none_or(|expires| now < expires) => {
                    holders.tokens.extend(search.holder(token, self.rules_of(token, datacenter)));
                }
                AclObject::Role(role) => {
                    let granted = self.rules_granted_by(None, &role.grants, datacenter).collect();
                    holders.roles.extend(search.holder(role, granted).filter(|it| it.rule.is_some()));
                }
                AclObject::Policy(policy) if policy.counts_in(datacenter) => {
                    let rules = Cow::Borrowed(policy.rules.as_slice());
                    let granted = vec![GrantedRules { role: None, source: GrantSource::Policy(policy), rules }];
                    holders.policies.extend(search.holder(policy, granted).filter(|it| it.rule.is_some()));
                }
                AclObject::Token(_)
                | AclObject::Policy(_)
                | AclObject::AuthMethod(_)
                | AclObject::BindingRule(_)
                | AclObject::Invitation(_)
                | AclObject::Admission(_) => {}
            }
        }
        holders.tokens.sort_by_key(|holder| {
            let token: &'a AclToken = holder.object;
            (token.person().is_none(), token.person().map(|person| &person.name), &token.description)
        });

        for object in self.binding_rules() {
            if let AclObject::BindingRule(rule) = &object.value {
                let names = search.names_bound_by(rule, &holders);
                holders.binding_rules.extend(names.into_iter().map(|name| (rule, name)));
            }
        }
        holders
    }
}

impl<'a> HolderSearch<'a> {
    /// Returns `object` with the reason if its rules, or else the default policy, allow the permission.
    fn holder<T>(&mut self, object: T, mut granted: Vec<GrantedRules<'a>>) -> Option<PermissionHolder<'a, T>> {
        for granted in &mut granted {
            granted.rules = Cow::Owned(self.relevant_rules(granted));
        }
        let rules: Vec<Rule> = granted.iter().flat_map(|granted| granted.rules.iter().cloned()).collect();
        let known = self.verdicts.entry(rules);
        let verdict = known.or_insert_with_key(|rules| decide(self.scope.default, rules, self.permission));
        if !verdict.is_allowed {
            return None;
        }
        let sources = verdict.rule.as_ref().map(|rule| sources_of(rule, granted)).unwrap_or_default();
        Some(PermissionHolder { object, rule: verdict.rule.clone(), sources })
    }

    fn relevant_rules(&mut self, granted: &GrantedRules<'a>) -> Vec<Rule> {
        let is_relevant = |rule: &&Rule| bears_on(rule, self.permission, &self.folded_name);
        let select = || granted.rules.iter().filter(is_relevant).cloned().collect::<Vec<_>>();
        match granted.source {
            GrantSource::Policy(policy) => self.of_policies.entry(&policy.id).or_insert_with(select).clone(),
            GrantSource::Template(..) => select(),
        }
    }

    /// Returns the names that a binding rule can bind, with suitable claims, and that allow the permission.
    fn names_bound_by(&self, rule: &BindingRule, holders: &PermissionHolders<'_>) -> Vec<String> {
        let Ok(pattern) = (BindName { kind: rule.bind_type, text: &rule.bind_name }).pattern() else {
            return Vec::new();
        };
        let is_bound = |name: &&str| matches_cased_pattern(&pattern.to_ascii_lowercase(), &name.to_ascii_lowercase());
        match rule.bind_type {
            BindType::Role => {
                holders.roles.iter().map(|it| it.object.name.as_str()).filter(is_bound).map(Into::into).collect()
            }
            BindType::Policy => {
                holders.policies.iter().map(|it| it.object.name.as_str()).filter(is_bound).map(Into::into).collect()
            }
            BindType::Service => self.variables_of(PolicyTemplate::Service, rule.bind_type, &rule.bind_name),
            BindType::Node => self.variables_of(PolicyTemplate::Node, rule.bind_type, &rule.bind_name),
            BindType::TemplatedPolicy => {
                let mut names = Vec::new();
                for template in PolicyTemplate::ALL.into_iter().filter(|template| is_bound(&template.as_str())) {
                    if template.needs_name() {
                        let variables = self.variables_of(template, BindType::Service, &rule.template_variable);
                        names.extend(variables.iter().map(|name| format!("{}:{name}", template.as_str())));
                    } else if self.is_allowed_by(template, "") {
                        names.push(template.as_str().to_owned());
                    }
                }
                names
            }
        }
    }

    /// Returns the values of a template's variable that `text` can produce, and with which it allows the permission.
    /// If any value does, it returns the pattern of them all.
    fn variables_of(&self, template: PolicyTemplate, kind: BindType, text: &str) -> Vec<String> {
        let Ok(pattern) = (BindName { kind, text }).pattern() else { return Vec::new() };
        // No identity has this name, so it is allowed only by a rule that does not depend on the name.
        if self.is_allowed_by(template, "\0") {
            return vec![pattern];
        }
        let name = self.permission.name.as_str();
        let candidates = [Some(name), name.strip_suffix("-sidecar-proxy")].into_iter().flatten();
        let is_granting = |name: &&str| {
            kind.accepts(name) && matches_cased_pattern(&pattern, name) && self.is_allowed_by(template, name)
        };
        candidates.filter(is_granting).map(Into::into).collect()
    }

    fn is_allowed_by(&self, template: PolicyTemplate, name: &str) -> bool {
        let verdict = decide(self.scope.default, &template.rules(name), self.permission);
        verdict.is_allowed && verdict.rule.is_some()
    }
}

/// Returns whether a rule may affect the decision about a permission, whose name folds to `folded_name`.
fn bears_on(rule: &Rule, permission: &Permission, folded_name: &FoldedName) -> bool {
    let implying = match permission.resource {
        Resource::Intention => Resource::Service,
        Resource::Mesh | Resource::Peering => Resource::Operator,
        other => other,
    };
    if rule.resource != permission.resource && rule.resource != implying {
        return false;
    }
    let covers = |own: &str, name: &str| if rule.is_prefix { name.starts_with(own) } else { name == own };
    (permission.resource == Resource::Intention && permission.name == "*")
        || covers(&rule.name, &permission.name)
        || (rule.resource.ignores_case() && covers(FoldedName::new(&rule.name).as_str(), folded_name.as_str()))
}

#[cfg(test)]
mod tests;
