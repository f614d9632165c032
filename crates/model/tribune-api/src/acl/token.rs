//! Request and response bodies for tokens, and their validation.

use std::time::Duration;

use serde::Serialize;
use tribune_core::acl::{
    ANONYMOUS_TOKEN, AclId, AclKey, AclObject, AclRole, AclToken, DefaultPolicy, PolicyTemplate, TokenSecret,
};
use tribune_core::state::{AccessScope, AclTable, GrantSource};
use tribune_core::{Timestamp, Versioned};

use super::grants::{GrantOwner, GrantsBody, IdentitiesJson, LinkBody};
use super::origin::OriginBody;
use super::policy::ExpandedPolicyJson;
use super::role::RoleJson;
use super::template::synthetic_policy;
use super::{AclLink, HIDDEN, content_hash, decode_acl_body};
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder};
use crate::duration::GoDuration;
use crate::error::ApiError;
use crate::timestamp::{format_rfc3339_millis, parse_rfc3339};

/// Minimum token TTL. A shorter-lived token would often expire before it is used.
const TOKEN_TTL_MIN: Duration = Duration::from_secs(60);

/// Request body that creates, updates or clones a token.
#[derive(Debug, Clone, Default)]
pub struct TokenBody {
    accessor: String,
    secret: Option<TokenSecret>,
    description: String,
    roles: Vec<LinkBody>,
    grants: GrantsBody,
    /// Whether the token is local to its datacenter.
    pub is_local: bool,
    auth_method: String,
    ttl: GoDuration,
    expires: Option<Timestamp>,
}

/// Generated IDs for a new token, used unless the request specifies its own.
#[derive(Debug, Clone)]
pub struct NewTokenIds {
    /// The accessor ID, which is public.
    pub accessor: AclId,
    /// The secret ID.
    pub secret: TokenSecret,
}

/// Filter for token lists. Matches all tokens if no field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TokenFilter {
    /// Matches tokens linked to this policy.
    pub policy: Option<String>,
    /// Matches tokens linked to this role.
    pub role: Option<String>,
    /// Matches tokens created by this auth method.
    pub auth_method: Option<String>,
    /// Matches tokens with an identity or a `builtin/service` templated policy for this service.
    pub service: Option<String>,
}

/// JSON representation of a token.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TokenJson<'a> {
    #[serde(rename = "AccessorID")]
    accessor: &'a str,
    #[serde(rename = "SecretID")]
    pub(super) secret: &'a str,
    description: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<AclLink>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<AclLink>,
    #[serde(flatten)]
    identities: IdentitiesJson<'a>,
    local: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth_method: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration_time: Option<String>,
    create_time: String,
    hash: String,
    create_index: u64,
    modify_index: u64,
    /// Only for the tokens of people, so that all others have exactly Consul's fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<OriginBody>,
}

/// A token with its policies and roles expanded (`?expanded`).
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ExpandedTokenJson<'a> {
    expanded_policies: Vec<ExpandedPolicyJson>,
    expanded_roles: Vec<RoleJson<'a>>,
    #[serde(rename = "NamespaceDefaultPolicyIDs")]
    namespace_default_policies: Option<()>,
    #[serde(rename = "NamespaceDefaultRoleIDs")]
    namespace_default_roles: Option<()>,
    #[serde(rename = "AgentACLDefaultPolicy")]
    default_policy: &'static str,
    #[serde(rename = "AgentACLDownPolicy")]
    down_policy: &'a str,
    resolved_by_agent: &'a str,
    #[serde(flatten)]
    token: TokenJson<'a>,
}

