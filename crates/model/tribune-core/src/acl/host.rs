//! The identity of an enrolled host, and the ways in which it ends. The rules are in `state/acl/hosts.rs`.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use super::change::AclChange;
use super::credential_origin::CredentialOrigin;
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
    /// The key that proves it.
    pub key: HostPublicKey,
    /// Whether it has enrolled as a server.
    pub is_server: bool,
    /// The invitation that it has used. `None` for the first server of a datacenter.
    pub invitation: Option<AclId>,
    /// The index at which it left or was given up for lost. Once its node is gone too, another host may take its name.
    pub absent_since: Option<Index>,
}

/// The public key of a host, as a DER `SubjectPublicKeyInfo`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPublicKey(pub Vec<u8>);

/// What the servers learn about a host's key. Neither part lets them act as the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostCredential {
    /// The public key.
    pub key: HostPublicKey,
    /// The hash of the token that the host derives from its private key.
    pub token: SecretHash,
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
    /// It was reset, or too many hosts were absent. An invitation can enroll its key again.
    Retired,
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
        /// Its key and token.
        credential: HostCredential,
        /// The creation time of the token.
        now: Timestamp,
    },
    /// Expels the holder of a name, or else its last holder, so that a host cannot escape by leaving first.
    Expel {
        /// The name.
        node: NodeName,
        /// Whether the host's invitation keeps its remaining uses, and for a server, whether all others do.
        keeps_invitation: bool,
    },
    /// Marks a host as absent, at its own request or an operator's. Its node goes when it has left gossip.
    Leave(NodeName),
    /// Marks the hosts that the leader has missed for too long as absent, and removes their nodes.
    Reap(Vec<AclId>),
    /// Ends the enrollment of a host that is about to erase its key.
    Retire(AclId),
}

impl EnrolledHost {
    /// Creates the record of a server that has used no invitation. The index makes its ID new even for a known key.
    pub(crate) fn new_server(node: &NodeName, key: &HostPublicKey, index: Index) -> Self {
        let digest = Sha256::new().chain_update(&key.0).chain_update(index.0.to_be_bytes()).finalize();
        let id = AclId::from_bytes(std::array::from_fn(|at| digest[at]));
        Self { id, node: node.clone(), key: key.clone(), is_server: true, invitation: None, absent_since: None }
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
            origin: CredentialOrigin::root("the setup of its host"),
        }
    }
}

impl From<HostChange> for Command {
    fn from(change: HostChange) -> Self {
        Self::Acl(Box::new(AclChange::Host(change)))
    }
}
