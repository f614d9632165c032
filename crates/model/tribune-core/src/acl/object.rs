//! ACL objects and their identifiers.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::auth_method::{AuthMethod, BindingRule};
use super::credential_origin::{CredentialOrigin, Person};
use super::grants::{Grants, counts_in};
use super::invitation::Invitation;
use super::rule::Rule;
use super::stored_secret::StoredSecret;
use crate::ids::{DatacenterName, FoldedName};
use crate::secret::MASK;
use crate::time::Timestamp;

/// The built-in policy that allows everything.
pub const GLOBAL_MANAGEMENT: AclId = AclId(SmolStr::new_static("00000000-0000-0000-0000-000000000001"));

/// The built-in policy that allows all reads.
pub const GLOBAL_READ_ONLY: AclId = AclId(SmolStr::new_static("00000000-0000-0000-0000-000000000002"));

/// The policy that marks a datacenter whose applications may send any token, because Consul had no ACLs. It has no
/// rules. While it exists and the default policy allows, an unknown token counts as the anonymous one.
pub const UNKNOWN_TOKENS_POLICY: AclId = AclId(SmolStr::new_static("74726962-756e-4500-8000-000000000002"));

/// The accessor ID of the token used for requests without one.
pub const ANONYMOUS_TOKEN: AclId = AclId(SmolStr::new_static("00000000-0000-0000-0000-000000000002"));

/// The string is not a valid ACL ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a valid UUID")]
pub struct InvalidAclId;

/// The ID of a policy, role or binding rule, or the accessor ID of a token: a lowercase UUID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "SmolStr")]
pub struct AclId(SmolStr);

impl AclId {
    /// The ID that sorts before all others.
    pub(crate) const MIN: Self = Self(SmolStr::new_static("00000000-0000-0000-0000-000000000000"));

    /// Parses an ID, ignoring case.
    pub fn new(text: &str) -> Result<Self, InvalidAclId> {
        if !is_uuid(text) {
            return Err(InvalidAclId);
        }
        Ok(Self(text.to_ascii_lowercase().into()))
    }

    /// Formats caller-supplied random bytes as an ID.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let mut text = String::with_capacity(36);
        for (at, byte) in bytes.iter().enumerate() {
            if matches!(at, 4 | 6 | 8 | 10) {
                text.push('-');
            }
            // Writing to a `String` cannot fail.
            let _ = write!(text, "{byte:02x}");
        }
        Self(text.into())
    }

    /// Returns the lowercase ID.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the ID is reserved for built-in objects.
    pub fn is_reserved(&self) -> bool {
        self.0.starts_with("00000000-0000-0000-0000-0000000000")
    }
}

/// Returns whether `text` is formatted as a UUID.
fn is_uuid(text: &str) -> bool {
    let fits = |(at, byte): (usize, u8)| match at {
        8 | 13 | 18 | 23 => byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    };
    text.len() == 36 && text.bytes().enumerate().all(fits)
}

impl TryFrom<SmolStr> for AclId {
    type Error = InvalidAclId;

    fn try_from(text: SmolStr) -> Result<Self, InvalidAclId> {
        Self::new(&text)
    }
}

impl fmt::Display for AclId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The secret that a client presents. `Debug` masks it, and there is no `Display`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenSecret(SmolStr);

impl TokenSecret {
    /// The secret of the anonymous token, used for requests without a token.
    pub const ANONYMOUS: Self = Self(SmolStr::new_static("anonymous"));

    /// The operator's secret of no host. It keeps that form, so that it stays in its datacenter.
    const REJECTED_HOST: Self = Self(SmolStr::new_static(super::host_operator::OPERATOR_SECRET_PREFIX));

    /// Wraps a secret without normalizing it. That of a host or its operator is no bearer credential, so it becomes one
    /// that no token has, whichever port, parameter or field it has come from.
    pub fn new(text: impl Into<SmolStr>) -> Self {
        let text = text.into();
        if Self::has_host_form(&text) { Self::REJECTED_HOST } else { Self(text) }
    }

    /// Wraps a secret that may be that of a host or its operator. Use it only if the sender's certificate or the operator
    /// socket vouches for the text.
    pub fn vouched(text: impl Into<SmolStr>) -> Self {
        Self(text.into())
    }

    /// Returns the plaintext secret.
    pub fn expose_secret(&self) -> &str {
        &self.0
    }

    /// Compares two secrets in time independent of how many bytes match.
    pub fn is_same(&self, other: &Self) -> bool {
        let own = self.0.as_bytes();
        let other = other.0.as_bytes();
        let difference = own.iter().zip(other).fold(0, |difference, (own, other)| difference | (own ^ other));
        own.len() == other.len() && difference == 0
    }

    /// Returns whether the secret is a UUID, as required for new tokens.
    pub fn is_uuid(&self) -> bool {
        is_uuid(&self.0)
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(MASK)
    }
}

/// A named set of rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclPolicy {
    /// The policy ID.
    pub id: AclId,
    /// The name, unique ignoring case.
    pub name: SmolStr,
    /// A free-form description.
    pub description: String,
    /// The source text of the rules, verbatim.
    pub text: String,
    /// The parsed rules.
    pub rules: Vec<Rule>,
    /// The datacenters in which it applies. Empty means all.
    pub datacenters: Vec<SmolStr>,
}

impl AclPolicy {
    /// Returns whether the policy applies in `datacenter`.
    pub fn counts_in(&self, datacenter: &str) -> bool {
        counts_in(&self.datacenters, datacenter)
    }
}

/// A named set of grants that tokens can share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclRole {
    /// The role ID.
    pub id: AclId,
    /// The name, unique ignoring case.
    pub name: SmolStr,
    /// A free-form description.
    pub description: String,
    /// The role's grants.
    pub grants: Grants,
}

