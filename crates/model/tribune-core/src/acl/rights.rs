//! The merged rules of one caller and the access decisions derived from them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::permission::{Access, Permission};
use super::rule::{AccessLevel, Resource, Rule};
use crate::ids::FoldedName;

/// The policy that applies when no rule matches (`acl.default_policy`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DefaultPolicy {
    /// Allows everything except ACL management and snapshots.
    #[default]
    Allow,
    /// Denies everything.
    Deny,
}

impl DefaultPolicy {
    /// Returns the name used in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
        }
    }
}

/// A caller's effective permissions: the merged rules of a token's policies, roles and identities. Policy order is
/// irrelevant.
///
/// One rule decides for each name: the exact match, else the longest matching prefix, else [`DefaultPolicy`].
///
/// A rule grants access to a name in its exact case only. Where lookups ignore case, it restricts every spelling:
/// `service "bank" { policy = "deny" }` also denies `BANK`, which would resolve as `bank`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    default: DefaultPolicy,
    /// Indexed by resource discriminant.
    rules: [ResourceRules; Resource::ALL.len()],
    /// The rules with folded names, for the case-insensitive resources that have a rule whose name is not folded.
    folded: BTreeMap<Resource, ResourceRules>,
    digest: u64,
}

/// The rules for one resource. Names are case-sensitive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct ResourceRules {
    exact: BTreeMap<SmolStr, AccessLevel>,
    prefixes: BTreeMap<SmolStr, AccessLevel>,
}

