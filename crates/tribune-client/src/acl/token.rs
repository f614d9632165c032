//! Tokens, which identify a caller and carry its permissions.

use serde::{Deserialize, Serialize};
use serde_json::json;
use tribune_api::decode::or_default;

use super::{AclEntry, GrantsEntry, PolicyEntry, RoleEntry};
use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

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
    /// The secret that the bearer sends. `<hidden>` for readers without permission to write tokens. Older servers omit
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
    /// Whether the token belongs to Consul's legacy ACL system. Present only in lists from older servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub legacy: Option<bool>,
}

impl std::fmt::Debug for TokenEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenEntry")
            .field("accessor_id", &self.accessor_id)
            .field("grants", &self.grants)
            .finish_non_exhaustive()
    }
}

impl AclEntry for TokenEntry {
    const PATH: &'static str = "token";
    const LIST_PATH: &'static str = "tokens";

    fn key(&self) -> &str {
        &self.accessor_id
    }
}

/// A token with the rules of all its grants. Older servers return only the token.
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

/// Reads the token that the request is sent with.
pub fn own_token() -> ApiQuery<TokenEntry> {
    ApiQuery::new(ApiRequest::get(&["acl", "token", "self"]))
}

/// Reads a token with the rules of all its grants. The accessor ID `self` selects the request's own token.
pub fn expanded_token(accessor_id: &str) -> ApiQuery<ExpandedTokenEntry> {
    ApiQuery::new(ApiRequest::get(&["acl", "token", accessor_id]).with_parameter("expanded", "true"))
}

impl Client {
    /// Creates the initial management token. Succeeds only once. The servers generate the secret unless one is given;
    /// older servers ignore a given secret.
    pub async fn bootstrap_acl(&self, secret: Option<&str>, datacenter: Option<&str>) -> Result<TokenEntry, Error> {
        let mut request = ApiRequest::put(&["acl", "bootstrap"]);
        if let Some(secret) = secret {
            request = request.with_json(&json!({ "BootstrapSecret": secret }))?;
        }
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Creates a token with the same grants. An empty description keeps the original's.
    pub async fn clone_token(
        &self,
        accessor_id: &str,
        description: &str,
        datacenter: Option<&str>,
    ) -> Result<TokenEntry, Error> {
        let request = ApiRequest::put(&["acl", "token", accessor_id, "clone"]);
        let request = match description {
            "" => request.with_json(&json!({}))?,
            text => request.with_json(&json!({ "Description": text }))?,
        };
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }
}
