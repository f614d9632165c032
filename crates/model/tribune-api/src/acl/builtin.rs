//! Built-in ACL policies and the anonymous token.

use tribune_core::Timestamp;
use tribune_core::acl::{
    ANONYMOUS_TOKEN, AccessLevel, AclPolicy, AclToken, GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY, Grants, Resource, Rule,
    TokenSecret,
};

use super::template::write_rules;

/// Returns the built-in policies. They cannot be deleted and their rules cannot be changed.
pub fn builtin_policies() -> [AclPolicy; 2] {
    let policy = |id, name: &'static str, description: &str, level| {
        let rules = rules_for_everything(level);
        let name = name.into();
        let text = write_rules(&rules);
        AclPolicy { id, name, description: description.to_owned(), text, rules, datacenters: Vec::new() }
    };
    [
        policy(
            GLOBAL_MANAGEMENT,
            "global-management",
            "Builtin Policy that grants unlimited access",
            AccessLevel::Write,
        ),
        policy(
            GLOBAL_READ_ONLY,
            "builtin/global-read-only",
            "Builtin Policy that grants unlimited read-only access to all components",
            AccessLevel::Read,
        ),
    ]
}

/// Returns the token used for requests without one. It grants nothing until a policy or role is linked to it.
pub fn anonymous_token(now: Timestamp) -> AclToken {
    AclToken {
        accessor: ANONYMOUS_TOKEN,
        secret: TokenSecret::ANONYMOUS.into(),
        description: "Anonymous Token".to_owned(),
        roles: Vec::new(),
        grants: Grants::default(),
        is_local: false,
        auth_method: None,
        created: now,
        expires: None,
        origin: Default::default(),
    }
}

/// Returns one rule per resource. The intention rule follows the service rule, as in the policy text.
fn rules_for_everything(level: AccessLevel) -> Vec<Rule> {
    let others = Resource::ALL.into_iter().filter(|resource| *resource != Resource::Intention);
    let resources = others.flat_map(|resource| match resource {
        Resource::Service => vec![resource, Resource::Intention],
        _ => vec![resource],
    });
    resources.map(|resource| Rule::for_all(resource, level)).collect()
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::{Access, DefaultPolicy, Rights};

    use super::*;
    use crate::acl::parse_rules;

    #[test]
    fn builtin_policies_cover_all_resources() {
        let [management, read_only] = builtin_policies();
        for (policy, may_write) in [(management, true), (read_only, false)] {
            assert_eq!(parse_rules(&policy.text).unwrap(), policy.rules);
            let rights = Rights::new(DefaultPolicy::Deny, &policy.rules);
            for resource in Resource::ALL {
                let name = if resource.has_names() { "x" } else { "" };
                assert!(rights.allows(resource, name, Access::Read), "{resource}");
                assert_eq!(rights.allows(resource, name, Access::Write), may_write, "{resource}");
            }
        }
    }
}