impl TokenBody {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_acl_body("Token", body, |fields| {
            // Only servers set these, but clients send back what they have read.
            fields.skip_fields(&["Origin", "LastUse"])?;
            Ok(Self {
                accessor: fields.take_text(&["AccessorID"])?,
                secret: Some(fields.take_text(&["SecretID"])?).filter(|text| !text.is_empty()).map(TokenSecret::new),
                description: fields.take_text(&["Description"])?,
                roles: LinkBody::take_list(fields, "Roles")?,
                grants: GrantsBody::take(fields)?,
                is_local: fields.take_bool(&["Local"])?.unwrap_or_default(),
                auth_method: fields.take_text(&["AuthMethod"])?,
                ttl: fields.take_go_duration(&["ExpirationTTL"])?.unwrap_or_default(),
                expires: take_time(fields, "ExpirationTime")?,
            })
        })
    }

    /// Rejects an update whose accessor ID differs from the one in the path.
    pub fn require_accessor(&self, of_path: &str) -> Result<(), ApiError> {
        let refusal = || ApiError::bad_request("Token Accessor ID in URL and payload do not match");
        let matches = self.accessor.is_empty() || self.accessor.eq_ignore_ascii_case(of_path);
        if matches { Ok(()) } else { Err(refusal()) }
    }

    /// Returns whether the body sets `ExpirationTime` or `ExpirationTTL`.
    pub fn has_expiry(&self) -> bool {
        self.expires.is_some() || self.ttl != GoDuration(0)
    }

    /// Validates the body and builds a new token. IDs in the body take precedence over `ids`.
    pub fn into_new(self, ids: NewTokenIds, acl: &AclTable, now: Timestamp) -> Result<AclToken, ApiError> {
        let accessor = match self.accessor.as_str() {
            "" => ids.accessor,
            text => AclId::new(text).map_err(|_| invalid("AccessorID is not a valid UUID"))?,
        };
        let secret = self.secret.clone().unwrap_or(ids.secret);
        check_new_ids(&accessor, &secret, acl)?;
        if !self.auth_method.is_empty() {
            return Err(ApiError::server_error("AuthMethod field is disallowed outside of Login"));
        }

        let expires = self.expiry(now)?;
        let owner = GrantOwner::Token { is_local: self.is_local };
        Ok(AclToken {
            accessor,
            secret: secret.into(),
            roles: self.resolve_roles(acl)?,
            grants: self.grants.resolve(acl, owner)?,
            description: self.description,
            is_local: self.is_local,
            auth_method: None,
            created: now,
            expires,
            origin: Default::default(),
        })
    }

    /// Returns the updated token. Its IDs, locality and expiration time are immutable.
    pub fn into_changed(self, old: &AclToken, acl: &AclTable) -> Result<AclToken, ApiError> {
        let accessor = &old.accessor;
        // Clients send back what they read, and a secret that is stored as a hash reads as hidden.
        let is_hashed = old.secret.plaintext().is_none();
        let is_kept =
            |secret: &TokenSecret| old.secret.matches(secret) || is_hashed && secret.expose_secret() == HIDDEN;
        let refusal = if !self.secret.as_ref().is_none_or(is_kept) {
            "Changing a tokens SecretID is not permitted".to_owned()
        } else if self.is_local != old.is_local {
            format!("cannot toggle local mode of {accessor}")
        } else if !self.auth_method.is_empty() && Some(self.auth_method.as_str()) != old.auth_method.as_deref() {
            format!("Cannot change AuthMethod of {accessor}")
        } else if self.ttl != GoDuration(0) || self.expires.is_some() && self.expires != old.expires {
            format!("Cannot change expiration time of {accessor}")
        } else {
            return Ok(AclToken {
                roles: self.resolve_roles(acl)?,
                grants: self.grants.resolve(acl, GrantOwner::Token { is_local: old.is_local })?,
                description: self.description,
                ..old.clone()
            });
        };
        Err(ApiError::server_error(refusal))
    }

    /// Clones a token under new IDs. The body can override only the description.
    pub fn into_clone(self, of: &AclToken, ids: NewTokenIds, now: Timestamp) -> Result<AclToken, ApiError> {
        if of.auth_method.is_some() {
            return Err(ApiError::server_error("Cannot clone a token created from an auth method"));
        }
        let NewTokenIds { accessor, secret } = ids;
        let description = if self.description.is_empty() { of.description.clone() } else { self.description };
        Ok(AclToken { accessor, secret: secret.into(), description, created: now, ..of.clone() })
    }

    fn resolve_roles(&self, acl: &AclTable) -> Result<Vec<AclId>, ApiError> {
        let id_of = |role: &AclRole| role.id.clone();
        LinkBody::resolve_list(
            &self.roles,
            "role",
            |id| acl.role(id).map(id_of),
            |name| acl.role_named(name).map(id_of),
        )
    }

    fn expiry(&self, now: Timestamp) -> Result<Option<Timestamp>, ApiError> {
        let expires = match (self.ttl, self.expires) {
            (GoDuration(0), expires) => expires,
            (_, Some(_)) => {
                return Err(ApiError::server_error("Token Expiration TTL and Expiration Time cannot both be set"));
            }
            (ttl, None) => {
                let refusal = || ApiError::server_error(format!("Token Expiration TTL '{ttl}' should be > 0"));
                Some(now.saturating_add(ttl.to_positive_duration().ok_or_else(refusal)?))
            }
        };
        let Some(expires) = expires else { return Ok(None) };
        if expires < now {
            return Err(ApiError::server_error("ExpirationTime cannot be before CreateTime"));
        }

        let left = expires.duration_since(now);
        if left < TOKEN_TTL_MIN {
            let least = GoDuration::from(TOKEN_TTL_MIN);
            let left = GoDuration::from(left);
            let text = format!("ExpirationTime cannot be less than {least} in the future (was {left})");
            return Err(ApiError::server_error(text));
        }
        Ok(Some(expires))
    }
}

