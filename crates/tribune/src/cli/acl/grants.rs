//! Flags and output for the grants of tokens and roles: policies, roles, identities and templated policies.

use anyhow::bail;
use tribune_client::acl::{AclLink, GrantsEntry, NodeIdentityBody, PolicyEntry, RoleEntry, ServiceIdentityBody};

use super::object::{self, ManagedObject};
use super::object_text::ObjectText;
use crate::cli::connection::ScopeArguments;

/// The grants to attach to a token or role.
#[derive(Debug, clap::Args)]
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
}

/// The roles to attach to a token.
#[derive(Debug, clap::Args)]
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
    #[command(flatten)]
    direct: AppendedDirectGrantArguments,
    /// Adds a role by ID or unique ID prefix.
    #[arg(long, value_name = "ID")]
    append_role_id: Vec<String>,
    /// Adds a role by name.
    #[arg(long, value_name = "NAME")]
    append_role_name: Vec<String>,
}

/// The policies and identities to add to the existing ones of a token or role.
#[derive(Debug, clap::Args)]
pub(super) struct AppendedDirectGrantArguments {
    /// Adds a policy by ID or unique ID prefix.
    #[arg(long, value_name = "ID")]
    append_policy_id: Vec<String>,
    /// Adds a policy by name.
    #[arg(long, value_name = "NAME")]
    append_policy_name: Vec<String>,
    /// Adds a service identity.
    #[arg(long, value_name = "SERVICE[:DATACENTER,…]")]
    append_service_identity: Vec<String>,
    /// Adds a node identity.
    #[arg(long, value_name = "NODE:DATACENTER")]
    append_node_identity: Vec<String>,
}

/// How an update treats the existing grants of each kind that it names. The other kinds never change.
#[derive(Debug, Default, clap::Args)]
pub(super) struct GrantUpdate {
    /// Adds the given policies. Deprecated in favor of the -append flags, like the flags below.
    #[arg(long, hide = true)]
    merge_policies: bool,
    /// Adds the given roles.
    #[arg(long, hide = true)]
    merge_roles: bool,
    /// Adds the given service identities.
    #[arg(long, hide = true)]
    merge_service_identities: bool,
    /// Adds the given node identities.
    #[arg(long, hide = true)]
    merge_node_identities: bool,
}

impl GrantArguments {
    /// Returns the grants specified by the flags, with ID prefixes resolved.
    pub(super) fn resolve(&self, scope: &ScopeArguments) -> anyhow::Result<GrantsEntry> {
        let service_identities = self.service_identity.iter().map(|text| parse_service_identity(text));
        let node_identities = self.node_identity.iter().map(|text| parse_node_identity(text));
        Ok(GrantsEntry {
            service_identities: service_identities.collect::<Result<_, _>>()?,
            node_identities: node_identities.collect::<Result<_, _>>()?,
            policies: resolve_links::<PolicyEntry>(scope, &self.policy_name, &self.policy_id)?,
            ..GrantsEntry::default()
        })
    }
}

impl RoleLinkArguments {
    pub(super) fn resolve(&self, scope: &ScopeArguments) -> anyhow::Result<Vec<AclLink>> {
        resolve_links::<RoleEntry>(scope, &self.role_name, &self.role_id)
    }
}

impl AppendedGrantArguments {
    /// Returns the grants specified by the flags, with ID prefixes resolved.
    pub(super) fn resolve(&self, scope: &ScopeArguments) -> anyhow::Result<GrantsEntry> {
        let roles = resolve_links::<RoleEntry>(scope, &self.append_role_name, &self.append_role_id)?;
        Ok(GrantsEntry { roles, ..self.direct.resolve(scope)? })
    }
}

impl AppendedDirectGrantArguments {
    /// Returns the grants specified by the flags, with ID prefixes resolved.
    pub(super) fn resolve(&self, scope: &ScopeArguments) -> anyhow::Result<GrantsEntry> {
        let grants = GrantArguments {
            policy_id: self.append_policy_id.clone(),
            policy_name: self.append_policy_name.clone(),
            service_identity: self.append_service_identity.clone(),
            node_identity: self.append_node_identity.clone(),
        };
        grants.resolve(scope)
    }
}

impl GrantUpdate {
    /// Adds grants and removes none.
    pub(super) const MERGE: Self =
        Self { merge_policies: true, merge_roles: true, merge_service_identities: true, merge_node_identities: true };

    /// Updates `grants` with `more`.
    pub(super) fn apply(&self, grants: &mut GrantsEntry, more: GrantsEntry) {
        let same_link =
            |a: &AclLink, b: &AclLink| (!a.id.is_empty() && a.id == b.id) || (!a.name.is_empty() && a.name == b.name);
        merge(&mut grants.policies, more.policies, self.merge_policies, same_link);
        merge(&mut grants.roles, more.roles, self.merge_roles, same_link);
        let same_service = |a: &ServiceIdentityBody, b: &ServiceIdentityBody| a.service_name == b.service_name;
        merge(&mut grants.service_identities, more.service_identities, self.merge_service_identities, same_service);
        merge(&mut grants.node_identities, more.node_identities, self.merge_node_identities, PartialEq::eq);
        merge(&mut grants.templated_policies, more.templated_policies, true, PartialEq::eq);
    }
}

/// Adds `new` entries to `list`, replacing matching ones. If there are any, the others stay only with `keep`.
fn merge<T>(list: &mut Vec<T>, new: Vec<T>, keep: bool, is_same: impl Fn(&T, &T) -> bool) {
    if !keep && !new.is_empty() {
        list.clear();
    }
    for entry in new {
        match list.iter_mut().find(|known| is_same(known, &entry)) {
            Some(known) => *known = entry,
            None => list.push(entry),
        }
    }
}

/// Rejects an update that both replaces and appends to one kind of grant, because its intent is unclear.
pub(super) fn check_no_overlap(replacing: &GrantsEntry, appended: &GrantsEntry) -> anyhow::Result<()> {
    let kinds = [
        ("policies", replacing.policies.len(), appended.policies.len()),
        ("roles", replacing.roles.len(), appended.roles.len()),
        ("service identities", replacing.service_identities.len(), appended.service_identities.len()),
        ("node identities", replacing.node_identities.len(), appended.node_identities.len()),
    ];
    for (kind, replacing, appended) in kinds {
        if replacing > 0 && appended > 0 {
            bail!("Cannot both append and replace {kind}: use only the -append flags to keep the existing ones");
        }
    }
    Ok(())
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
        GrantUpdate::MERGE.apply(&mut grants, more);
        assert_eq!(grants.policies, [link("a"), link("b")]);
        assert_eq!(grants.service_identities, [service("web", "dc2")]);

        let replacing = GrantsEntry { policies: vec![link("c")], ..GrantsEntry::default() };
        assert!(check_no_overlap(&replacing, &grants).is_err());
        let expected = GrantsEntry { policies: vec![link("c")], roles: vec![link("r")], ..grants.clone() };
        GrantUpdate::default().apply(&mut grants, replacing);
        assert_eq!(grants, expected);
    }
}
