//! Tokens, which identify a caller and carry its permissions.

use serde_json::json;

use super::{AclEntry, ExpandedTokenEntry, TokenEntry};
use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

impl AclEntry for TokenEntry {
    const PATH: &'static str = "token";
    const LIST_PATH: &'static str = "tokens";

    fn key(&self) -> &str {
        &self.accessor_id
    }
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
    /// old Consul versions ignore a given secret.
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
