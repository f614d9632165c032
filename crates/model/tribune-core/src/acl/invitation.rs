//! Invitations, which let a host join a datacenter or a datacenter join the federation, and the enrollments that redeem
//! them. The state holds only the hashes of their secrets.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::credential_origin::CredentialOrigin;
use super::host::HostCredential;
use super::object::AclId;
use super::stored_secret::SecretHash;
use crate::ids::{DatacenterName, FoldedName, NodeName};
use crate::time::Timestamp;

/// Maximum number of invitations in a datacenter, including those that are kept after their expiry.
pub const INVITATIONS_MAX: usize = 1024;

/// Maximum number of CA certificates that are recorded for a datacenter: enough for a rotation.
pub const AUTHORITIES_MAX: usize = 4;

/// How long an invitation is kept after its expiry, so that a late caller learns why it is rejected.
pub(crate) const INVITATION_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The role that an invitation grants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InvitedRole {
    /// A client agent of the inviting datacenter.
    Client,
    /// A server of the inviting datacenter.
    Server,
    /// A secondary datacenter.
    Datacenter {
        /// Its name.
        name: DatacenterName,
        /// Whether it may read only exported services.
        is_restricted: bool,
    },
}

/// A stored invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The public ID.
    pub id: AclId,
    /// The hash of the secret.
    pub secret: SecretHash,
    /// The role that it grants.
    pub role: InvitedRole,
    /// How many hosts may use it.
    pub uses_max: u32,
    /// How many have used it.
    pub uses: u32,
    /// The node or datacenter that used it last. Empty if none has.
    pub last_user: SmolStr,
    /// The creation time.
    pub created: Timestamp,
    /// The time from which it is rejected.
    pub expires: Timestamp,
    /// Whether an operator has revoked it.
    pub is_revoked: bool,
    /// The node name that it may take from its holder, or a prefix followed by `*`. Empty if there is none.
    pub replaces: SmolStr,
    /// Who made it.
    #[serde(default, skip_serializing_if = "CredentialOrigin::is_unknown")]
    pub origin: CredentialOrigin,
}

/// Whether an invitation can still be used, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvitationStatus {
    /// It can be used.
    Open,
    /// It has no use left.
    Used,
    /// Its time has passed.
    Expired,
    /// An operator has revoked it.
    Revoked,
}

/// The use of an invitation. Repeating it changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The ID of the invitation.
    pub invitation: AclId,
    /// The hash of the secret that the applicant has presented.
    pub secret: SecretHash,
    /// The host or datacenter that wants to join.
    pub applicant: Applicant,
    /// The inviting datacenter.
    pub datacenter: DatacenterName,
    /// The time at which a server received the request.
    pub now: Timestamp,
}

/// A host or datacenter that presents an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applicant {
    /// A host.
    Host(HostApplicant),
    /// A datacenter.
    Datacenter(DatacenterApplicant),
}

/// A host that presents an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostApplicant {
    /// Its node name.
    pub node: NodeName,
    /// Whether it wants to be a server.
    pub is_server: bool,
    /// The key that it has proven to hold, and its token.
    pub credential: HostCredential,
    /// Whether this is a running client agent that has lost its record, and presents its configured invitation again.
    pub is_returning: bool,
}

/// A datacenter that presents an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterApplicant {
    /// Its name.
    pub name: DatacenterName,
    /// Whether it expects to be restricted.
    pub is_restricted: bool,
    /// Its CA certificates, in DER.
    pub authorities: Vec<Vec<u8>>,
    /// Those of the inviting datacenter.
    pub primary_authorities: Vec<Vec<u8>>,
    /// Whether those are of an external PKI.
    pub is_primary_ca_shared: bool,
    /// Whether a datacenter with the name is reachable.
    pub is_name_alive: bool,
}

/// The reason an enrollment was rejected. It then changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum EnrollmentRefusal {
    /// No invitation has the ID.
    #[error("the invitation is unknown to datacenter {0}: create a new one there with `tribune invite`")]
    Unknown(DatacenterName),
    /// The secret or the role differs from the stored one.
    #[error("the invitation was altered or truncated: copy the whole line that `tribune invite` printed")]
    Altered,
    /// See [`InvitationStatus::Revoked`].
    #[error("the invitation was revoked: create a new one with `tribune invite`")]
    Revoked,
    /// See [`InvitationStatus::Expired`].
    #[error("the invitation has expired: create a new one with `tribune invite`")]
    Expired,
    /// See [`InvitationStatus::Used`].
    #[error("the invitation has been used: create a new one with `tribune invite`")]
    Used,
    /// The applicant's key is that of a host that was locked out.
    #[error("this host was expelled or replaced")]
    KeyRevoked,
    /// Another node or datacenter has the name.
    #[error("the name {name} is in use {holder}")]
    NameInUse {
        /// The name.
        name: SmolStr,
        /// Who has it, and what to do.
        holder: String,
    },
    /// The request cannot be granted for this reason.
    #[error("{0}")]
    Invalid(String),
}

impl Invitation {
    /// The key of the role in the definition that the history stores. These keys are read back, so they cannot change.
    pub const ROLE_FIELD: &'static str = "role";
    /// Likewise, the key of the number of uses.
    pub const USES_FIELD: &'static str = "uses";
    /// Likewise, the key of the last user.
    pub const LAST_USER_FIELD: &'static str = "last used by";
    /// Likewise, the key that only a revoked invitation has.
    pub const REVOKED_FIELD: &'static str = "revoked";

    /// Returns whether the invitation may take this name from its holder.
    pub(crate) fn may_replace(&self, node: &NodeName) -> bool {
        let pattern = FoldedName::new(&self.replaces);
        match pattern.as_str().strip_suffix('*') {
            Some(prefix) => node.folded().as_str().starts_with(prefix),
            None => node.folded() == pattern,
        }
    }

    /// Returns whether the invitation can be used at `now`.
    pub fn status(&self, now: Timestamp) -> InvitationStatus {
        if self.is_revoked {
            InvitationStatus::Revoked
        } else if self.uses >= self.uses_max {
            InvitationStatus::Used
        } else if now >= self.expires {
            InvitationStatus::Expired
        } else {
            InvitationStatus::Open
        }
    }
}

impl InvitationStatus {
    /// Returns the lowercase name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Used => "used",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        }
    }
}

impl fmt::Display for InvitedRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client => f.write_str("client"),
            Self::Server => f.write_str("server"),
            Self::Datacenter { name, is_restricted: false } => write!(f, "datacenter {name}"),
            Self::Datacenter { name, is_restricted: true } => write!(f, "restricted datacenter {name}"),
        }
    }
}

impl Applicant {
    /// Returns the role that it asks for.
    pub fn role(&self) -> InvitedRole {
        match self {
            Self::Host(host) if host.is_server => InvitedRole::Server,
            Self::Host(_) => InvitedRole::Client,
            Self::Datacenter(site) => {
                InvitedRole::Datacenter { name: site.name.clone(), is_restricted: site.is_restricted }
            }
        }
    }

    /// Returns the name of the node or datacenter.
    pub fn name(&self) -> &str {
        match self {
            Self::Host(host) => host.node.as_str(),
            Self::Datacenter(site) => site.name.as_str(),
        }
    }
}

impl EnrollmentRefusal {
    /// Returns a word for metric labels.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Unknown(_) => "unknown",
            Self::Altered => "altered",
            Self::Revoked => "revoked",
            Self::Expired => "expired",
            Self::Used => "used",
            Self::KeyRevoked => "key_revoked",
            Self::NameInUse { .. } => "name_in_use",
            Self::Invalid(_) => "invalid",
        }
    }
}
