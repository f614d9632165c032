//! Auth methods, which define the external credentials accepted at login, and binding rules, which map them to grants.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::credential_origin::CredentialOrigin;
use super::object::AclId;
use super::oidc::OIDC_METHOD;

/// A method of exchanging an external credential for a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthMethod {
    /// The unique name.
    pub name: SmolStr,
    /// The credential type, such as `jwt`.
    pub kind: SmolStr,
    /// The human-readable name.
    pub display_name: String,
    /// A free-form description.
    pub description: String,
    /// Lifetime of the tokens that this method creates. Zero means no expiry.
    pub token_ttl: Duration,
    /// Locality of the tokens that this method creates. Defaults to local.
    pub token_locality: Option<TokenLocality>,
    /// JSON configuration that defines the accepted credentials. The schema depends on `kind`.
    pub config: String,
    /// Who made it.
    #[serde(default, skip_serializing_if = "CredentialOrigin::is_unknown")]
    pub origin: CredentialOrigin,
}

impl AuthMethod {
    /// Returns whether people sign in with it at an OpenID provider.
    pub fn is_oidc(&self) -> bool {
        self.kind == OIDC_METHOD
    }

    /// Returns whether its tokens are valid in all datacenters. Only the primary can create those.
    pub fn creates_global_tokens(&self) -> bool {
        self.token_locality == Some(TokenLocality::Global)
    }
}

/// The scope in which a token is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenLocality {
    /// Only the datacenter that created the token.
    Local,
    /// All datacenters.
    Global,
}

impl TokenLocality {
    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Global => "global",
        }
    }
}

/// A rule that grants permissions to logins through an auth method.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingRule {
    /// The rule ID.
    pub id: AclId,
    /// A free-form description.
    pub description: String,
    /// The auth method.
    pub auth_method: SmolStr,
    /// A filter expression over the claims. Empty matches every login.
    pub selector: String,
    /// The kind of grant.
    pub bind_type: BindType,
    /// The name to grant, with `${…}` placeholders for claim values.
    pub bind_name: String,
    /// The name variable of a templated policy, with the same placeholders. Empty for other bind types.
    #[serde(default)]
    pub template_variable: String,
}

/// The kind of grant that a binding rule produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BindType {
    /// A service identity.
    Service,
    /// A node identity in the datacenter of the login.
    Node,
    /// The named role, if it exists.
    Role,
    /// The named policy, if it exists.
    Policy,
    /// A templated policy.
    TemplatedPolicy,
}

impl BindType {
    /// All bind types.
    pub const ALL: [Self; 5] = [Self::Service, Self::Node, Self::Role, Self::Policy, Self::TemplatedPolicy];

    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Node => "node",
            Self::Role => "role",
            Self::Policy => "policy",
            Self::TemplatedPolicy => "templated-policy",
        }
    }
}
