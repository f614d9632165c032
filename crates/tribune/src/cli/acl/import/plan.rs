//! The plan of an ACL import, computed before anything is written.

use tribune_client::acl::{AclLink, GrantsEntry, PolicyEntry, RoleEntry, TokenEntry};

use super::AclObjects;
use crate::cli::acl::grants::KeptGrants;
use crate::cli::acl::object::ANONYMOUS_ID;

/// ID prefix of the built-in objects that every datacenter has.
const BUILTIN_PREFIX: &str = "00000000-0000-0000-0000-0000000000";

/// The objects to write.
#[derive(Debug, Default)]
pub(super) struct ImportPlan {
    pub(super) policies: Vec<PolicyEntry>,
    pub(super) roles: Vec<RoleEntry>,
    pub(super) tokens: Vec<TokenEntry>,
    /// The anonymous token with the merged grants of source and target.
    pub(super) anonymous: Option<TokenEntry>,
    /// Number of objects that already exist in the target.
    present: usize,
    /// Objects that cannot be imported, with the reasons.
    left_out: Vec<String>,
}

impl ImportPlan {
    /// Compares the source with the target. The error lists the conflicts.
    pub(super) fn new(theirs: AclObjects, ours: &AclObjects) -> Result<Self, Vec<String>> {
        let mut plan = Self::default();
        let mut conflicts = Vec::new();
        for policy in theirs.policies.into_iter().filter(|policy| !policy.id.starts_with(BUILTIN_PREFIX)) {
            let same_name = ours.policies.iter().find(|own| own.name.eq_ignore_ascii_case(&policy.name));
            match same_name {
                None => plan.policies.push(without_id(policy)),
                Some(own) if own.rules == policy.rules && own.datacenters == policy.datacenters => plan.present += 1,
                Some(own) => conflicts.push(format!("policy {:?} already exists with different rules", own.name)),
            }
        }
        for role in theirs.roles {
            let grants = link_by_name(role.grants);
            match ours.roles.iter().find(|own| own.name.eq_ignore_ascii_case(&role.name)) {
                None => plan.roles.push(RoleEntry {
                    name: role.name,
                    description: role.description,
                    grants,
                    ..RoleEntry::default()
                }),
                Some(own) if is_same(&link_by_name(own.grants.clone()), &grants) => plan.present += 1,
                Some(own) => conflicts.push(format!("role {:?} already exists with different grants", own.name)),
            }
        }
        for token in theirs.tokens {
            plan.add_token(token, &ours.tokens, &mut conflicts);
        }
        if theirs.auth_methods > 0 {
            plan.left_out.push(format!("{} auth methods with their binding rules", theirs.auth_methods));
        }
        if conflicts.is_empty() { Ok(plan) } else { Err(conflicts) }
    }

    fn add_token(&mut self, token: TokenEntry, ours: &[TokenEntry], conflicts: &mut Vec<String>) {
        let accessor = &token.accessor_id;
        // Source and target may share a secret from their configuration under different accessor IDs.
        let is_same_token =
            |own: &&TokenEntry| own.accessor_id.eq_ignore_ascii_case(accessor) || own.secret_id == token.secret_id;
        let own = ours.iter().find(is_same_token);
        if let Some(own) = own.filter(|_| accessor == ANONYMOUS_ID) {
            let mut grants = link_by_name(own.grants.clone());
            let theirs = link_by_name(token.grants);
            KeptGrants::ALL.add(&mut grants, theirs);
            if !is_same(&grants, &link_by_name(own.grants.clone())) {
                self.anonymous = Some(TokenEntry { grants, ..own.clone() });
            }
        } else if let Some(own) = own {
            match own.secret_id == token.secret_id {
                true => self.present += 1,
                false => conflicts.push(format!("token {accessor} already exists with a different secret")),
            }
        } else if !token.auth_method.is_empty() {
            let method = &token.auth_method;
            self.left_out.push(format!("token {accessor}: issued by auth method {method:?}; log in again"));
        } else if token.legacy == Some(true) {
            self.left_out.push(format!("token {accessor}: legacy token with embedded rules (before Consul 1.4)"));
        } else {
            self.tokens.push(TokenEntry {
                accessor_id: token.accessor_id,
                secret_id: token.secret_id,
                description: token.description,
                grants: link_by_name(token.grants),
                local: token.local,
                expiration_time: token.expiration_time,
                ..TokenEntry::default()
            });
        }
    }

