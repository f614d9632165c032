//! Flags and output for the grants of tokens and roles: policies, roles, identities and templated policies.

use anyhow::bail;
use tribune_client::acl::{
    AclLink, GrantsEntry, NodeIdentityBody, PolicyEntry, RoleEntry, ServiceIdentityBody, TemplatedPolicyEntry,
    TemplatedPolicyVariables,
};

use super::object::{self, ManagedObject};
use super::object_text::ObjectText;
use crate::cli::connection::ScopeArguments;

/// The grants to attach to a token or role.
#[derive(Debug, Default, clap::Args)]
pub(super) struct GrantArguments {
    /// ID or unique ID prefix of a policy. Can be repeated.
    #[arg(long, value_name = "ID")]
    policy_id: Vec<String>,
    /// Name of a policy. Can be repeated.
    #[arg(long, value_name = "NAME")]
    policy_name: Vec<String>,
    /// Grants the permissions that instances of this service need. Can be repeated.
    #[arg(long, value_name = "SERVICE[:DATACENTER,…]")]
    service_identity: Vec<String>,
    /// Grants the permissions that this node's agent needs. Can be repeated.
    #[arg(long, value_name = "NODE:DATACENTER")]
    node_identity: Vec<String>,
    /// Name of a templated policy, such as builtin/service.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    templated_policy: String,
    /// A variable of the templated policy, such as name:web.
    #[arg(long, value_name = "VARIABLE:VALUE")]
    var: Vec<String>,
}

/// The roles to attach to a token.
#[derive(Debug, Default, clap::Args)]
pub(super) struct RoleLinkArguments {
    /// ID or unique ID prefix of a role. Can be repeated.
    #[arg(long, value_name = "ID")]
    role_id: Vec<String>,
    /// Name of a role. Can be repeated.
    #[arg(long, value_name = "NAME")]
    role_name: Vec<String>,
}

/// The grants to add to a token's existing ones.
#[derive(Debug, clap::Args)]
pub(super) struct AppendedGrantArguments {
    /// Adds a policy by ID or unique ID prefix.
    #[arg(long, value_name = "ID")]
    append_policy_id: Vec<String>,
    /// Adds a policy by name.
    #[arg(long, value_name = "NAME")]
    append_policy_name: Vec<String>,
    /// Adds a role by ID or unique ID prefix.
    #[arg(long, value_name = "ID")]
    append_role_id: Vec<String>,
    /// Adds a role by name.
    #[arg(long, value_name = "NAME")]
    append_role_name: Vec<String>,
    /// Adds a service identity.
    #[arg(long, value_name = "SERVICE[:DATACENTER,…]")]
    append_service_identity: Vec<String>,
    /// Adds a node identity.
    #[arg(long, value_name = "NODE:DATACENTER")]
    append_node_identity: Vec<String>,
}

/// The existing grants that a token keeps on update.
#[derive(Debug, clap::Args)]
pub(super) struct MergeArguments {
    /// Keeps the token's existing policies.
    #[arg(long)]
    merge_policies: bool,
    /// Keeps the token's existing roles.
    #[arg(long)]
    merge_roles: bool,
    /// Keeps the token's existing service identities.
    #[arg(long)]
    merge_service_identities: bool,
    /// Keeps the token's existing node identities.
    #[arg(long)]
    merge_node_identities: bool,
}

impl GrantArguments {
    pub(super) fn is_empty(&self) -> bool {
        let Self { policy_id, policy_name, service_identity, node_identity, templated_policy, var: _ } = self;
        [policy_id, policy_name, service_identity, node_identity].iter().all(|list| list.is_empty())
            && templated_policy.is_empty()
    }

    /// Returns the grants specified by the flags, with ID prefixes resolved.
    pub(super) fn resolve(&self, scope: &ScopeArguments) -> anyhow::Result<GrantsEntry> {
        let service_identities = self.service_identity.iter().map(|text| parse_service_identity(text));
        let node_identities = self.node_identity.iter().map(|text| parse_node_identity(text));
        Ok(GrantsEntry {
            service_identities: service_identities.collect::<Result<_, _>>()?,
            node_identities: node_identities.collect::<Result<_, _>>()?,
            templated_policies: self.read_templated_policy()?.into_iter().collect(),
            policies: resolve_links::<PolicyEntry>(scope, &self.policy_name, &self.policy_id)?,
            roles: Vec::new(),
        })
    }

    fn read_templated_policy(&self) -> anyhow::Result<Option<TemplatedPolicyEntry>> {
        let template_variables = parse_variables(&self.var)?;
        if self.templated_policy.is_empty() {
            if template_variables.is_some() {
                bail!("-var requires -templated-policy");
            }
            return Ok(None);
        }
        let template_name = self.templated_policy.clone();
        Ok(Some(TemplatedPolicyEntry { template_name, template_variables, datacenters: Vec::new() }))
    }
}

impl RoleLinkArguments {
    pub(super) fn is_empty(&self) -> bool {
        self.role_id.is_empty() && self.role_name.is_empty()
    }

