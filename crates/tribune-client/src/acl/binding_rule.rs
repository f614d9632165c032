//! Binding rules, which grant permissions to callers that log in through an auth method.

use serde::{Deserialize, Serialize};

use super::{AclEntry, TemplatedPolicyVariables};
use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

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

impl AclEntry for BindingRuleEntry {
    const PATH: &'static str = "binding-rule";
    const LIST_PATH: &'static str = "binding-rules";

    fn key(&self) -> &str {
        &self.id
    }
}

/// Lists the binding rules of an auth method.
pub fn binding_rules_of(auth_method: &str) -> ApiQuery<Vec<BindingRuleEntry>> {
    ApiQuery::new(ApiRequest::get(&["acl", BindingRuleEntry::LIST_PATH]).with_parameter("authmethod", auth_method))
}
