//! ACL write operations and their rejection reasons.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::batch::AclBatch;
use super::host::HostChange;
use super::invitation::{Enrollment, EnrollmentRefusal};
use super::object::{AclId, AclKey, AclObject, AclToken, DatacenterAdmission};
use crate::ids::{DatacenterName, Index};

/// A change to the ACL objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclChange {
    /// Stores an object.
    Put {
        /// The object.
        object: AclObject,
        /// True to create the object; otherwise it must already exist. A new auth method replaces one of the same name.
        is_new: bool,
    },
    /// Removes objects. Removing an auth method also removes its binding rules and the tokens it created.
    Remove(Vec<AclKey>),
    /// Stores the initial management token.
    Bootstrap {
        /// The token.
        token: AclToken,
        /// The index of the previous bootstrap, to reset it. Supplied by an operator who has lost all tokens and can
        /// write to the leader's disk.
        reset: Option<Index>,
    },
    /// Writes and removes objects unconditionally, replacing those that have the same name or secret.
    Copy {
        /// New or modified objects.
        put: Vec<AclObject>,
        /// Deleted objects.
        removed: Vec<AclKey>,
    },
    /// Admits a secondary datacenter, and with it the primary, which the secondaries have to trust too. An admission by
    /// token does not replace one by name.
    Admit {
        /// The primary datacenter.
        primary: DatacenterName,
        /// The admission of the secondary.
        admission: DatacenterAdmission,
    },
    /// Replaces the secrets of all global tokens by their hashes. Each server then erases the log entries and snapshots
    /// that precede this change.
    HashGlobalSecrets,
    /// Uses an invitation.
    Enroll(Box<Enrollment>),
    /// Revokes an invitation. Those who have used it stay enrolled.
    RevokeInvitation(AclId),
    /// Applies changes replicated from the primary datacenter.
    Replicate(Box<AclBatch>),
    /// Changes the enrolled hosts.
    Host(HostChange),
    /// Records the root of a datacenter that has rotated its CA. Does nothing unless `replaced` is still recorded.
    ReplaceAuthority {
        /// The datacenter.
        datacenter: DatacenterName,
        /// The CA certificate that has vouched for `root`, in DER.
        replaced: Vec<u8>,
        /// The only CA certificate of the datacenter from now on, in DER.
        root: Vec<u8>,
    },
}

/// The reason an ACL change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclRefusal {
    /// Another policy has the name.
    PolicyNameTaken(SmolStr),
    /// Another role has the name.
    RoleNameTaken(SmolStr),
    /// The accessor ID is in use by another token.
    AccessorTaken,
    /// The secret is in use by another token.
    SecretTaken,
    /// The object to update does not exist.
    Missing(AclKey),
    /// ACLs were already bootstrapped at this index.
    Bootstrapped(Index),
    /// The datacenter has [`INVITATIONS_MAX`](super::INVITATIONS_MAX) open invitations.
    TooManyInvitations,
    /// An invitation cannot be used.
    Enrollment(EnrollmentRefusal),
}
