//! The response of `/v1/tribune/acl/holders`: everything in a datacenter that has a permission.

use serde::{Deserialize, Serialize};
use tribune_core::acl::{AclId, BindingRule, DefaultPolicy};
use tribune_core::state::{PermissionHolder, PermissionHolders};

use super::{AclRuleSource, PersonBody};

/// The holders of a permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HoldersBody {
    /// The datacenter in which they have it.
    pub datacenter: String,
    /// The decision when no rule matches: `allow` or `deny`.
    pub default_policy: String,
    /// Whether that gives the permission to every token without a rule for it.
    pub allowed_by_default: bool,
    /// Whether a request without a token has it.
    pub anonymous: bool,
    /// The number of tokens that have it, including those beyond the requested limit.
    pub token_count: usize,
    /// The tokens, with those of people first.
    pub tokens: Vec<HolderBody>,
    /// The roles with a rule that allows it.
    pub roles: Vec<HolderBody>,
    /// The policies with a rule that allows it.
    pub policies: Vec<HolderBody>,
    /// The binding rules through which a login can get it.
    pub binding_rules: Vec<BindingHolderBody>,
    /// The other datacenters. Their local tokens, and the binding rules that only they have, are unknown here.
    pub unseen_datacenters: Vec<String>,
}

/// A token, role or policy that has a permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HolderBody {
    /// Its ID: for a token, the accessor ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name, or a token's description.
    pub name: String,
    /// The person who signed in with the token, or from whose login it descends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub person: Option<PersonBody>,
    /// The deciding rule. Empty if the default policy applies.
    pub rule: String,
    /// The grants that give it this rule.
    pub granted_by: Vec<AclRuleSource>,
}

/// A binding rule through which a login can get a permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindingHolderBody {
    /// Its ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its auth method.
    pub auth_method: String,
    /// The logins to which it applies. Empty means all.
    pub selector: String,
    /// The kind of grant.
    pub bind_type: String,
    /// Its bind name, which may depend on claims.
    pub bind_name: String,
    /// The name that it must bind to give the permission, in which `*` stands for any text.
    pub granting_name: String,
}

impl HoldersBody {
    /// Builds the response with at most `tokens_max` tokens, and without the names of datacenters.
    pub fn new(holders: &PermissionHolders<'_>, default: DefaultPolicy, tokens_max: usize) -> Self {
        let tokens = holders.tokens.iter().take(tokens_max).map(|it| HolderBody {
            person: it.object.person().map(Into::into),
            ..HolderBody::new(it, &it.object.accessor, &it.object.description)
        });
        Self {
            default_policy: default.as_str().to_owned(),
            allowed_by_default: holders.is_default,
            anonymous: holders.is_anonymous_allowed,
            token_count: holders.tokens.len(),
            tokens: tokens.collect(),
            roles: holders.roles.iter().map(|it| HolderBody::new(it, &it.object.id, &it.object.name)).collect(),
            policies: holders.policies.iter().map(|it| HolderBody::new(it, &it.object.id, &it.object.name)).collect(),
            binding_rules: holders
                .binding_rules
                .iter()
                .map(|(rule, name)| BindingHolderBody::new(rule, name))
                .collect(),
            ..Self::default()
        }
    }
}

impl HolderBody {
    fn new<T>(holder: &PermissionHolder<'_, T>, id: &AclId, name: &str) -> Self {
        Self {
            id: id.to_string(),
            name: name.to_owned(),
            person: None,
            rule: holder.rule.as_ref().map(ToString::to_string).unwrap_or_default(),
            granted_by: holder.sources.iter().map(AclRuleSource::new).collect(),
        }
    }
}

impl BindingHolderBody {
    fn new(rule: &BindingRule, granting_name: &str) -> Self {
        Self {
            id: rule.id.to_string(),
            auth_method: rule.auth_method.to_string(),
            selector: rule.selector.clone(),
            bind_type: rule.bind_type.as_str().to_owned(),
            bind_name: rule.bind_name.clone(),
            granting_name: granting_name.to_owned(),
        }
    }
}
