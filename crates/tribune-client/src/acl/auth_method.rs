//! Auth methods, which define how a third-party credential such as a JWT is validated and exchanged for a token.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::AclEntry;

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

impl AclEntry for AuthMethodEntry {
    const PATH: &'static str = "auth-method";
    const LIST_PATH: &'static str = "auth-methods";

    fn key(&self) -> &str {
        &self.name
    }
}
