//! Login, which exchanges a third-party credential for a token, and logout, which deletes that token.

use std::collections::BTreeMap;

use http::Method;
use serde::Serialize;

use super::TokenEntry;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Parameters of a login.
#[derive(Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct LoginRequest {
    /// The auth method.
    pub auth_method: String,
    /// The credential, such as a JWT.
    pub bearer_token: String,
    /// Shown in the description of the token.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<String, String>,
}

impl std::fmt::Debug for LoginRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginRequest").field("auth_method", &self.auth_method).finish_non_exhaustive()
    }
}

impl Client {
    /// Exchanges the credential for a token.
    pub async fn log_in(&self, login: &LoginRequest, datacenter: Option<&str>) -> Result<TokenEntry, Error> {
        let request = ApiRequest::new(Method::POST, &["acl", "login"]).with_json(login)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Deletes this client's token, which must have been created by a login.
    pub async fn log_out(&self, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::POST, &["acl", "logout"]).in_datacenter(datacenter)).await
    }
}
