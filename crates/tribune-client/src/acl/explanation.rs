//! Explanations of why a token is allowed or denied an operation.

use http::Method;
use serde::{Deserialize, Serialize};
use tribune_api::decode::or_default;

use super::AclLink;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// An access check to explain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AclQuestion {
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AclRuleSource {
    /// The role that granted the rule, if any.
    pub role: Option<AclLink>,
    /// The policy that contains the rule.
    pub policy: Option<AclLink>,
    /// The template that the rule was rendered from. Identities count as templates.
    pub templated_policy: Option<String>,
    /// Value of the template's variable.
    pub name: String,
}

/// A change to a set of rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AclRuleChange {
    /// The rule to remove.
    pub replace: Option<String>,
    /// The rule to add.
    pub add: String,
}

impl Client {
    /// Explains why a token is allowed or denied an operation. Requires `acl:read` for tokens other than the client's
    /// own.
    pub async fn explain_acl(&self, question: &AclQuestion, datacenter: Option<&str>) -> Result<AclExplanation, Error> {
        let request = ApiRequest::new(Method::POST, &["tribune", "acl", "explain"]).with_json(question)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }
}
