//! ACL bootstrap: creation of the initial management token.

use serde::Serialize;
use tribune_core::Timestamp;
use tribune_core::acl::{AclToken, GLOBAL_MANAGEMENT, Grants, TokenSecret};
use tribune_core::state::AclTable;

use super::token::{NewTokenIds, TokenJson, check_new_ids};
use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::error::ApiError;

/// Body of a bootstrap request.
#[derive(Debug, Clone, Default)]
pub struct BootstrapRequest {
    secret: Option<TokenSecret>,
}

/// JSON representation of the bootstrap token. Old clients read its secret from `ID`.
#[derive(Debug, Serialize)]
pub struct BootstrapJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    #[serde(flatten)]
    token: TokenJson<'a>,
}

impl BootstrapRequest {
    /// Decodes a request body, which may be empty.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        if body.iter().all(u8::is_ascii_whitespace) {
            return Ok(Self::default());
        }
        let decode = || -> Result<Self, DecodeError> {
            let mut fields = ObjectDecoder::new(parse_body(body)?)?;
            let secret = fields.take_text(&["BootstrapSecret"])?;
            fields.finish(Self { secret: Some(secret).filter(|secret| !secret.is_empty()).map(TokenSecret::new) })
        };
        decode().map_err(|error| ApiError::bad_request(format!("Request decoding failed: {error}")))
    }
}

/// Builds the bootstrap token with the requested secret, or with the one in `ids` if none was requested.
pub fn bootstrap_token(
    request: BootstrapRequest,
    ids: NewTokenIds,
    acl: &AclTable,
    now: Timestamp,
) -> Result<AclToken, ApiError> {
    let ids = NewTokenIds { secret: request.secret.unwrap_or(ids.secret), ..ids };
    check_new_ids(&ids.accessor, &ids.secret, acl)?;
    Ok(management_token(ids, "Bootstrap Token (Global Management)", now))
}

/// Builds a global token with unrestricted access.
pub fn management_token(ids: NewTokenIds, description: &str, now: Timestamp) -> AclToken {
    AclToken {
        accessor: ids.accessor,
        secret: ids.secret.into(),
        description: description.to_owned(),
        roles: Vec::new(),
        grants: Grants { policies: vec![GLOBAL_MANAGEMENT], ..Grants::default() },
        is_local: false,
        auth_method: None,
        created: now,
        expires: None,
        origin: tribune_core::acl::CredentialOrigin::of_setup(),
    }
}

impl<'a> BootstrapJson<'a> {
    /// Wraps the token for the caller that created it.
    pub fn new(token: TokenJson<'a>) -> Self {
        Self { id: token.secret, token }
    }
}
