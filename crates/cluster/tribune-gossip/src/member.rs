//! Member types: the compact identity sent in every packet, the rarely sent metadata, and the public view that combines
//! them.
//!
//! An identity accompanies every state change, so it contains only a key, an address and a generation. Name, id and
//! tags are its *metadata*, which is versioned separately, broadcast, and fetched over a stream by
//! members that learn of a newer version. A member becomes visible once its metadata is known.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use tokio::time::Instant;
use tribune_core::{DatacenterName, FoldedName};

use crate::version::GossipVersion;
use crate::wire::at_most;

/// Maximum length of a name or id, in bytes. The core rejects longer names.
const TEXT_BYTES_MAX: usize = 512;

/// Maximum number of tags per member. Servers have about twenty.
const TAGS_MAX: usize = 64;

/// Maximum total size of a member's tags, in bytes.
const TAG_BYTES_MAX: usize = 4096;

/// The tag that identifies a server's cluster. Servers of different clusters cannot join each other and are hidden from
/// each other's member lists.
pub const CLUSTER_TAG: &str = "cluster";

/// The tag with a member's role.
pub const ROLE_TAG: &str = "role";

/// The value of [`ROLE_TAG`] for servers.
pub const SERVER_ROLE: &str = "consul";

/// The public view of a pool member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipMember {
    /// The node name.
    pub name: String,
    /// The node's id, a UUID.
    pub id: String,
    /// The member's datacenter.
    pub datacenter: DatacenterName,
    /// The member's gossip address for this pool.
    pub address: SocketAddr,
    /// The member's tags.
    pub tags: Arc<BTreeMap<String, String>>,
    /// The member's status.
    pub status: MemberStatus,
    /// When the member entered this status. For this node, when it started or last refuted its failure.
    pub since: Instant,
    /// The smoothed round-trip time to the member, once measured.
    pub round_trip: Option<Duration>,
}

impl GossipMember {
    /// Returns whether the member claims to be a server.
    pub fn is_server(&self) -> bool {
        self.tags.get(ROLE_TAG).is_some_and(|role| role == SERVER_ROLE)
    }
}

/// The members that are still listed as alive but failed a probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Suspicions {
    /// The names of the suspected members.
    pub names: Vec<String>,
    /// Whether a sweep is running, which may add more.
    pub is_incomplete: bool,
}

/// The status of a member. The discriminant is the numeric value used in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberStatus {
    /// The member is alive.
    Alive = 1,
    /// The member is alive and about to leave.
    Leaving = 2,
    /// The member left, or was forced to leave.
    Left = 3,
    /// The member stopped responding without leaving.
    Failed = 4,
}

impl MemberStatus {
    /// Returns the status for a numeric API value.
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Alive, Self::Leaving, Self::Left, Self::Failed].into_iter().find(|status| *status as u8 == number)
    }

    /// Returns Consul's name for the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        }
    }
}

impl std::fmt::Display for MemberStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A member's key: the first eight bytes of a hash of its name and id.
///
/// Two nodes that share only a name or only an id are therefore distinct members and never replace each other within
/// the protocol. Such conflicts are resolved when one of them joins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct MemberKey([u8; 8]);

impl MemberKey {
    pub(crate) fn of(name: &str, id: &str) -> Self {
        let text = format!("{}\n{id}", FoldedName::new(name));
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, text.as_bytes());
        let mut key = [0; 8];
        key.copy_from_slice(&digest.as_ref()[..8]);
        Self(key)
    }
}

impl std::fmt::Debug for MemberKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// A member's identity in foca. A later generation of the same key replaces an earlier one. If the address differs, the
/// earlier one must first fail a probe (see `engine/disputes.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct GossipPeer {
    pub(crate) key: MemberKey,
    pub(crate) address: SocketAddr,
    /// The process start time in milliseconds since the Unix epoch, plus one for each rejoin after being declared
    /// failed.
    pub(crate) generation: GossipVersion,
}

impl GossipPeer {
    /// Returns whether both are the same member at the same address, ignoring the generation.
    pub(crate) fn is_same_agent(self, other: Self) -> bool {
        (self.key, self.address) == (other.key, other.address)
    }
}

impl foca::Identity for GossipPeer {
    type Addr = MemberKey;

    fn renew(&self) -> Option<Self> {
        Some(Self { generation: self.generation.next(), ..*self })
    }

