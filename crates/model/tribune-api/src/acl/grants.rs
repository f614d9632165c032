//! Grants of tokens and roles in request and response bodies: identities, and policy and role links by ID or name.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use smol_str::SmolStr;
use tribune_core::acl::{
    AclId, AclPolicy, Grants, NodeIdentity, ServiceIdentity, TemplatedPolicy, is_identity_name, is_node_identity_name,
};
use tribune_core::state::AclTable;

use super::template::{TemplatedPolicyBody, TemplatedPolicyJson};
use super::{AclLink, NAME_CHARS, NodeIdentityBody, ServiceIdentityBody};
use crate::decode::{DecodeError, ObjectDecoder};
use crate::error::ApiError;

/// The kind of object that owns the grants, for error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GrantOwner {
    /// A token, which may be local to its datacenter.
    Token { is_local: bool },
    /// A role.
    Role,
}

/// A policy or role link in a request body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LinkBody {
    id: String,
    name: String,
}

/// Unresolved grants from a request body.
#[derive(Debug, Clone, Default)]
pub(super) struct GrantsBody {
    policies: Vec<LinkBody>,
    services: Vec<(String, Vec<String>)>,
    nodes: Vec<(String, String)>,
    templates: Vec<TemplatedPolicyBody>,
}

/// JSON representation of identities and templated policies, flattened into their owner.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct IdentitiesJson<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_identities: Vec<ServiceIdentityBody>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_identities: Vec<NodeIdentityBody>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    templated_policies: Vec<TemplatedPolicyJson<'a>>,
}

impl LinkBody {
    /// Takes a list of links from a body.
    pub(super) fn take_list(fields: &mut ObjectDecoder, key: &'static str) -> Result<Vec<Self>, DecodeError> {
        fields.take_list(&[key], |value| {
            let mut fields = ObjectDecoder::new(value)?;
            let link = Self { id: fields.take_text(&["ID"])?, name: fields.take_text(&["Name"])? };
            fields.finish(link)
        })
    }

    /// Resolves links to deduplicated IDs. `kind` names the object type in errors.
    pub(super) fn resolve_list(
        links: &[Self],
        kind: &str,
        by_id: impl Fn(&AclId) -> Option<AclId>,
        by_name: impl Fn(&str) -> Option<AclId>,
    ) -> Result<Vec<AclId>, ApiError> {
        let mut ids = Vec::new();
        for Self { id, name } in links {
            let (found, named_by, text) = match id.as_str() {
                "" => (by_name(name), "name", name),
                id_text => (AclId::new(id_text).ok().and_then(|id| by_id(&id)), "ID", id),
            };
            let refusal = || ApiError::server_error(format!("No such ACL {kind} with {named_by} {text:?}"));
            let found = found.ok_or_else(refusal)?;
            if !ids.contains(&found) {
                ids.push(found);
            }
        }
        Ok(ids)
    }
}

impl GrantsBody {
    /// Takes the grant fields from a body.
    pub(super) fn take(fields: &mut ObjectDecoder) -> Result<Self, DecodeError> {
        Ok(Self {
            policies: LinkBody::take_list(fields, "Policies")?,
            services: fields.take_list(&["ServiceIdentities"], |value| {
                let mut fields = ObjectDecoder::new(value)?;
                let service = (fields.take_text(&["ServiceName"])?, fields.take_texts(&["Datacenters"])?);
                fields.finish(service)
            })?,
            nodes: fields.take_list(&["NodeIdentities"], |value| {
                let mut fields = ObjectDecoder::new(value)?;
                let node = (fields.take_text(&["NodeName"])?, fields.take_text(&["Datacenter"])?);
                fields.finish(node)
            })?,
            templates: fields.take_list(&["TemplatedPolicies"], TemplatedPolicyBody::decode)?,
        })
    }

    /// Resolves the grants. Fails if a referenced object does not exist.
    pub(super) fn resolve(&self, acl: &AclTable, owner: GrantOwner) -> Result<Grants, ApiError> {
        let id_of = |policy: &AclPolicy| policy.id.clone();
        let by_id = |id: &AclId| acl.policy(id).map(id_of);
        let by_name = |name: &str| acl.policy_named(name).map(id_of);
        let policies = LinkBody::resolve_list(&self.policies, "policy", by_id, by_name)?;
        let templated_policies = self.templates.iter().map(TemplatedPolicyBody::resolve);
        let mut templated_policies: Vec<TemplatedPolicy> = templated_policies.collect::<Result<_, _>>()?;
        // Consul keeps their order, which clients such as Terraform compare.
        let mut seen = BTreeSet::new();
        templated_policies.retain(|policy| seen.insert(policy.clone()));
        Ok(Grants {
            policies,
            service_identities: merge_services(&self.services, owner)?,
            node_identities: merge_nodes(&self.nodes, owner)?,
            templated_policies,
        })
    }
}

