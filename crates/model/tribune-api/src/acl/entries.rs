//! ACL objects and explanations as clients read and write them. Fields are in the same order as in Consul's Go client.
//!
//! Servers respond with the same types, except for tokens, policies and roles: Consul's servers order or spell their
//! fields differently than its command line, and programs read both.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::origin::OriginBody;
use super::usage::LastUse;
use crate::decode::or_default;

/// A token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenEntry {
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
    /// Public identifier, a UUID.
    #[serde(rename = "AccessorID", skip_serializing_if = "String::is_empty")]
    pub accessor_id: String,
    /// The secret that the bearer sends. `<hidden>` for readers without permission to write tokens. Old Consul omits
    /// it from lists.
    #[serde(rename = "SecretID", skip_serializing_if = "Option::is_none")]
    pub secret_id: Option<String>,
    /// Free-form description.
    pub description: String,
    /// The token's grants.
    #[serde(flatten)]
    pub grants: GrantsEntry,
    /// Whether the token is local to one datacenter.
    pub local: bool,
    /// The auth method that issued the token, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_method: String,
    /// Lifetime of a new token, such as `1h0m0s`.
    #[serde(rename = "ExpirationTTL", skip_serializing_if = "Option::is_none")]
    pub expiration_ttl: Option<String>,
    /// Expiration time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration_time: Option<String>,
    /// Creation time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub create_time: Option<String>,
    /// Hash of the content.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hash: String,
    /// Whether the token belongs to Consul's legacy ACL system. Present only in lists from old Consul versions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub legacy: Option<bool>,
    /// Who made it. Servers send this only for the tokens of people, and `TokenUsageBody::annotate` adds it for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginBody>,
    /// Its last use, once `TokenUsageBody::annotate` has added it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_use: Option<LastUse>,
}

impl std::fmt::Debug for TokenEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenEntry")
            .field("accessor_id", &self.accessor_id)
            .field("grants", &self.grants)
            .finish_non_exhaustive()
    }
}

/// A token with the rules of all its grants. Old Consul versions return only the token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExpandedTokenEntry {
    /// All policies in effect in the responding datacenter, including identities.
    #[serde(deserialize_with = "or_default")]
    pub expanded_policies: Vec<PolicyEntry>,
    /// All roles of the token.
    #[serde(deserialize_with = "or_default")]
    pub expanded_roles: Vec<RoleEntry>,
    /// The decision when no rule matches: `allow` or `deny`.
    #[serde(rename = "AgentACLDefaultPolicy")]
    pub default_policy: String,
    /// The policy that applies while no server is reachable.
    #[serde(rename = "AgentACLDownPolicy")]
    pub down_policy: String,
    /// The node that these settings come from.
    pub resolved_by_agent: String,
    /// The token.
    #[serde(flatten)]
    pub token: TokenEntry,
}

/// A policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyEntry {
    /// UUID assigned by the servers.
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Policy name.
    pub name: String,
    /// Free-form description.
    pub description: String,
    /// The rules. Omitted from lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules: Option<String>,
    /// Datacenters in which the policy applies. `None` means all.
    pub datacenters: Option<Vec<String>>,
    /// Hash of the content.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hash: String,
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
}

/// A role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RoleEntry {
    /// UUID assigned by the servers.
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Role name.
    pub name: String,
    /// Free-form description.
    pub description: String,
    /// The role's grants.
    #[serde(flatten)]
    pub grants: GrantsEntry,
    /// Hash of the content.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hash: String,
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
}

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

/// An auth method.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthMethodEntry {
    /// Lifetime of the tokens it issues, such as `5m0s`. `None` means they never expire.
    #[serde(rename = "MaxTokenTTL", skip_serializing_if = "Option::is_none")]
    pub max_token_ttl: Option<String>,
    /// Immutable name.
    pub name: String,
    /// Credential type, such as `jwt`.
    #[serde(rename = "Type")]
    pub method_type: String,
    /// Human-readable name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub display_name: String,
    /// Free-form description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Whether the issued tokens are `local` or `global`; empty means `local`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token_locality: String,
    /// Validation settings. Omitted from lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<BTreeMap<String, Value>>,
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
}

/// A binding rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindingRuleEntry {
    /// UUID assigned by the servers.
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Free-form description.
    pub description: String,
    /// The auth method.
    pub auth_method: String,
    /// Expression over the credential's claims that selects the logins to bind. Empty matches all.
    pub selector: String,
    /// Kind of grant: `service`, `node`, `role`, `policy` or `templated-policy`.
    pub bind_type: String,
    /// Name of the grant. May interpolate claims with `${…}`.
    pub bind_name: String,
    /// Variables for a templated policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind_vars: Option<TemplatedPolicyVariables>,
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
}

/// A template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyTemplateBody {
    /// Template name, such as `builtin/service`.
    pub template_name: String,
    /// JSON schema of the template's variables; empty if it has none.
    pub schema: String,
    /// The rules, with placeholders for the variables.
    pub template: String,
    /// Free-form description.
    pub description: String,
}

/// An access check to explain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AclExplainRequest {
    /// Accessor ID of the token. Empty means the client's own token.
    #[serde(rename = "AccessorID", skip_serializing_if = "String::is_empty")]
    pub accessor_id: String,
    /// Resource type, such as `key`.
    pub resource: String,
    /// Resource name, for resources that have one.
    pub segment: String,
    /// `read`, `list` or `write`.
    pub access: String,
}

/// An authorization decision and its source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AclExplanation {
    /// Whether access is allowed.
    pub allowed: bool,
    /// The deciding rule. Empty if the default policy applies.
    pub rule: String,
    /// The decision when no rule matches: `allow` or `deny`.
    pub default_policy: String,
    /// The grants that give the token this rule.
    #[serde(deserialize_with = "or_default")]
    pub granted_by: Vec<AclRuleSource>,
    /// The smallest change that would reverse the decision.
    pub change: AclRuleChange,
}

/// A grant that gives a token a rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AclRuleSource {
    /// The role that granted the rule, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<AclLink>,
    /// The policy that contains the rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<AclLink>,
    /// The template that the rule was rendered from. Identities count as templates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templated_policy: Option<String>,
    /// Value of the template's variable.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// A change to a set of rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AclRuleChange {
    /// The rule to remove.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace: Option<String>,
    /// The rule to add.
    pub add: String,
}