    /// Summarizes the import, given the number of objects that failed.
    pub(super) fn format_result(&self, failures: usize) -> String {
        let written =
            self.policies.len() + self.roles.len() + self.tokens.len() + usize::from(self.anonymous.is_some());
        let mut text = format!(
            "Imported {} of {written} objects: {} policies, {} roles and {} tokens are new, {} already existed.\n",
            written - failures,
            self.policies.len(),
            self.roles.len(),
            self.tokens.len(),
            self.present,
        );
        if self.anonymous.is_some() {
            text.push_str("The anonymous token received its permissions from the source.\n");
        }
        text.push_str("Token accessor IDs, secrets and expiration times are preserved. Not preserved:\n");
        text.push_str("   policy and role IDs: new IDs are assigned, and links are resolved by name\n");
        text.push_str("   creation times and indexes\n");
        self.left_out.iter().for_each(|line| text.push_str(&format!("   {line}\n")));
        text
    }
}

fn without_id(policy: PolicyEntry) -> PolicyEntry {
    let PolicyEntry { name, description, rules, datacenters, .. } = policy;
    PolicyEntry { name, description, rules, datacenters, ..PolicyEntry::default() }
}

/// Rewrites links to use names, because IDs differ in the target. Built-in objects stay linked by ID.
fn link_by_name(mut grants: GrantsEntry) -> GrantsEntry {
    for link in grants.policies.iter_mut().chain(&mut grants.roles) {
        let AclLink { id, name } = link;
        if id.starts_with(BUILTIN_PREFIX) { name.clear() } else { id.clear() }
    }
    grants
}

/// Returns whether both have the same grants, ignoring order.
fn is_same(one: &GrantsEntry, other: &GrantsEntry) -> bool {
    let lines = |grants: &GrantsEntry| {
        let GrantsEntry { policies, roles, service_identities, node_identities, templated_policies } = grants;
        let mut lines: Vec<String> = policies.iter().map(|policy| format!("policy {policy:?}")).collect();
        lines.extend(roles.iter().map(|role| format!("role {role:?}")));
        lines.extend(service_identities.iter().map(|identity| format!("{identity:?}")));
        lines.extend(node_identities.iter().map(|identity| format!("{identity:?}")));
        lines.extend(templated_policies.iter().map(|policy| format!("{policy:?}")));
        lines.sort_unstable();
        lines
    };
    lines(one) == lines(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(name: &str, rules: &str) -> PolicyEntry {
        PolicyEntry {
            id: format!("id-of-{name}"),
            name: name.into(),
            rules: Some(rules.into()),
            ..PolicyEntry::default()
        }
    }

    fn token(accessor: &str, secret: &str, policy: &str) -> TokenEntry {
        let link = AclLink { id: format!("id-of-{policy}"), name: policy.into() };
        let grants = GrantsEntry { policies: vec![link], ..GrantsEntry::default() };
        let secret_id = Some(secret.to_owned());
        TokenEntry { accessor_id: accessor.into(), secret_id, grants, ..TokenEntry::default() }
    }

    #[test]
    fn import_keeps_existing_objects_and_links_by_name() {
        let here = AclObjects { policies: vec![policy("OPS", "a")], ..AclObjects::default() };
        let login = TokenEntry { auth_method: "m".into(), ..token("2", "s2", "ops") };
        let there = AclObjects {
            policies: vec![policy("ops", "a"), policy("dev", "b")],
            tokens: vec![token("1", "s1", "ops"), login],
            ..AclObjects::default()
        };
        let plan = ImportPlan::new(there, &here).unwrap();
        assert_eq!((plan.policies.len(), plan.present, plan.tokens.len()), (1, 1, 1));
        assert_eq!(plan.policies[0].id, "");
        assert_eq!(plan.tokens[0].secret_id.as_deref(), Some("s1"));
        assert_eq!(plan.tokens[0].grants.policies, [AclLink { id: String::new(), name: "ops".into() }]);
        assert!(plan.format_result(0).contains("token 2: issued by auth method \"m\""));
    }

    #[test]
    fn import_rejects_conflicting_objects() {
        let here = || AclObjects {
            policies: vec![policy("ops", "other")],
            tokens: vec![token("1", "mine", "ops")],
            ..AclObjects::default()
        };
        let there = AclObjects {
            policies: vec![policy("ops", "a")],
            tokens: vec![token("1", "theirs", "ops")],
            ..AclObjects::default()
        };
        assert_eq!(ImportPlan::new(there, &here()).unwrap_err().len(), 2);
        let again = ImportPlan::new(here(), &here()).unwrap();
        assert_eq!((again.present, again.tokens.len()), (2, 0));
    }

    #[test]
    fn import_merges_anonymous_token_grants() {
        let here = AclObjects { tokens: vec![token(ANONYMOUS_ID, "anonymous", "dns")], ..AclObjects::default() };
        let there = AclObjects { tokens: vec![token(ANONYMOUS_ID, "anonymous", "web")], ..AclObjects::default() };
        let anonymous = ImportPlan::new(there, &here).unwrap().anonymous.unwrap();
        let names: Vec<&str> = anonymous.grants.policies.iter().map(|link| link.name.as_str()).collect();
        assert_eq!(names, ["dns", "web"]);
    }
}