    fn addr(&self) -> MemberKey {
        self.key
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.generation, self.address) > (adversary.generation, adversary.address)
    }
}

/// The data that a member publishes about itself: memberlist's metadata, plus its name and id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberMetadata {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) datacenter: DatacenterName,
    #[serde(deserialize_with = "tags")]
    pub(crate) tags: Arc<BTreeMap<String, String>>,
    /// Whether the member is about to leave or has left.
    pub(crate) leaving: bool,
    /// Starts at the generation and rises with each change.
    pub(crate) version: GossipVersion,
}

impl MemberMetadata {
    pub(crate) fn key(&self) -> MemberKey {
        MemberKey::of(&self.name, &self.id)
    }

    /// Returns both cluster ids if the members belong to different clusters and so cannot share a pool. A member
    /// without a cluster (a new server or a client agent) may join any pool.
    pub(crate) fn conflicting_clusters<'a>(&'a self, other: &'a Self) -> Option<(&'a str, &'a str)> {
        let ours = self.tags.get(CLUSTER_TAG)?;
        let theirs = other.tags.get(CLUSTER_TAG)?;
        (ours != theirs).then_some((ours, theirs))
    }

    /// Returns an upper bound on the encoded size, in bytes.
    pub(crate) fn encoded_bytes_max(&self) -> usize {
        /// Overhead for length prefixes, the version and other fields.
        const FRAME_BYTES: usize = 32;
        let tags: usize = self.tags.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
        self.name.len() + self.id.len() + self.datacenter.as_str().len() + tags + FRAME_BYTES
    }

    /// Checks that the metadata is within the size limits.
    pub(crate) fn check_size(&self) -> Result<(), String> {
        check_name_and_id(&self.name, &self.id).and_then(|()| check_tags(&self.tags))
    }
}

/// Deserializes tags, enforcing the limit on their number.
fn tags<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<BTreeMap<String, String>>, D::Error> {
    // A map is encoded as a list of pairs.
    let pairs: Vec<(String, String)> = at_most::<_, _, TAGS_MAX>(deserializer)?;
    Ok(Arc::new(pairs.into_iter().collect()))
}

/// Checks the size of a member's name and id.
pub(crate) fn check_name_and_id(name: &str, id: &str) -> Result<(), String> {
    let fits = |text: &str| !text.is_empty() && text.len() <= TEXT_BYTES_MAX;
    if fits(name) && fits(id) {
        Ok(())
    } else {
        Err(format!("member name and id must be 1 to {TEXT_BYTES_MAX} bytes long"))
    }
}

/// Checks the number and size of a member's tags.
pub(crate) fn check_tags(tags: &BTreeMap<String, String>) -> Result<(), String> {
    let bytes: usize = tags.iter().map(|(name, value)| name.len() + value.len()).sum();
    if tags.len() <= TAGS_MAX && bytes <= TAG_BYTES_MAX {
        Ok(())
    } else {
        Err(format!("a member can have at most {TAGS_MAX} tags totaling {TAG_BYTES_MAX} bytes"))
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity;

    use super::*;

    #[test]
    fn key_depends_on_id_and_case_insensitive_name() {
        assert_eq!(MemberKey::of("Web", "1"), MemberKey::of("web", "1"));
        assert_ne!(MemberKey::of("web", "1"), MemberKey::of("web", "2"));
        assert_ne!(MemberKey::of("web", "1"), MemberKey::of("web2", "1"));
    }

    #[test]
    fn later_generation_wins_address_conflict() {
        let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let old = GossipPeer { key: MemberKey::of("a", "1"), address: address(9), generation: GossipVersion::new(5) };
        let new = GossipPeer { address: address(1), generation: GossipVersion::new(6), ..old };
        assert!(new.win_addr_conflict(&old) && !old.win_addr_conflict(&new));
        let renewed = old.renew().unwrap();
        assert!(renewed.win_addr_conflict(&old));
    }

    #[test]
    fn encoded_peer_is_small() {
        let peer = GossipPeer {
            key: MemberKey::of("a", "1"),
            address: SocketAddr::from(([10, 0, 0, 1], 8301)),
            generation: GossipVersion::new(1_800_000_000_000),
        };
        assert!(postcard::to_stdvec(&peer).unwrap().len() <= 24);
    }
}
