//! Request and response bodies of `/v1/acl/…`, and validation of ACL objects.

mod admission;
mod auth_method;
mod authorize;
mod binding_rule;
mod bootstrap;
mod builtin;
mod credentials;
mod entries;
mod explain;
mod grants;
mod holders;
mod jwt;
mod login;
mod method_config;
mod oidc;
mod origin;
mod policy;
mod refusals;
mod role;
mod rules;
mod sign_in;
mod template;
mod token;
mod usage;
mod user_name;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;
use sha2::{Digest, Sha256};
use tribune_core::acl::{AclId, AclKey, AclRefusal, INVITATIONS_MAX};

use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::error::ApiError;

pub use admission::AdmissionBody;
pub use auth_method::AuthMethodBody;
pub use authorize::{AuthorizationRequest, AuthorizedJson, decode_authorizations};
pub use binding_rule::BindingRuleBody;
pub use bootstrap::{BootstrapJson, BootstrapRequest, bootstrap_token, management_token};
pub use builtin::{anonymous_token, builtin_policies};
pub use credentials::{CredentialBody, CredentialsBody};
pub use entries::{
    AclExplainRequest, AclExplanation, AclLink, AclRuleChange, AclRuleSource, AuthMethodEntry, BindingRuleEntry,
    ExpandedTokenEntry, GrantsEntry, NodeIdentityBody, PolicyEntry, PolicyTemplateBody, RoleEntry, ServiceIdentityBody,
    TemplatedPolicyEntry, TemplatedPolicyVariables, TokenEntry,
};
pub use explain::{ExplainRequest, RightsChangeJson};
pub use holders::{BindingHolderBody, HolderBody, HoldersBody};
pub use jwt::{InvalidClaims, JwtConfig};
pub use login::{LoginBody, VerifiedLogin};
pub use method_config::{AuthMethodConfig, KUBERNETES_METHOD, METHOD_SECRETS, MethodSecret};
pub use oidc::OidcConfig;
pub use origin::{OriginBody, PersonBody};
pub use policy::{POLICY_RULES_BYTES_MAX, PolicyBody, PolicyJson, PolicyListEntryJson, refuse_policy_delete};
pub use refusals::{RefusalBody, RefusalsBody};
pub use role::{RoleBody, RoleJson};
pub use rules::{InvalidRules, lint_rules, parse_rules};
pub use sign_in::{
    AuthUrlRequest, AuthUrlResponse, DevicePoll, DevicePollRequest, DeviceSignIn, DeviceSignInRequest,
    OidcCallbackRequest, SignInMethod, SignInMethods,
};
pub use template::preview_template;
pub use token::{ExpandedTokenJson, NewTokenIds, TokenBody, TokenFilter, TokenJson, refuse_token_delete};
pub use usage::{LastUse, SiteUsage, StrandedInstance, TokenDependent, TokenUsageBody, TokenUseBody, UsageQuery};

/// Replaces a secret in responses to callers that may not write tokens.
pub const HIDDEN: &str = "<hidden>";

/// Error text for a missing ACL object. Clients match on it.
pub const ACL_NOT_FOUND: &str = "ACL not found";

/// Error text when ACLs are disabled. Clients match on it.
pub const ACL_DISABLED: &str = "ACL support disabled";

/// Describes the valid name characters in error messages.
const NAME_CHARS: &str = "Only alphanumeric characters, '-' and '_' are allowed";

/// Returns whether an error text of the API reports a missing permission. Prefer the status: only failed transactions,
/// which have status 409 for every cause, need this.
pub fn is_permission_denied(text: &str) -> bool {
    text.contains("Permission denied")
}

/// Decodes a request body. Server-set fields are ignored because clients send back the objects they have read.
fn decode_acl_body<T>(
    kind: &str,
    body: &[u8],
    read: impl FnOnce(&mut ObjectDecoder) -> Result<T, DecodeError>,
) -> Result<T, ApiError> {
    let decode = || {
        let mut fields = ObjectDecoder::new(parse_body(body)?)?;
        fields.skip_fields(&["Hash", "CreateIndex", "ModifyIndex", "CreateTime"])?;
        fields.refuse_enterprise()?;
        let read = read(&mut fields)?;
        fields.finish(read)
    };
    decode().map_err(|error| ApiError::bad_request(format!("{kind} decoding failed: {error}")))
}

/// Parses an ACL ID from a URL path. Only the format is checked.
pub fn parse_acl_id(text: &str) -> Result<AclId, ApiError> {
    AclId::new(text).map_err(|_| ApiError::bad_request(format!("{text:?} is not a valid UUID")))
}

/// Hashes the user-supplied content of an object and nothing else. Clients compare the hash to detect changes.
fn content_hash(content: &impl Serialize) -> String {
    // Serialization fails only for maps with non-string keys, and there are none.
    let text = serde_json::to_vec(content).unwrap_or_default();
    BASE64_STANDARD.encode(Sha256::digest(text))
}

/// Maps a rejected ACL change to Consul's error text.
pub(crate) fn refused_change(refusal: &AclRefusal) -> ApiError {
    ApiError::server_error(match refusal {
        AclRefusal::PolicyNameTaken(name) => format!("Invalid Policy: A Policy with Name {name:?} already exists"),
        AclRefusal::RoleNameTaken(name) => format!("Invalid Role: A Role with Name {name:?} already exists"),
        AclRefusal::AccessorTaken => "Invalid Token: AccessorID is already in use".to_owned(),
        AclRefusal::SecretTaken => "Invalid Token: SecretID is already in use".to_owned(),
        AclRefusal::Missing(key) => match key {
            AclKey::Policy(id) => format!("cannot find policy {id}"),
            AclKey::Role(id) => format!("cannot find role {id}"),
            AclKey::Token(id) => format!("Cannot find token \"{id}\""),
            AclKey::AuthMethod(name) => format!("cannot find auth method with name {:?}", name.as_str()),
            AclKey::BindingRule(id) => format!("cannot find binding rule {id}"),
            AclKey::Admission(datacenter) => format!("datacenter {datacenter} has not been added to the federation"),
            AclKey::Invitation(id) => return ApiError::not_found(format!("cannot find invitation {id}")),
        },
        AclRefusal::TooManyInvitations => {
            let text = format!("{INVITATIONS_MAX} invitations are open: revoke one with `tribune invite revoke`");
            return ApiError::new(409, text);
        }
        AclRefusal::Enrollment(refusal) => return ApiError::new(403, refusal.to_string()),
        AclRefusal::Bootstrapped(index) => {
            let text = format!("Permission denied: ACL bootstrap no longer allowed (reset index: {index})");
            return ApiError::new(403, text);
        }
    })
}
