//! Grants of a token or role: links to policies and roles, and shorthands that expand to rules.

use serde::{Deserialize, Serialize};
use tribune_api::decode::or_default;

/// All grants of a token or role. For a role, `roles` is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GrantsEntry {
    /// Links to policies.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub policies: Vec<AclLink>,
    /// Links to roles.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub roles: Vec<AclLink>,
    /// Service identities.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub service_identities: Vec<ServiceIdentityBody>,
    /// Node identities.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub node_identities: Vec<NodeIdentityBody>,
    /// Policies rendered from templates.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub templated_policies: Vec<TemplatedPolicyEntry>,
}

/// A link to a policy or role. Writes need only the ID or the name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AclLink {
    /// ID of the policy or role.
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Name of the policy or role.
    #[serde(rename = "Name", skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// Grants the permissions that a service instance needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceIdentityBody {
    /// The service.
    pub service_name: String,
    /// Datacenters in which the identity applies. Empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub datacenters: Vec<String>,
}

/// Grants the permissions that an agent needs for its own node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeIdentityBody {
    /// The node.
    pub node_name: String,
    /// The only datacenter in which it applies.
    pub datacenter: String,
}

/// A policy rendered from a template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemplatedPolicyEntry {
    /// The template, such as `builtin/service`.
    pub template_name: String,
    /// Values for the template's variables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template_variables: Option<TemplatedPolicyVariables>,
    /// Datacenters in which the templated policy applies. Empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub datacenters: Vec<String>,
}

/// Values for a template's variables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TemplatedPolicyVariables {
    /// The name that the rules apply to. Servers return this field's key in lowercase.
    #[serde(rename = "Name", alias = "name", skip_serializing_if = "String::is_empty")]
    pub name: String,
}
