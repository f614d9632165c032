//! The login request body and the token created from it.

use std::collections::BTreeMap;

use tribune_core::Timestamp;
use tribune_core::acl::{AclId, AclToken, AuthMethod, LoginGrants, TokenLocality, TokenSecret};

use crate::decode::{ObjectDecoder, parse_body};
use crate::error::ApiError;
use crate::json::{self, Layout};

/// Body of a login request. Does not implement `Debug` because the bearer token is a secret.
pub struct LoginBody {
    /// The auth method that validates the bearer token.
    pub auth_method: String,
    /// The credential to validate.
    pub bearer_token: String,
    meta: BTreeMap<String, String>,
}

impl LoginBody {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        let decode = || {
            let mut fields = ObjectDecoder::new(parse_body(body)?)?;
            fields.refuse_enterprise()?;
            let read = Self {
                auth_method: fields.take_text(&["AuthMethod"])?,
                bearer_token: fields.take_text(&["BearerToken"])?,
                meta: fields.take_text_map(&["Meta"])?,
            };
            fields.finish(read)
        };
        decode().map_err(|error| ApiError::bad_request(format!("Failed to decode request body: {error}")))
    }

    /// Builds the ACL token for a successful login.
    pub fn into_token(
        self,
        accessor: AclId,
        secret: TokenSecret,
        method: &AuthMethod,
        granted: LoginGrants,
        now: Timestamp,
    ) -> Result<AclToken, ApiError> {
        let mut description = "token created via login".to_owned();
        if !self.meta.is_empty() {
            let meta = json::to_vec(&self.meta, Layout::Compact)?;
            description.push_str(": ");
            description.push_str(&String::from_utf8_lossy(&meta));
        }

        Ok(AclToken {
            accessor,
            secret: secret.into(),
            description,
            roles: granted.roles,
            grants: granted.grants,
            is_local: method.token_locality != Some(TokenLocality::Global),
            auth_method: Some(method.name.clone()),
            created: now,
            expires: (!method.token_ttl.is_zero()).then(|| now.saturating_add(method.token_ttl)),
            origin: Default::default(),
        })
    }
}
