//! Computes the grants of a login: the union of the auth method's matching binding rules.

use super::AclTable;
use crate::acl::{
    BindName, BindType, BindingRule, InvalidBindName, LoginClaims, LoginGrants, NodeIdentity, PolicyTemplate,
    ServiceAccountClaims, ServiceIdentity, TemplatedPolicy,
};
use crate::filter::Filter;
use crate::ids::DatacenterName;

impl AclTable {
    /// Returns the grants for `claims` in a datacenter. One invalid bind name fails the whole login, so that no token
    /// gets partial grants.
    pub fn grants_of_login(
        &self,
        method: &str,
        claims: &LoginClaims,
        datacenter: &DatacenterName,
    ) -> Result<LoginGrants, InvalidBindName> {
        let mut login = LoginGrants::default();
        for rule in self.binding_rules_of(method).filter(|rule| rule.applies_to(claims)) {
            self.add_binding(&mut login, rule, claims, datacenter)?;
        }

        login.roles.sort();
        login.roles.dedup();
        login.grants.policies.sort();
        login.grants.policies.dedup();
        login.grants.service_identities.sort();
        login.grants.service_identities.dedup();
        login.grants.node_identities.sort();
        login.grants.node_identities.dedup();
        login.grants.templated_policies.sort();
        login.grants.templated_policies.dedup();
        Ok(login)
    }

    fn add_binding(
        &self,
        login: &mut LoginGrants,
        rule: &BindingRule,
        claims: &LoginClaims,
        datacenter: &DatacenterName,
    ) -> Result<(), InvalidBindName> {
        let value = |name: &str| claims.variable(name);
        let name = BindName { kind: rule.bind_type, text: &rule.bind_name }.compute(value)?;
        match rule.bind_type {
            BindType::Service => {
                login.grants.service_identities.push(ServiceIdentity { service: name.into(), datacenters: Vec::new() });
            }
            BindType::Node => {
                let datacenter = datacenter.as_str().into();
                login.grants.node_identities.push(NodeIdentity { node: name.into(), datacenter });
            }
            BindType::Role => login.roles.extend(self.role_named(&name).map(|role| role.id.clone())),
            BindType::Policy => {
                login.grants.policies.extend(self.policy_named(&name).map(|policy| policy.id.clone()));
            }
            BindType::TemplatedPolicy => {
                let Some(template) = PolicyTemplate::parse(&name) else { return Ok(()) };
                let name = if template.needs_name() {
                    BindName { kind: BindType::Service, text: &rule.template_variable }.compute(value)?.into()
                } else {
                    Default::default()
                };
                login.grants.templated_policies.push(TemplatedPolicy { template, name, datacenters: Vec::new() });
            }
        }
        Ok(())
    }
}

impl BindingRule {
    /// Returns whether the selector matches `claims`. A selector that this version cannot compile matches nothing.
    fn applies_to(&self, claims: &LoginClaims) -> bool {
        if self.selector.is_empty() {
            return true;
        }
        match &claims.service_account {
            Some(account) => {
                Filter::compile::<ServiceAccountClaims>(&self.selector).is_ok_and(|it| it.matches(account))
            }
            None => Filter::compile::<LoginClaims>(&self.selector).is_ok_and(|it| it.matches(claims)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{AclId, AclObject, AclRole, Grants};
    use crate::ids::Index;
    use crate::model::Versioned;

    fn id(number: usize) -> AclId {
        AclId::new(&format!("{number:08x}-0000-4000-8000-000000000000")).unwrap()
    }

    fn table(rules: &[(&str, BindType, &str)]) -> AclTable {
        let mut table = AclTable::default();
        let mut put = |value| table.insert_object(Versioned { value, created: Index(1), modified: Index(1) });
        put(AclObject::Role(AclRole {
            id: id(99),
            name: "Dev-Ann".into(),
            description: String::new(),
            grants: Grants::default(),
        }));

        for (at, (selector, bind_type, bind_name)) in rules.iter().enumerate() {
            put(AclObject::BindingRule(BindingRule {
                id: id(at),
                description: String::new(),
                auth_method: "m".into(),
                selector: (*selector).to_owned(),
                bind_type: *bind_type,
                bind_name: (*bind_name).to_owned(),
                template_variable: "${value.user}".to_owned(),
            }));
        }
        table
    }

    fn login(rules: &[(&str, BindType, &str)], user: &str) -> Result<LoginGrants, InvalidBindName> {
        let claims = LoginClaims {
            values: [("user".into(), user.to_owned())].into(),
            lists: [("groups".into(), vec!["eng".into(), "ops".into()])].into(),
            service_account: None,
        };
        table(rules).grants_of_login("M", &claims, &DatacenterName::new("dc1").unwrap())
    }

    #[test]
    fn selectors_determine_which_binding_rules_apply() {
        for (selector, expected) in [
            ("", true),
            (r#"value.user == "Ann""#, true),
            (r#"value.user == "ann""#, false),
            (r#"value.user matches "^A" and "eng" in list.groups"#, true),
            (r#""hr" in list.groups"#, false),
            (r#""hr" not in list.groups"#, true),
            (r#""user" in value"#, true),
            (r#""groups" in value"#, false),
            (r#""groups" in list and list.none is empty"#, true),
            ("value.none == x", false),
            ("value.none != x", true),
            ("broken ==", false),
            ("other == x", false),
        ] {
            let granted = login(&[(selector, BindType::Service, "web")], "Ann").unwrap();
            assert_eq!(!granted.is_empty(), expected, "{selector}");
        }
    }

    #[test]
    fn matching_binding_rules_are_combined() {
        let rules = [
            ("", BindType::Service, "web-${value.user}"),
            ("", BindType::Service, "web-ann"),
            ("", BindType::Node, "n"),
            ("", BindType::Role, "dev-${value.user}"),
            ("", BindType::Role, "no-such-role"),
            ("", BindType::Policy, "no-such-policy"),
            ("", BindType::TemplatedPolicy, "builtin/service"),
            ("", BindType::TemplatedPolicy, "builtin/dns"),
        ];
        let LoginGrants { roles, grants } = login(&rules, "Ann").unwrap();
        assert_eq!(roles, [id(99)]);

        let names: Vec<_> = grants.identities_in("dc1").map(|(template, name)| (template, name.as_str())).collect();
        assert_eq!(
            names,
            [
                (PolicyTemplate::Service, "web-ann"),
                (PolicyTemplate::Node, "n"),
                (PolicyTemplate::Service, "ann"),
                (PolicyTemplate::Dns, ""),
            ]
        );
        assert!(grants.policies.is_empty() && login(&rules[4..6], "Ann").unwrap().is_empty());
    }

    #[test]
    fn invalid_bind_name_fails_the_login() {
        let refused = login(&[("", BindType::Service, "web"), ("", BindType::Node, "n-${value.user}")], "al ice");
        let name = "n-al ice".to_owned();
        assert_eq!(refused, Err(InvalidBindName::Computed { kind: BindType::Node, name }));
    }
}