/// A token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclToken {
    /// The public accessor ID.
    pub accessor: AclId,
    /// The secret or its hash.
    pub secret: StoredSecret,
    /// A free-form description.
    pub description: String,
    /// Linked role IDs. A deleted role grants nothing.
    pub roles: Vec<AclId>,
    /// Direct grants, in addition to the roles.
    pub grants: Grants,
    /// Whether the token exists only in the datacenter that created it.
    pub is_local: bool,
    /// The auth method that created the token, if it came from a login.
    pub auth_method: Option<SmolStr>,
    /// The creation time.
    pub created: Timestamp,
    /// The expiration time, from which the token is treated as unknown.
    pub expires: Option<Timestamp>,
    /// Who made it.
    #[serde(default, skip_serializing_if = "CredentialOrigin::is_unknown")]
    pub origin: CredentialOrigin,
}

impl AclToken {
    /// Returns whether the token has not expired at `now`.
    pub fn is_valid(&self, now: Timestamp) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }

    /// Returns the person who signed in for this token, or from whose login it descends. Only the token of the login
    /// itself has an [`auth_method`](Self::auth_method).
    pub fn person(&self) -> Option<&Person> {
        self.origin.person.as_ref()
    }
}

/// Permits a datacenter to replicate ACLs, and makes it a trusted member of the federation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterAdmission {
    /// The name in the certificates of its servers.
    pub datacenter: DatacenterName,
    /// The accessor of the replication token that it presented; the admission is removed with that token. `None` if the
    /// datacenter was admitted by name and needs no token.
    pub token: Option<AclId>,
    /// The CA certificates (DER) that are trusted for this name alone. Empty unless an invitation has recorded them.
    pub authorities: Vec<Vec<u8>>,
    /// Whether those are of an external PKI, which also serves every datacenter that was admitted without an invitation.
    pub has_shared_ca: bool,
    /// The version of the restriction that it was admitted under, or 0. Admissions and restrictions spread separately,
    /// so it counts as restricted in a datacenter that does not have that version yet.
    pub restriction_version: u64,
    /// Who made the invitation that it has used.
    #[serde(default, skip_serializing_if = "CredentialOrigin::is_unknown")]
    pub origin: CredentialOrigin,
}

impl DatacenterAdmission {
    /// Creates the admission of a datacenter that shares a CA with the others.
    pub fn new(datacenter: DatacenterName, token: Option<AclId>) -> Self {
        Self {
            datacenter,
            token,
            authorities: Vec::new(),
            has_shared_ca: false,
            restriction_version: 0,
            origin: CredentialOrigin::default(),
        }
    }

    /// Creates the admission of a datacenter that has its own CA.
    pub fn with_authorities(datacenter: DatacenterName, authorities: Vec<Vec<u8>>) -> Self {
        Self { authorities, ..Self::new(datacenter, None) }
    }
}

/// Any ACL object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclObject {
    /// A policy.
    Policy(AclPolicy),
    /// A role.
    Role(AclRole),
    /// A token.
    Token(AclToken),
    /// An auth method.
    AuthMethod(AuthMethod),
    /// A binding rule.
    BindingRule(BindingRule),
    /// An invitation.
    Invitation(Invitation),
    /// The admission of a datacenter.
    Admission(DatacenterAdmission),
}

/// The key of an ACL object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AclKey {
    /// A policy by its id.
    Policy(AclId),
    /// A role by its id.
    Role(AclId),
    /// A token by its accessor.
    Token(AclId),
    /// An auth method by its case-insensitive name.
    AuthMethod(FoldedName),
    /// A binding rule by its id.
    BindingRule(AclId),
    /// An invitation by its id.
    Invitation(AclId),
    /// An admission by the name of its datacenter. Stays last, so that admissions are found at the end of the table.
    Admission(DatacenterName),
}

impl AclObject {
    /// Returns the object's key.
    pub fn key(&self) -> AclKey {
        match self {
            Self::Policy(policy) => AclKey::Policy(policy.id.clone()),
            Self::Role(role) => AclKey::Role(role.id.clone()),
            Self::Token(token) => AclKey::Token(token.accessor.clone()),
            Self::AuthMethod(method) => AclKey::AuthMethod(FoldedName::new(&method.name)),
            Self::BindingRule(rule) => AclKey::BindingRule(rule.id.clone()),
            Self::Invitation(invitation) => AclKey::Invitation(invitation.id.clone()),
            Self::Admission(admission) => AclKey::Admission(admission.datacenter.clone()),
        }
    }

    /// Returns whether the object is replicated to all datacenters.
    pub fn is_global(&self) -> bool {
        match self {
            Self::Policy(_) | Self::Role(_) | Self::Admission(_) => true,
            Self::Token(token) => !token.is_local,
            Self::AuthMethod(_) | Self::BindingRule(_) | Self::Invitation(_) => false,
        }
    }

    /// Returns the object as secondary datacenters store it: a global token has only the hash of its secret.
    pub fn with_hashed_secret(&self) -> Cow<'_, Self> {
        match self {
            Self::Token(token) if self.has_global_secret() => {
                let secret = StoredSecret::Hashed(token.secret.hash());
                Cow::Owned(Self::Token(AclToken { secret, ..token.clone() }))
            }
            _ => Cow::Borrowed(self),
        }
    }

    /// Returns whether the object holds the plaintext secret of a global token. The anonymous token has no secret to
    /// protect.
    pub fn has_global_secret(&self) -> bool {
        let Self::Token(token) = self else { return false };
        !token.is_local && token.secret.plaintext().is_some_and(|secret| *secret != TokenSecret::ANONYMOUS)
    }
}
