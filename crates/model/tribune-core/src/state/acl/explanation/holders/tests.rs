//! Compares the holders of a permission with what the authorizer and a login decide.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::acl::{Access, AccessLevel, DefaultPolicy, Grants, LoginClaims, ServiceIdentity, TokenSecret};
use crate::state::acl::test_site::{AclTestSite, dc, id, secret, token};

const NAMES: [&str; 8] = ["", "w", "W", "web", "Web", "web-sidecar-proxy", "db", "*"];
const RESOURCES: [Resource; 7] = [
    Resource::Acl,
    Resource::Intention,
    Resource::Key,
    Resource::Mesh,
    Resource::Node,
    Resource::Operator,
    Resource::Service,
];
const NOW: Timestamp = Timestamp(10);

fn any_rule() -> impl Strategy<Value = Rule> {
    let levels = [AccessLevel::Read, AccessLevel::List, AccessLevel::Write, AccessLevel::Deny];
    (select(&RESOURCES[..]), select(&NAMES[..]), any::<bool>(), select(levels.to_vec())).prop_map(
        |(resource, name, is_prefix, level)| {
            if !resource.has_names() {
                return Rule::for_all(resource, level);
            }
            Rule { resource, name: name.into(), is_prefix, level }
        },
    )
}

fn any_grants() -> impl Strategy<Value = Grants> {
    (vec(0..5_u32, 0..3), vec(select(&["web", "db"][..]), 0..2)).prop_map(|(policies, services)| Grants {
        policies: policies.into_iter().map(id).collect(),
        service_identities: services
            .into_iter()
            .map(|name| ServiceIdentity { service: name.into(), datacenters: Vec::new() })
            .collect(),
        ..Grants::default()
    })
}

/// Four policies, of which one counts only elsewhere, two roles, and tokens of which one has expired.
fn any_objects() -> impl Strategy<Value = Vec<AclObject>> {
    let tokens = vec((any_grants(), vec(0..3_u32, 0..2)), 6);
    (vec(vec(any_rule(), 0..12), 4), vec(any_grants(), 2), tokens).prop_map(|(policies, roles, tokens)| {
        let mut objects = Vec::new();
        for (number, rules) in (0..).zip(policies) {
            objects.push(AclObject::Policy(AclPolicy {
                id: id(number),
                name: format!("team-{number}").into(),
                description: String::new(),
                text: String::new(),
                rules,
                datacenters: if number == 3 { vec!["dc2".into()] } else { Vec::new() },
            }));
        }
        for (number, grants) in (0..).zip(roles) {
            let name = format!("Team-{number}").into();
            objects.push(AclObject::Role(AclRole { id: id(number), name, description: String::new(), grants }));
        }
        for (number, (grants, roles)) in (0..).zip(tokens) {
            let mut token = AclToken { grants, roles: roles.into_iter().map(id).collect(), ..token(number, 0) };
            token.expires = (number == 4).then_some(NOW);
            if number == 5 {
                token.accessor = ANONYMOUS_TOKEN;
                token.secret = TokenSecret::ANONYMOUS.into();
            }
            objects.push(AclObject::Token(token));
        }
        objects
    })
}

fn any_question() -> impl Strategy<Value = (Permission, AccessScope)> {
    let access = select(vec![Access::Read, Access::List, Access::Write]);
    let default = select(vec![DefaultPolicy::Allow, DefaultPolicy::Deny]);
    (select(&RESOURCES[..]), select(&NAMES[..]), access, default).prop_map(|(resource, name, access, default)| {
        let permission = Permission::new(resource, if resource.has_names() { name } else { "" }, access);
        (permission, AccessScope { datacenter: dc("dc1"), default })
    })
}

fn any_binding_rule() -> impl Strategy<Value = BindingRule> {
    let bindings = vec![
        (BindType::Role, "team-0", ""),
        (BindType::Role, "team-${value.x}", ""),
        (BindType::Policy, "${value.x}-1", ""),
        (BindType::Service, "${value.x}", ""),
        (BindType::Service, "db", ""),
        (BindType::Node, "w${value.x}", ""),
        (BindType::TemplatedPolicy, "builtin/dns", ""),
        (BindType::TemplatedPolicy, "builtin/api-gateway", "${value.x}"),
    ];
    select(bindings).prop_map(|(bind_type, name, variable)| BindingRule {
        id: id(1),
        description: String::new(),
        auth_method: "company".into(),
        selector: String::new(),
        bind_type,
        bind_name: name.to_owned(),
        template_variable: variable.to_owned(),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn the_listed_tokens_are_those_that_the_authorizer_allows(
        objects in any_objects(), questions in vec(any_question(), 8),
    ) {
        let state = AclTestSite::with(objects).0;
        for (permission, scope) in &questions {
            let holders = state.acl().holders_of(permission, scope, NOW);
            let allowed = |secret: TokenSecret| {
                state.authorize(&secret, scope, NOW).filter(|authority| authority.rights.include(permission))
            };
            let secrets = (0..5).map(secret).chain([TokenSecret::ANONYMOUS]);
            let expected: BTreeSet<_> =
                secrets.filter_map(allowed).map(|authority| authority.accessor.unwrap_or(ANONYMOUS_TOKEN)).collect();
            let listed: BTreeSet<_> = holders.tokens.iter().map(|holder| holder.object.accessor.clone()).collect();
            prop_assert_eq!(&listed, &expected, "{}", permission);
            prop_assert_eq!(holders.is_anonymous_allowed, expected.contains(&ANONYMOUS_TOKEN));
            for holder in &holders.tokens {
                prop_assert_eq!(&holder.rule, &state.acl().explain(Some(holder.object), scope, permission).rule);
            }
        }
    }

    #[test]
    fn a_binding_rule_is_listed_if_some_login_gets_the_permission(
        objects in any_objects(), rule in any_binding_rule(), (permission, scope) in any_question(),
    ) {
        // This wildcard has no deciding rule.
        prop_assume!(permission.resource != Resource::Intention || permission.name != "*");
        let scope = AccessScope { default: DefaultPolicy::Deny, ..scope };
        let state = AclTestSite::with(objects.into_iter().chain([AclObject::BindingRule(rule)])).0;
        let is_granted_with = |value: &&str| {
            let claims = LoginClaims { values: [("x".into(), (*value).to_owned())].into(), ..LoginClaims::default() };
            let Ok(login) = state.acl().grants_of_login("company", &claims, &scope.datacenter) else { return false };
            let token = AclToken { roles: login.roles, grants: login.grants, ..token(9, 0) };
            state.acl().explain(Some(&token), &scope, &permission).is_allowed
        };
        let values = ["", "0", "1", "team", "w", "web", "eb", "db", "web-sidecar-proxy", "eb-sidecar-proxy"];
        let is_listed = !state.acl().holders_of(&permission, &scope, NOW).binding_rules.is_empty();
        prop_assert_eq!(is_listed, values.iter().any(is_granted_with), "{}", permission);
    }
}
