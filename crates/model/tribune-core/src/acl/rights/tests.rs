//! Tests against Consul's decision tables, and of the prefix lookup against a naive implementation.

use proptest::prelude::*;

use super::*;
use AccessLevel::{Deny, List, Read, Write};

fn keys(default: DefaultPolicy, rules: &[(&str, AccessLevel)]) -> Rights {
    let rules: Vec<_> = rules
        .iter()
        .map(|(name, level)| match name.strip_suffix('*') {
            Some(prefix) => Rule::prefix(Resource::Key, prefix, *level),
            None => Rule::exact(Resource::Key, *name, *level),
        })
        .collect();
    Rights::new(default, &rules)
}

/// Checks the access to each of four keys: `-`, `r`, `l` or `w`.
fn check(rules: &[(&str, AccessLevel)], expected: &str) {
    let rights = keys(DefaultPolicy::Deny, rules);
    let shown = ["a", "a/", "a/b", "a/b/c"].map(|key| {
        let most = [(Access::Write, 'w'), (Access::List, 'l'), (Access::Read, 'r')];
        most.into_iter().find(|(access, _)| rights.allows(Resource::Key, key, *access)).map_or('-', |(_, shown)| shown)
    });
    assert_eq!(shown.iter().collect::<String>(), expected, "{rules:?}");
}

#[test]
fn most_specific_rule_wins() {
    check(&[("a/b", Write)], "--w-");
    check(&[("a/b", Read), ("a/*", Write)], "-wrw");
    check(&[("*", Write), ("a/*", Deny), ("a/b/*", Read)], "w--r");
    check(&[("a/*", Write), ("a/*", Deny)], "----");
    check(&[("a/*", Read), ("a/*", List)], "-lll");
    check(&[("a/b*", Write), ("a/b", Deny)], "---w");
    check(&[], "----");
}

#[test]
fn tree_delete_requires_write_on_the_whole_subtree() {
    let check = |default, rules: &[_], prefix, expected| {
        assert_eq!(keys(default, rules).allows_write_below(prefix), expected, "{rules:?} {prefix:?}");
    };
    use DefaultPolicy::{Allow, Deny as DenyAll};
    check(DenyAll, &[("a/*", Write)], "a/", true);
    check(DenyAll, &[("a/*", Write)], "a/b", true);

    // CVE-2019-12291
    check(DenyAll, &[("a/*", Write)], "a", false);
    check(DenyAll, &[("a/*", Write)], "", false);
    check(DenyAll, &[("a/", Write)], "a/", false);
    check(DenyAll, &[("a/*", Write), ("a/b", Read)], "a/", false);
    check(DenyAll, &[("a/*", Write), ("a/b/*", Deny)], "a/", false);
    check(DenyAll, &[("a/*", Write), ("a/b/*", Deny)], "a/c", true);
    check(Allow, &[], "", true);
    check(Allow, &[("a/b", Read)], "", false);
    check(Allow, &[("a/b", Read)], "b", true);
}

#[test]
fn default_policy_applies_to_all_resources_except_acl() {
    let open = Rights::new(DefaultPolicy::Allow, []);
    let closed = Rights::new(DefaultPolicy::Deny, []);
    for resource in Resource::ALL {
        assert_eq!(open.allows(resource, "x", Access::Write), resource != Resource::Acl, "{resource}");
        assert!(!closed.allows(resource, "x", Access::Read), "{resource}");
    }
    let operator = Rights::new(DefaultPolicy::Deny, [&Rule::prefix(Resource::Operator, "", Write)]);
    assert!(
        operator.allows(Resource::Mesh, "", Access::Write) && !operator.allows(Resource::Keyring, "", Access::Read)
    );
}

#[test]
fn intention_access_defaults_from_the_service_rule() {
    let rules = [
        Rule::exact(Resource::Service, "a", Write),
        Rule::exact(Resource::Service, "b", Write),
        Rule::exact(Resource::Intention, "b", Write),
    ];
    let rights = Rights::new(DefaultPolicy::Deny, &rules);
    let allows = |name, access| rights.allows(Resource::Intention, name, access);
    assert!(allows("a", Access::Read) && !allows("a", Access::Write) && allows("b", Access::Write));
    assert!(allows("*", Access::Read) && !allows("*", Access::Write));
}

#[test]
fn rules_restrict_in_any_case_and_grant_in_exact_case() {
    let check = |resource, rules: &[Rule], name: &str, expected: &str| {
        let rights = Rights::new(DefaultPolicy::Deny, rules);
        let allows = |access| rights.allows(resource, name, access);
        let most = if allows(Access::Write) {
            "w"
        } else if allows(Access::Read) {
            "r"
        } else {
            "-"
        };
        assert_eq!(most, expected, "{name} under {rules:?}");

        let deciding = rights.deciding_rule(resource, name);
        assert!(deciding.as_ref().is_none_or(|rule| rules.contains(rule)), "{deciding:?}");
        assert_eq!(deciding.is_some_and(|rule| rule.level.includes(Access::Write)), expected == "w");
        if expected != "-" && resource.ignores_case() {
            assert!(rights.may_allow_any_spelling(resource, &FoldedName::new(name), Access::Read));
        }
    };
    for resource in [Resource::Service, Resource::Node, Resource::Session, Resource::Query] {
        let all = Rule::prefix(resource, "", Write);
        let exact = |name: &str, level| Rule::exact(resource, name, level);
        check(resource, &[all.clone(), exact("bank", Deny)], "BANK", "-");
        check(resource, &[all.clone(), exact("Bank", Deny)], "bank", "-");
        check(resource, &[all.clone(), exact("bank", Read)], "Bank", "r");
        check(resource, &[all.clone(), exact("bänk", Deny)], "BÄN\u{212a}", "-");
        check(resource, &[all.clone(), Rule::prefix(resource, "Ba", Deny)], "bAnk", "-");
        check(resource, &[all, exact("Bank", Deny)], "Other", "w");
        check(resource, &[exact("Bank", Write)], "Bank", "w");
        check(resource, &[exact("Bank", Write)], "bank", "-");
        check(resource, &[exact("bank", Write)], "Bank", "-");
    }

    let keys = [Rule::prefix(Resource::Key, "", Write), Rule::exact(Resource::Key, "bank", Deny)];
    check(Resource::Key, &keys, "BANK", "w");
}

proptest! {
    #[test]
    fn the_longest_prefix_is_found(prefixes in prop::collection::btree_set("[aäb/]{0,4}", 0..12), name in "[aäb/]{0,7}") {
        let rules: Vec<_> = prefixes.iter().map(|prefix| Rule::prefix(Resource::Key, prefix.as_str(), Read)).collect();
        let rights = Rights::new(DefaultPolicy::Deny, &rules);
        let expected = prefixes.iter().filter(|prefix| name.starts_with(prefix.as_str())).max_by_key(|it| it.len());
        let found = rights.deciding_rule(Resource::Key, &name).map(|rule| rule.name.to_string());
        prop_assert_eq!(found.as_ref(), expected);
    }
}