/// Rejects IDs for a new token that are already in use as either an accessor ID or a secret ID.
pub(super) fn check_new_ids(accessor: &AclId, secret: &TokenSecret, acl: &AclTable) -> Result<(), ApiError> {
    let accessor_as_secret = TokenSecret::new(accessor.as_str());
    let Ok(secret_as_accessor) = AclId::new(secret.expose_secret()) else {
        return Err(invalid("SecretID is not a valid UUID"));
    };

    if accessor.is_reserved() || secret_as_accessor.is_reserved() {
        return Err(invalid("UUIDs with the prefix \"00000000-0000-0000-0000-0000000000\" are reserved"));
    }
    if acl.token(accessor).is_some() || acl.token_by_secret(&accessor_as_secret).is_some() {
        return Err(invalid("AccessorID is already in use"));
    }

    if acl.token_by_secret(secret).is_some() || acl.token(&secret_as_accessor).is_some() {
        return Err(invalid("SecretID is already in use"));
    }
    Ok(())
}

/// Rejects the deletion of the anonymous token and of the request's own token.
pub fn refuse_token_delete(accessor: &AclId, own: Option<&AclId>) -> Result<(), ApiError> {
    let refuse = |text: &str| Err(ApiError::server_error(text));
    if *accessor == ANONYMOUS_TOKEN {
        return refuse("Delete operation not permitted on the anonymous token");
    }
    if own == Some(accessor) {
        return refuse("Deletion of the request's authorization token is not permitted");
    }
    Ok(())
}

fn invalid(reason: &str) -> ApiError {
    ApiError::server_error(format!("Invalid Token: {reason}"))
}

/// Takes an optional timestamp. Go encodes an unset time as year 1.
fn take_time(fields: &mut ObjectDecoder, key: &'static str) -> Result<Option<Timestamp>, DecodeError> {
    let text = fields.take_text(&[key])?;
    if text.is_empty() || text.starts_with("0001-01-01T00:00:00") {
        return Ok(None);
    }
    let refusal = || {
        let text = format!("parsing time {text:?} as \"2006-01-02T15:04:05Z07:00\": cannot parse it");
        DecodeError::from_reason(DecodeReason::Invalid(text))
    };
    parse_rfc3339(&text).map(Some).ok_or_else(refusal)
}

impl TokenFilter {
    /// Rejects more than one condition, as Consul does.
    pub fn check(&self) -> Result<(), ApiError> {
        let given = [&self.policy, &self.role, &self.auth_method, &self.service].into_iter().flatten().count();
        let refusal = || ApiError::server_error("can only filter by one of policy, role, or methodName at a time");
        if given <= 1 { Ok(()) } else { Err(refusal()) }
    }