    pub(super) fn resolve(&self, scope: &ScopeArguments) -> anyhow::Result<Vec<AclLink>> {
        resolve_links::<RoleEntry>(scope, &self.role_name, &self.role_id)
    }
}

impl AppendedGrantArguments {
    /// Returns the grants specified by the flags, with ID prefixes resolved.
    pub(super) fn resolve(&self, scope: &ScopeArguments) -> anyhow::Result<GrantsEntry> {
        let grants = GrantArguments {
            policy_id: self.append_policy_id.clone(),
            policy_name: self.append_policy_name.clone(),
            service_identity: self.append_service_identity.clone(),
            node_identity: self.append_node_identity.clone(),
            ..GrantArguments::default()
        };
        let roles = resolve_links::<RoleEntry>(scope, &self.append_role_name, &self.append_role_id)?;
        Ok(GrantsEntry { roles, ..grants.resolve(scope)? })
    }
}

impl MergeArguments {
    /// Returns the kinds of grants to keep: those with a merge flag and those being appended to.
    pub(super) fn kept(&self, appended: &GrantsEntry) -> KeptGrants {
        KeptGrants {
            policies: self.merge_policies || !appended.policies.is_empty(),
            roles: self.merge_roles || !appended.roles.is_empty(),
            service_identities: self.merge_service_identities || !appended.service_identities.is_empty(),
            node_identities: self.merge_node_identities || !appended.node_identities.is_empty(),
        }
    }
}

/// The kinds of grants that an update keeps. Templated policies have no merge flag, so they are kept unless replaced.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeptGrants {
    policies: bool,
    roles: bool,
    service_identities: bool,
    node_identities: bool,
}

impl KeptGrants {
    pub(super) const ALL: Self = Self { policies: true, roles: true, service_identities: true, node_identities: true };

    /// Merges `more` into `grants`.
    pub(super) fn add(self, grants: &mut GrantsEntry, more: GrantsEntry) {
        let same_link =
            |a: &AclLink, b: &AclLink| (!a.id.is_empty() && a.id == b.id) || (!a.name.is_empty() && a.name == b.name);
        merge(&mut grants.policies, more.policies, self.policies, same_link);
        merge(&mut grants.roles, more.roles, self.roles, same_link);
        let same_service = |a: &ServiceIdentityBody, b: &ServiceIdentityBody| a.service_name == b.service_name;
        merge(&mut grants.service_identities, more.service_identities, self.service_identities, same_service);
        merge(&mut grants.node_identities, more.node_identities, self.node_identities, PartialEq::eq);
        merge(&mut grants.templated_policies, more.templated_policies, true, PartialEq::eq);
    }
}

/// Adds `new` entries to `list`, replacing matching ones. Clears the list first unless `keep` is set.
fn merge<T>(list: &mut Vec<T>, new: Vec<T>, keep: bool, is_same: impl Fn(&T, &T) -> bool) {
    if !keep {
        list.clear();
    }
    for entry in new {
        match list.iter_mut().find(|known| is_same(known, &entry)) {
            Some(known) => *known = entry,
            None => list.push(entry),
        }
    }
}

/// Warns on standard error about grants that a token loses implicitly.
pub(super) fn warn_of_losses(before: &GrantsEntry, after: &GrantsEntry) {
    let policies = (before.policies.len(), after.policies.len(), "policies");
    let roles = (before.roles.len(), after.roles.len(), "roles");
    let services = (before.service_identities.len(), after.service_identities.len(), "service-identities");
    let nodes = (before.node_identities.len(), after.node_identities.len(), "node-identities");
    for (before, after, description) in [policies, roles, services, nodes] {
        if before > 0 && after == 0 {
            eprintln!(
                "warning: this update removes the token's {}; use -merge-{description} to keep them",
                description.replace('-', " ")
            );
        }
    }
}

/// Returns links for `names`, followed by links for `ids`.
fn resolve_links<T: ManagedObject>(
    scope: &ScopeArguments,
    names: &[String],
    ids: &[String],
) -> anyhow::Result<Vec<AclLink>> {
    let mut links: Vec<AclLink> =
        names.iter().map(|name| AclLink { name: name.clone(), ..AclLink::default() }).collect();
    for start in ids {
        let id = object::find_id::<T>(scope, &format!("Error resolving {} ID ", T::NOUN), start)?;
        links.push(AclLink { id, ..AclLink::default() });
    }
    Ok(links)
}

/// Parses `web` or `web:dc1,dc2`.
fn parse_service_identity(text: &str) -> anyhow::Result<ServiceIdentityBody> {
    let (name, datacenters) = match text.split_once(':') {
        None => (text, Vec::new()),
        Some((name, list)) => (name, list.split(',').map(str::to_owned).collect()),
    };
    if datacenters.iter().any(|datacenter| datacenter.is_empty() || datacenter.contains(':')) {
        bail!("Malformed -service-identity argument: {text:?}");
    }
    Ok(ServiceIdentityBody { service_name: name.to_owned(), datacenters })
}

