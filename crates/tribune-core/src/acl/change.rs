//! Changes of access control, and why one is refused.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::object::{AclKey, AclObject, AclToken, DatacenterAdmission};
use crate::feature_level::FeatureLevel;
use crate::ids::{DatacenterName, Index};

/// A change of the objects of access control.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclChange {
    /// Stores an object.
    Put {
        /// The object.
        object: AclObject,
        /// Whether it is new; else it must be there already. A new auth method replaces that of its name.
        is_new: bool,
    },
    /// Removes objects. With an auth method go its binding rules and the tokens that were made by it.
    Remove(Vec<AclKey>),
    /// Stores the first token, which may do everything.
    Bootstrap {
        /// The token.
        token: AclToken,
        /// When it was done before, from somebody who has lost all tokens and can write to the disk of the leader.
        reset: Option<Index>,
    },
    /// Takes over what the primary datacenter has.
    Copy {
        /// What is new or differs.
        put: Vec<AclObject>,
        /// What is gone.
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
    /// Replaces the secrets of all global tokens by their hashes. Each server then erases the log entries and snapshots that
    /// precede this change.
    HashGlobalSecrets,
}

impl AclChange {
    /// Returns the feature level that a server needs to apply it.
    pub fn feature_level(&self) -> FeatureLevel {
        let base = FeatureLevel::ACCESS_CONTROL;
        let is_admission = |key: &AclKey| matches!(key, AclKey::Admission(_));
        match self {
            Self::Admit { .. } | Self::HashGlobalSecrets => FeatureLevel::HASHED_SECRETS,
            Self::Remove(removed) | Self::Copy { removed, .. } if removed.iter().any(is_admission) => {
                FeatureLevel::HASHED_SECRETS
            }
            Self::Put { object, .. } => object.feature_level(),
            Self::Copy { put, .. } => put.iter().map(AclObject::feature_level).fold(base, Ord::max),
            Self::Remove(_) | Self::Bootstrap { .. } => base,
        }
    }
}

/// Why a change of access control is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclRefusal {
    /// Another policy has the name.
    PolicyNameTaken(SmolStr),
    /// Another role has the name.
    RoleNameTaken(SmolStr),
    /// The accessor is an id of another token.
    AccessorTaken,
    /// The secret is one of another token.
    SecretTaken,
    /// What should be changed is not there.
    Missing(AclKey),
    /// Bootstrap was done, at this index.
    Bootstrapped(Index),
}