impl Rights {
    /// Merges rules. Among rules for the same name or prefix, the highest precedence wins.
    pub fn new<'a>(default: DefaultPolicy, rules: impl IntoIterator<Item = &'a Rule>) -> Self {
        let mut merged: [ResourceRules; Resource::ALL.len()] = Default::default();
        for rule in rules {
            merged[rule.resource as usize].add_rule(rule);
        }
        let services = Resource::Service as usize;
        let intentions = Resource::Intention as usize;
        let implied = merged[services].implied_intentions();
        merged[intentions].add_missing(implied);
        let mut hasher = DefaultHasher::new();
        (default, &merged).hash(&mut hasher);
        let case_insensitive = Resource::ALL.into_iter().zip(&merged).filter(|(resource, _)| resource.ignores_case());
        let folded = case_insensitive.filter_map(|(resource, rules)| Some((resource, rules.to_folded()?))).collect();
        Self { default, rules: merged, folded, digest: hasher.finish() }
    }

    /// Returns a hash that is equal for equal rights and rarely collides otherwise.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the policy that applies when no rule matches.
    pub fn default_policy(&self) -> DefaultPolicy {
        self.default
    }

    /// Returns the merged rules. Passing them to [`Rights::new`] yields equal rights.
    pub fn rules(&self) -> impl Iterator<Item = Rule> {
        Resource::ALL.into_iter().zip(&self.rules).flat_map(|(resource, rules)| rules.to_rules(resource))
    }

    /// Whether `access` to a name is allowed.
    pub fn allows(&self, resource: Resource, name: &str, access: Access) -> bool {
        if resource == Resource::Intention && name == "*" {
            return self.allows_all_intentions(access);
        }
        self.allows_spelling(resource, name, access)
            && self.folded_rule(resource, name).is_none_or(|rule| rule.level.includes(access))
    }

    /// Whether `access` may be allowed to some spelling of a folded name. `false` means that it is allowed to none.
    pub fn may_allow_any_spelling(&self, resource: Resource, name: &FoldedName, access: Access) -> bool {
        match self.folded.get(&resource) {
            Some(folded) => {
                folded.level_of(name.as_str()).map_or(self.default == DefaultPolicy::Allow, |it| it.includes(access))
            }
            None => self.allows(resource, name.as_str(), access),
        }
    }

    /// Whether rules allow reading every name of a resource, without relying on the default policy.
    pub fn grants_reading_all(&self, resource: Resource) -> bool {
        let rules = &self.rules[resource as usize];
        rules.prefixes.contains_key("") && rules.levels().all(|level| level.includes(Access::Read))
    }

    /// Whether every name that starts with `prefix` may be read, by a rule or by the default policy.
    pub fn reads_all_below(&self, resource: Resource, prefix: &str) -> bool {
        self.reads_prefix(resource, prefix)
            && self.rules[resource as usize].below(prefix).all(|level| level.includes(Access::Read))
    }

    /// Returns prefixes that cover the folded form of every name that may not be read, and possibly others.
    pub(crate) fn unreadable_prefixes(&self, resource: Resource) -> Vec<FoldedName> {
        if !self.reads_prefix(resource, "") {
            return vec![FoldedName::new("")];
        }
        let denying = self.rules[resource as usize].to_rules(resource).filter(|it| !it.level.includes(Access::Read));
        // Beyond ASCII, the lowercase form of a letter can depend on what follows it.
        denying.map(|rule| FoldedName::new(&rule.name.chars().take_while(char::is_ascii).collect::<String>())).collect()
    }

    /// Whether some name that starts with `prefix` may be read.
    pub fn reads_any_below(&self, resource: Resource, prefix: &str) -> bool {
        self.reads_prefix(resource, prefix)
            || self.rules[resource as usize].below(prefix).any(|level| level.includes(Access::Read))
    }

    /// Returns the shortest prefix of `key` with which no key rule starts, so that one rule decides for all keys under
    /// it. Returns `None` if a rule starts with the whole key.
    pub(crate) fn uniform_key_prefix<'a>(&self, key: &'a str) -> Option<&'a str> {
        self.rules[Resource::Key as usize].uniform_prefix(key)
    }

    /// Returns a prefix of `name` under which every [plain](FoldedName::is_plain) name may be read, if it finds one.
    pub(crate) fn readable_prefix<'a>(&self, resource: Resource, name: &'a str) -> Option<&'a str> {
        if !FoldedName::is_plain(name) || !self.allows(resource, name, Access::Read) {
            return None;
        }
        let prefix = self.rules[resource as usize].uniform_prefix(name)?;
        match self.folded.get(&resource) {
            // Both are prefixes of the name, so this is the longer one.
            Some(folded) => Some(folded.uniform_prefix(name)?.max(prefix)),
            None => Some(prefix),
        }
    }

    /// Whether the names that start with `prefix` and have no rule of their own may be read.
    fn reads_prefix(&self, resource: Resource, prefix: &str) -> bool {
        match self.rules[resource as usize].longest_prefix(prefix) {
            Some((_, level)) => level.includes(Access::Read),
            None => self.default == DefaultPolicy::Allow,
        }
    }

    /// Whether the rule for a name in exactly this letter case allows `access`.
    fn allows_spelling(&self, resource: Resource, name: &str, access: Access) -> bool {
        match self.rules[resource as usize].level_of(name) {
            Some(level) => level.includes(access),
            // Without a rule of their own, mesh and peering fall back to the operator rule.
            None if matches!(resource, Resource::Mesh | Resource::Peering) => {
                self.allows(Resource::Operator, name, access)
            }
            None => self.default == DefaultPolicy::Allow && resource != Resource::Acl,
        }
    }

    /// Returns whether all keys under `prefix` may be deleted: the prefix is writable and no rule beneath it grants
    /// less.
    pub fn allows_write_below(&self, prefix: &str) -> bool {
        let keys = &self.rules[Resource::Key as usize];
        let on_prefix = keys.longest_prefix(prefix).map(|(_, level)| level);
        let is_write = |level: AccessLevel| level == AccessLevel::Write;
        on_prefix.map_or(self.default == DefaultPolicy::Allow, is_write) && keys.below(prefix).all(is_write)
    }

    /// Returns whether `permission` is granted.
    pub fn include(&self, permission: &Permission) -> bool {
        self.allows(permission.resource, &permission.name, permission.access)
    }

    /// Returns the rule that decides access to a name, or `None` if the default policy does.
    pub fn deciding_rule(&self, resource: Resource, name: &str) -> Option<Rule> {
        let rules = &self.rules[resource as usize];
        let restricts = |folded: &Rule| {
            let is_lost = |access| self.allows_spelling(resource, name, access) && !folded.level.includes(access);
            is_lost(Access::Read) || is_lost(Access::Write)
        };
        match self.folded_rule(resource, name).filter(restricts) {
            Some(folded) => rules.to_rules(resource).find(|rule| fold_rule(rule) == folded),
            None => rules.rule_for(resource, name),
        }
    }

    /// The rule for a name when the case of both is ignored. `None` also if that is the rule for its exact spelling.
    fn folded_rule(&self, resource: Resource, name: &str) -> Option<Rule> {
        let rules = match self.folded.get(&resource) {
            Some(folded) => folded,
            None if resource.ignores_case() && !FoldedName::is_plain(name) => &self.rules[resource as usize],
            None => return None,
        };
        rules.rule_for(resource, FoldedName::new(name).as_str())
    }

    /// Reading all intentions requires read access to any one; writing them requires write access to every one.
    fn allows_all_intentions(&self, access: Access) -> bool {
        let mut levels = self.rules[Resource::Intention as usize].levels();
        match access {
            Access::Write => self.default == DefaultPolicy::Allow && levels.all(|level| level.includes(access)),
            Access::Read | Access::List => {
                self.default == DefaultPolicy::Allow || levels.any(|level| level.includes(Access::Read))
            }
        }
    }
}

impl ResourceRules {
    fn add_rule(&mut self, rule: &Rule) {
        let table = if rule.is_prefix { &mut self.prefixes } else { &mut self.exact };
        let level = table.entry(rule.name.clone()).or_insert(rule.level);
        *level = rule.level.max(*level);
    }

