//! The login request body, and the token that a login creates.

use std::collections::BTreeMap;

use tribune_core::Timestamp;
use tribune_core::acl::{AclToken, AuthMethod, CredentialOrigin, LoginClaims, LoginGrants, Person};

use super::NewTokenIds;
use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::error::ApiError;
use crate::json::{self, Layout};

/// Maximum number of characters of a person's claims in an error. Some people are in hundreds of groups.
const SHOWN_CLAIMS_CHARACTERS_MAX: usize = 512;

/// Body of a login request. Does not implement `Debug` because the bearer token is a secret.
pub struct LoginBody {
    /// The auth method that validates the bearer token.
    pub auth_method: String,
    /// The credential to validate.
    pub bearer_token: String,
    /// Shown in the description of the token.
    pub meta: BTreeMap<String, String>,
}

/// A login whose credential has been verified.
pub struct VerifiedLogin {
    /// The IDs for its token.
    pub ids: NewTokenIds,
    /// What the binding rules select by.
    pub claims: LoginClaims,
    /// Who has signed in, unless it is a program.
    pub person: Option<Person>,
    /// Shown in the description of the token.
    pub meta: BTreeMap<String, String>,
}

impl LoginBody {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_login_body(body, |fields| {
            Ok(Self {
                auth_method: fields.take_text(&["AuthMethod"])?,
                bearer_token: fields.take_text(&["BearerToken"])?,
                meta: fields.take_text_map(&["Meta"])?,
            })
        })
    }
}

impl VerifiedLogin {
    /// Builds the ACL token. Fails if nothing is granted.
    pub fn into_token(self, method: &AuthMethod, granted: LoginGrants, now: Timestamp) -> Result<AclToken, ApiError> {
        if granted.is_empty() {
            return Err(ApiError::new(403, self.describe_denial()));
        }

        let kind = if self.person.is_some() { "OIDC login" } else { "login" };
        let mut description = format!("token created via {kind}");
        if !self.meta.is_empty() {
            let meta = json::to_vec(&self.meta, Layout::Compact)?;
            description.push_str(": ");
            description.push_str(&String::from_utf8_lossy(&meta));
        }

        Ok(AclToken {
            accessor: self.ids.accessor,
            secret: self.ids.secret.into(),
            description,
            roles: granted.roles,
            grants: granted.grants,
            is_local: !method.creates_global_tokens(),
            auth_method: Some(method.name.clone()),
            created: now,
            expires: (!method.token_ttl.is_zero()).then(|| now.saturating_add(method.token_ttl)),
            origin: CredentialOrigin { person: self.person, ..CredentialOrigin::default() },
        })
    }

    /// Tells a person what the binding rules have seen. A program gets Consul's text.
    fn describe_denial(&self) -> String {
        let Some(Person { name, method, .. }) = &self.person else { return "Permission denied".to_owned() };
        let values = self.claims.values.iter().map(|(name, value)| format!("value.{name} = {value:?}"));
        let lists = self.claims.lists.iter().map(|(name, list)| format!("list.{name} = {list:?}"));
        let mut claims = values.chain(lists).collect::<Vec<_>>().join(", ");
        if claims.is_empty() {
            claims.push_str("none");
        } else if let Some((end, _)) = claims.char_indices().nth(SHOWN_CLAIMS_CHARACTERS_MAX) {
            claims.replace_range(end.., "...");
        }
        format!(
            "Permission denied: no binding rule of auth method {method} grants anything to {name}; ask an \
             administrator for access (mapped claims: {claims})"
        )
    }
}

/// Decodes the body of a request that is a step of a login.
pub(super) fn decode_login_body<T>(
    body: &[u8],
    read: impl FnOnce(&mut ObjectDecoder) -> Result<T, DecodeError>,
) -> Result<T, ApiError> {
    let decode = || {
        let mut fields = ObjectDecoder::new(parse_body(body)?)?;
        fields.refuse_enterprise()?;
        let read = read(&mut fields)?;
        fields.finish(read)
    };
    decode().map_err(|error| ApiError::bad_request(format!("Failed to decode request body: {error}")))
}
