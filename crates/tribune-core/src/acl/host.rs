//! The identity of an enrolled host, and the ways in which it ends. The rules are in `state/acl/hosts.rs`.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use super::change::AclChange;
use super::grants::{Grants, NodeIdentity, PolicyTemplate, TemplatedPolicy};
use super::object::{AclId, AclToken};
use super::stored_secret::{SecretHash, StoredSecret};
use crate::command::Command;
use crate::ids::{DatacenterName, Index, NodeName};
use crate::time::Timestamp;

/// A host that owns a node name. The record exists exactly as long as the host's token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolledHost {
    /// The accessor ID of its token, which is new for every enrollment.
    pub id: AclId,
    /// The name that it owns.
    pub node: NodeName,
    /// Whether it has enrolled as a server.
    pub is_server: bool,
    /// The invitation that it has used. `None` for the first server of a datacenter.
    pub invitation: Option<AclId>,
    /// Whether this server gives up its name as soon as it is out of the Raft configuration.
    pub is_leaving: bool,
}

/// The tombstone of the last host that has lost a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerHost {
    /// Its last record.
    pub host: EnrolledHost,
    /// Why it lost the name.
    pub end: HostEnd,
    /// The index at which it did.
    pub ended: Index,
}

/// The reason a host has lost its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostEnd {
    /// It has left or was reaped, and may return with its invitation.
    Departed,
    /// Another host has replaced it, or an operator has deleted its token.
    Revoked,
    /// An operator has expelled it.
    Expelled,
}

/// A change to the enrolled hosts that needs no invitation. Repeating it changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostChange {
    /// Enrolls the first server of a datacenter, unless its name has had a holder.
    AddFirstServer {
        /// Its node name.
        node: NodeName,
        /// Its datacenter.
        datacenter: DatacenterName,
        /// The hash of its token's secret.
        token: SecretHash,
        /// The creation time of the token.
        now: Timestamp,
    },
    /// Expels the holder of a name, or else its last holder, so that a host cannot escape by leaving first.
    Expel {
        /// The name.
        node: NodeName,
        /// Whether the host's invitation keeps its remaining uses.
        keeps_invitation: bool,
    },
    /// Frees a name at the request of its holder or an operator. A server is only marked as leaving, because it needs
    /// its identity to leave the Raft configuration.
    Leave(NodeName),
    /// Frees the names of hosts that the leader has found to be gone.
    Reap(Vec<AclId>),
}

impl EnrolledHost {
    /// Derives the ID of an enrollment. The index makes it new even if a host reuses its secret.
    pub(crate) fn new_id(token: SecretHash, index: Index) -> AclId {
        let digest = Sha256::new().chain_update(token.as_bytes()).chain_update(index.0.to_be_bytes()).finalize();
        AclId::from_bytes(std::array::from_fn(|at| digest[at]))
    }

    /// Returns the host's token, which lets it write its own node and answer DNS queries.
    pub fn token(&self, datacenter: &DatacenterName, secret: SecretHash, now: Timestamp) -> AclToken {
        let identity = NodeIdentity { node: self.node.as_str().into(), datacenter: datacenter.as_str().into() };
        let dns = TemplatedPolicy { template: PolicyTemplate::Dns, name: SmolStr::default(), datacenters: Vec::new() };
        let origin = self.invitation.as_ref().map(|id| format!(", by invitation {id}")).unwrap_or_default();
        AclToken {
            accessor: self.id.clone(),
            secret: StoredSecret::Hashed(secret),
            description: format!("Agent of {}{origin}", self.node),
            roles: Vec::new(),
            grants: Grants { node_identities: vec![identity], templated_policies: vec![dns], ..Grants::default() },
            is_local: true,
            auth_method: None,
            created: now,
            expires: None,
        }
    }
}

impl From<HostChange> for Command {
    fn from(change: HostChange) -> Self {
        Self::Acl(Box::new(AclChange::Host(change)))
    }
}