    fn to_rules(&self, resource: Resource) -> impl Iterator<Item = Rule> {
        let exact = self.exact.iter().map(move |(name, level)| Rule::exact(resource, name.clone(), *level));
        exact.chain(self.prefixes.iter().map(move |(name, level)| Rule::prefix(resource, name.clone(), *level)))
    }

    /// Returns these rules with folded names, or `None` if all names are already folded.
    fn to_folded(&self) -> Option<Self> {
        if self.exact.keys().chain(self.prefixes.keys()).all(|name| FoldedName::is_plain(name)) {
            return None;
        }
        let mut folded = Self::default();
        // The tables do not store the resource.
        self.to_rules(Resource::Service).for_each(|rule| folded.add_rule(&fold_rule(&rule)));
        Some(folded)
    }

    fn rule_for(&self, resource: Resource, name: &str) -> Option<Rule> {
        if let Some((name, level)) = self.exact.get_key_value(name) {
            return Some(Rule::exact(resource, name.clone(), *level));
        }
        self.longest_prefix(name).map(|(prefix, level)| Rule::prefix(resource, prefix.clone(), level))
    }

    fn level_of(&self, name: &str) -> Option<AccessLevel> {
        self.exact.get(name).copied().or_else(|| self.longest_prefix(name).map(|(_, level)| level))
    }

    /// Returns the intention rules that service rules imply when they specify none.
    fn implied_intentions(&self) -> Self {
        let implied = |table: &BTreeMap<SmolStr, AccessLevel>| {
            let weaker = |level: AccessLevel| if level == AccessLevel::Deny { level } else { AccessLevel::Read };
            table.iter().map(|(name, level)| (name.clone(), weaker(*level))).collect()
        };
        Self { exact: implied(&self.exact), prefixes: implied(&self.prefixes) }
    }

    fn add_missing(&mut self, others: Self) {
        for (own, others) in [(&mut self.exact, others.exact), (&mut self.prefixes, others.prefixes)] {
            for (name, level) in others {
                own.entry(name).or_insert(level);
            }
        }
    }

    /// Returns the longest prefix of `name` that has a rule.
    ///
    /// Every prefix of a string sorts before it, and everything between the two also starts with that prefix. So the
    /// greatest entry up to the string is either the match or starts with it, and a few steps suffice regardless of the
    /// name's length.
    fn longest_prefix(&self, name: &str) -> Option<(&SmolStr, AccessLevel)> {
        let mut text = name;
        loop {
            let up_to = (Bound::Unbounded, Bound::Included(text));
            let (found, level) = self.prefixes.range::<str, _>(up_to).next_back()?;
            if text.starts_with(found.as_str()) {
                return Some((found, *level));
            }
            text = common_beginning(text, found);
        }
    }

    /// Returns the shortest prefix of `name` with which no rule starts, or `None` if a rule starts with the whole name.
    fn uniform_prefix<'a>(&self, name: &'a str) -> Option<&'a str> {
        let mut shared = 0;
        for table in [&self.exact, &self.prefixes] {
            // In sorted order, a neighbor has the longest beginning in common with the name.
            let before = table.range::<str, _>((Bound::Unbounded, Bound::Excluded(name))).next_back();
            let after = table.range::<str, _>((Bound::Included(name), Bound::Unbounded)).next();
            for (neighbor, _) in before.into_iter().chain(after) {
                shared = shared.max(common_beginning(name, neighbor).len());
            }
        }
        let differing = name[shared..].chars().next()?;
        Some(&name[..shared + differing.len_utf8()])
    }

    /// Returns the levels of all rules whose names start with `prefix`, including `prefix` itself.
    fn below(&self, prefix: &str) -> impl Iterator<Item = AccessLevel> {
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let beneath = move |table: &'_ BTreeMap<SmolStr, AccessLevel>| -> Vec<AccessLevel> {
            let rules = table.range::<str, _>(from).take_while(|(name, _)| name.starts_with(prefix));
            rules.map(|(_, level)| *level).collect()
        };
        beneath(&self.exact).into_iter().chain(beneath(&self.prefixes))
    }

    fn levels(&self) -> impl Iterator<Item = AccessLevel> {
        self.exact.values().chain(self.prefixes.values()).copied()
    }
}

fn fold_rule(rule: &Rule) -> Rule {
    Rule { name: FoldedName::new(&rule.name).as_str().into(), ..rule.clone() }
}

/// Returns the longest common prefix of two strings.
fn common_beginning<'a>(text: &'a str, other: &str) -> &'a str {
    let common_len = text.bytes().zip(other.bytes()).take_while(|(a, b)| a == b).count();
    let end = (0..=common_len).rev().find(|&end| text.is_char_boundary(end)).unwrap_or_default();
    &text[..end]
}

#[cfg(test)]
mod tests;