    /// Returns whether the token passes the filter. Names and IDs are compared regardless of case.
    pub fn matches(&self, token: &AclToken) -> bool {
        let links = |ids: &[AclId], id: &str| ids.iter().any(|it| it.as_str().eq_ignore_ascii_case(id));
        let has_service = |name: &str| {
            let identities = token.grants.service_identities.iter().map(|identity| &identity.service);
            let templated =
                token.grants.templated_policies.iter().filter(|policy| policy.template == PolicyTemplate::Service);
            identities.chain(templated.map(|policy| &policy.name)).any(|service| service.eq_ignore_ascii_case(name))
        };
        let has_method =
            |name: &str| token.auth_method.as_deref().is_some_and(|method| method.eq_ignore_ascii_case(name));
        self.policy.as_deref().is_none_or(|id| links(&token.grants.policies, id))
            && self.role.as_deref().is_none_or(|id| links(&token.roles, id))
            && self.auth_method.as_deref().is_none_or(has_method)
            && self.service.as_deref().is_none_or(has_service)
    }
}

impl<'a> TokenJson<'a> {
    /// Returns `None` if the object is not a token. The secret is shown only to the token's bearer and to callers that
    /// may write tokens. A secret that is stored as a hash is always hidden.
    pub fn from_stored(stored: &'a Versioned<AclObject>, acl: &'a AclTable, shows_secret: bool) -> Option<Self> {
        let AclObject::Token(token) = &stored.value else { return None };
        let shown_secret = if shows_secret { token.secret.plaintext() } else { None };
        Some(Self {
            accessor: token.accessor.as_str(),
            secret: shown_secret.map_or(HIDDEN, TokenSecret::expose_secret),
            description: &token.description,
            policies: AclLink::to_policies(&token.grants.policies, acl),
            roles: AclLink::to_roles(&token.roles, acl),
            identities: IdentitiesJson::new(&token.grants),
            local: token.is_local,
            auth_method: token.auth_method.as_deref(),
            expiration_time: token.expires.map(format_rfc3339_millis),
            create_time: format_rfc3339_millis(token.created),
            hash: content_hash(&(&token.description, &token.roles, &token.grants)),
            create_index: stored.created.0,
            modify_index: stored.modified.0,
            origin: if token.person().is_some() { OriginBody::of(&token.origin) } else { None },
        })
    }

    /// Shows the secret that the token's bearer has presented.
    #[must_use]
    pub fn with_secret(self, secret: &'a TokenSecret) -> Self {
        Self { secret: secret.expose_secret(), ..self }
    }
}

impl<'a> ExpandedTokenJson<'a> {
    /// Expands a token with its policies and roles in this datacenter, plus the default and down policies.
    pub fn new(
        token: TokenJson<'a>,
        stored: &'a AclToken,
        acl: &'a AclTable,
        scope: &'a AccessScope,
        down_policy: &'a str,
        resolved_by_agent: &'a str,
    ) -> Self {
        let mut expanded_policies = Vec::<ExpandedPolicyJson>::new();
        for granted in acl.rules_of(stored, scope.datacenter.as_str()) {
            let policy = match granted.source {
                GrantSource::Policy(policy) => ExpandedPolicyJson::from_stored(policy, acl),
                GrantSource::Template(template, name) => {
                    ExpandedPolicyJson::from_synthetic(synthetic_policy(template, name))
                }
            };
            // Several roles may grant the same policy.
            if !expanded_policies.iter().any(|known| known.id() == policy.id()) {
                expanded_policies.push(policy);
            }
        }

        let roles = stored.roles.iter().filter_map(|id| acl.object(&AclKey::Role(id.clone())));
        Self {
            expanded_policies,
            expanded_roles: roles.filter_map(|role| RoleJson::from_stored(role, acl)).collect(),
            namespace_default_policies: None,
            namespace_default_roles: None,
            default_policy: if scope.default == DefaultPolicy::Deny { "deny" } else { "allow" },
            down_policy,
            resolved_by_agent,
            token,
        }
    }
}