impl GrantOwner {
    fn error_suffix(self) -> &'static str {
        match self {
            Self::Token { .. } => "on this token",
            Self::Role => "on this role",
        }
    }
}

/// Sorts identities by service name and merges the datacenters of duplicates. An empty list means all datacenters, but
/// as in Consul, it does not widen a duplicate that names some.
fn merge_services(services: &[(String, Vec<String>)], owner: GrantOwner) -> Result<Vec<ServiceIdentity>, ApiError> {
    let mut merged = BTreeMap::<&str, BTreeSet<SmolStr>>::new();
    for (name, datacenters) in services {
        if name.is_empty() {
            let text = format!("Service identity is missing the service name field {}", owner.error_suffix());
            return Err(ApiError::server_error(text));
        }
        if !is_identity_name(name) {
            let text = format!("Service identity {name:?} has an invalid name. {}", broken_name_rule(name));
            return Err(ApiError::server_error(text));
        }

        if owner == (GrantOwner::Token { is_local: true }) && !datacenters.is_empty() {
            let text = format!("Service identity {name:?} cannot specify a list of datacenters on a local token");
            return Err(ApiError::server_error(text));
        }

        merged.entry(name).or_default().extend(datacenters.iter().map(SmolStr::from));
    }

    Ok(merged
        .into_iter()
        .map(|(service, datacenters)| ServiceIdentity {
            service: service.into(),
            datacenters: datacenters.into_iter().collect(),
        })
        .collect())
}

/// Describes the rule that the name of an identity breaks.
fn broken_name_rule(name: &str) -> String {
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        format!("{NAME_CHARS}, and the name must be in lower case")
    } else {
        NAME_CHARS.to_owned()
    }
}

fn merge_nodes(nodes: &[(String, String)], owner: GrantOwner) -> Result<Vec<NodeIdentity>, ApiError> {
    let mut merged = BTreeSet::new();
    for (node, datacenter) in nodes {
        let refusal = match (node.as_str(), datacenter.as_str()) {
            ("", _) => format!("Node identity is missing the node name field {}", owner.error_suffix()),
            (_, "") => format!("Node identity is missing the datacenter field {}", owner.error_suffix()),
            (node, _) if !is_node_identity_name(node) => {
                format!("Node identity has an invalid name. {}", broken_name_rule(node))
            }
            _ => {
                merged.insert(NodeIdentity { node: node.into(), datacenter: datacenter.into() });
                continue;
            }
        };
        return Err(ApiError::server_error(refusal));
    }
    Ok(merged.into_iter().collect())
}

impl AclLink {
    pub(super) fn new(id: &AclId, name: &str) -> Self {
        Self { id: id.to_string(), name: name.to_owned() }
    }

    /// Returns links to the given policies, omitting those that no longer exist.
    pub(super) fn to_policies(ids: &[AclId], acl: &AclTable) -> Vec<Self> {
        ids.iter().filter_map(|id| Some(Self::new(id, &acl.policy(id)?.name))).collect()
    }

    /// Returns links to the given roles.
    pub(super) fn to_roles(ids: &[AclId], acl: &AclTable) -> Vec<Self> {
        ids.iter().filter_map(|id| Some(Self::new(id, &acl.role(id)?.name))).collect()
    }
}

impl<'a> IdentitiesJson<'a> {
    pub(super) fn new(grants: &'a Grants) -> Self {
        let services = grants.service_identities.iter();
        let nodes = grants.node_identities.iter();
        Self {
            service_identities: services
                .map(|it| ServiceIdentityBody {
                    service_name: it.service.to_string(),
                    datacenters: it.datacenters.iter().map(SmolStr::to_string).collect(),
                })
                .collect(),
            node_identities: nodes
                .map(|it| NodeIdentityBody { node_name: it.node.to_string(), datacenter: it.datacenter.to_string() })
                .collect(),
            templated_policies: grants.templated_policies.iter().map(TemplatedPolicyJson::new).collect(),
        }
    }
}