/// Parses `n1:dc1`.
fn parse_node_identity(text: &str) -> anyhow::Result<NodeIdentityBody> {
    match text.split_once(':') {
        Some((node, datacenter)) if !datacenter.contains(':') => {
            Ok(NodeIdentityBody { node_name: node.to_owned(), datacenter: datacenter.to_owned() })
        }
        _ => bail!("Malformed -node-identity argument: {text:?}"),
    }
}

/// Parses `name:web`, the only variable that templates support.
pub(super) fn parse_variables(texts: &[String]) -> anyhow::Result<Option<TemplatedPolicyVariables>> {
    let mut found = None;
    for text in texts {
        match text.split_once(':') {
            Some((variable, value)) if variable.eq_ignore_ascii_case("name") && !value.is_empty() => {
                found = Some(TemplatedPolicyVariables { name: value.to_owned() });
            }
            _ => bail!("invalid templated policy variable {text:?}: expected name:VALUE"),
        }
    }
    Ok(found)
}

/// Lists grants on one line. Policies are named as they are, and the other kinds have a prefix.
pub(super) fn summarize_grants(grants: &GrantsEntry) -> String {
    let mut all: Vec<String> = grants.policies.iter().map(|policy| policy.name.clone()).collect();
    all.extend(grants.roles.iter().map(|role| format!("role:{}", role.name)));
    all.extend(grants.service_identities.iter().map(|of| format!("service:{}", of.service_name)));
    all.extend(grants.node_identities.iter().map(|of| format!("node:{}", of.node_name)));
    all.extend(grants.templated_policies.iter().map(|policy| match &policy.template_variables {
        Some(variables) => format!("{}:{}", policy.template_name, variables.name),
        None => policy.template_name.clone(),
    }));
    all.join(", ")
}

impl ObjectText {
    /// Appends a list for each kind of grant.
    pub(super) fn grants(self, grants: &GrantsEntry) -> Self {
        let links = |links: &[AclLink]| links.iter().map(|link| format!("{} - {}", link.id, link.name)).collect();
        let datacenters = |names: &[String]| if names.is_empty() { "all".to_owned() } else { names.join(", ") };
        let services = grants.service_identities.iter();
        let services =
            services.map(|of| format!("{} (Datacenters: {})", of.service_name, datacenters(&of.datacenters)));
        let nodes = grants.node_identities.iter();
        let nodes = nodes.map(|of| format!("{} (Datacenter: {})", of.node_name, of.datacenter));
        let templated = grants.templated_policies.iter().flat_map(|policy| {
            let variables = policy.template_variables.iter().map(|variables| format!("   Name: {}", variables.name));
            let datacenters = format!("   Datacenters: {}", datacenters(&policy.datacenters));
            std::iter::once(policy.template_name.clone()).chain(variables).chain([datacenters])
        });
        self.list("Policies", links(&grants.policies))
            .list("Roles", links(&grants.roles))
            .list("Service Identities", services.collect())
            .list("Node Identities", nodes.collect())
            .list("Templated Policies", templated.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_are_read_as_consul_reads_them() {
        let service = |text| parse_service_identity(text).map(|of| (of.service_name, of.datacenters.join("+")));
        assert_eq!(service("web").unwrap(), ("web".into(), String::new()));
        assert_eq!(service("web:a,b").unwrap(), ("web".into(), "a+b".into()));
        for bad in ["a:b:c", "a:", "a:b,"] {
            assert!(service(bad).unwrap_err().to_string().starts_with("Malformed -service-identity"), "{bad}");
        }
        assert_eq!(parse_node_identity("n:a").unwrap().datacenter, "a");
        assert!(parse_node_identity("n").is_err() && parse_node_identity("a:b:c").is_err());
        assert_eq!(parse_variables(&["name:web".into()]).unwrap().unwrap().name, "web");
        assert!(parse_variables(&["nme:web".into()]).is_err());
    }

    #[test]
    fn grants_are_replaced_or_merged_by_kind() {
        let link = |name: &str| AclLink { name: name.into(), ..AclLink::default() };
        let service = |name: &str, datacenter: &str| ServiceIdentityBody {
            service_name: name.into(),
            datacenters: vec![datacenter.into()],
        };
        let mut grants = GrantsEntry {
            policies: vec![link("a")],
            roles: vec![link("r")],
            service_identities: vec![service("web", "dc1")],
            ..GrantsEntry::default()
        };

        let more = GrantsEntry {
            policies: vec![link("b"), link("a")],
            service_identities: vec![service("web", "dc2")],
            ..GrantsEntry::default()
        };
        KeptGrants { roles: false, ..KeptGrants::ALL }.add(&mut grants, more);
        assert_eq!(grants.policies, [link("a"), link("b")]);
        assert_eq!(grants.service_identities, [service("web", "dc2")]);
        assert!(grants.roles.is_empty());
    }
}
