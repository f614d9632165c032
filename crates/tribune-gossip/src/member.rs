//! Who a member is: the small identity that is in every packet, the facts about it that are sent seldom, and what the
//! handle shows of both.
//!
//! An identity is sent with every change of a member's state, so it holds only a key, an address and a generation.
//! Name, id and tags are *facts* (the metadata of memberlist): they have a version of their own, are broadcast, and are
//! fetched over a stream by members that learn of a newer version. A member is shown once its facts are known.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use tokio::time::Instant;
use tribune_core::{DatacenterName, FoldedName};

use crate::version::GossipVersion;
use crate::wire::at_most;

/// Longest name and id, in bytes; the core refuses longer names.
const TEXT_BYTES_MAX: usize = 512;

/// Most tags of one member. Servers carry about twenty.
const TAGS_MAX: usize = 64;

/// Most bytes in all tags of one member together.
const TAG_BYTES_MAX: usize = 4096;

/// The tag with the cluster that a server belongs to. Servers of different clusters do not join, and do not see each
/// other among the members.
pub const CLUSTER_TAG: &str = "cluster";

/// A member of a pool, as the handle shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipMember {
    /// Its name: the node's, or `node.dc` in the pool of all servers.
    pub name: String,
    /// The node's id, a UUID.
    pub id: String,
    /// The datacenter it belongs to.
    pub datacenter: DatacenterName,
    /// Where it listens for this pool.
    pub address: SocketAddr,
    /// Its tags.
    pub tags: Arc<BTreeMap<String, String>>,
    /// Its status.
    pub status: MemberStatus,
    /// Since when it has this status.
    pub since: Instant,
    /// The smoothed round-trip time to it, once measured.
    pub round_trip: Option<Duration>,
}

/// The members that are still listed as alive but did not answer a probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Suspicions {
    /// Their names.
    pub names: Vec<String>,
    /// Whether a sweep is running, which may add more.
    pub is_incomplete: bool,
}

/// The status of a member, with the number that stands for it in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberStatus {
    /// It is alive.
    Alive = 1,
    /// It is alive and about to leave.
    Leaving = 2,
    /// It left, or was forced to leave.
    Left = 3,
    /// It stopped answering without leaving.
    Failed = 4,
}

impl MemberStatus {
    /// The status that a number in the API stands for.
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Alive, Self::Leaving, Self::Left, Self::Failed].into_iter().find(|status| *status as u8 == number)
    }

    /// The word that Consul shows.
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

/// What identifies a member: the first eight bytes of a hash of its name and its id together.
///
/// Two nodes with one name, or with one id, are therefore two members and never replace one another inside the
/// protocol; that they must not both be members is decided when one of them joins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct MemberKey([u8; 8]);

impl MemberKey {
    pub(crate) fn of(name: &str, id: &str) -> Self {
        let text = format!("{}\n{id}", FoldedName::new(name));
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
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

/// The identity of a member in the protocol. A later generation of the same key replaces an earlier one; at another
/// address only once the earlier one does not answer (see `engine/disputes.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct GossipPeer {
    pub(crate) key: MemberKey,
    pub(crate) address: SocketAddr,
    /// Milliseconds since 1970 at which the process started, and one more for each time that it had to rejoin because
    /// others had declared it failed.
    pub(crate) generation: GossipVersion,
}

impl GossipPeer {
    /// Whether both are the same member at the same address, in whichever generation.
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

/// What a member says about itself: memberlist's metadata, and its name and id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberFacts {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) datacenter: DatacenterName,
    #[serde(deserialize_with = "tags")]
    pub(crate) tags: Arc<BTreeMap<String, String>>,
    /// It is about to leave, or has left.
    pub(crate) leaving: bool,
    /// Starts at the generation and rises with each change.
    pub(crate) version: GossipVersion,
}

impl MemberFacts {
    pub(crate) fn key(&self) -> MemberKey {
        MemberKey::of(&self.name, &self.id)
    }

    /// The clusters of two members that cannot be in one pool, because they belong to different ones. A member without
    /// one may be in any pool: a new server, or a client agent.
    pub(crate) fn conflicting_clusters<'a>(&'a self, other: &'a Self) -> Option<(&'a str, &'a str)> {
        let (ours, theirs) = (self.tags.get(CLUSTER_TAG)?, other.tags.get(CLUSTER_TAG)?);
        (ours != theirs).then_some((ours, theirs))
    }

    /// An upper bound of their bytes on the wire.
    pub(crate) fn encoded_bytes_max(&self) -> usize {
        /// Lengths of texts, the version and the rest.
        const FRAME_BYTES: usize = 32;
        let tags: usize = self.tags.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
        self.name.len() + self.id.len() + self.datacenter.as_str().len() + tags + FRAME_BYTES
    }

    /// Whether the facts are of a size that a member may have.
    pub(crate) fn check_size(&self) -> Result<(), String> {
        check_name_and_id(&self.name, &self.id).and_then(|()| check_tags(&self.tags))
    }
}

/// Reads tags, no more than a member may have.
fn tags<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<BTreeMap<String, String>>, D::Error> {
    // A map is written as the list of its pairs.
    let pairs: Vec<(String, String)> = at_most::<_, _, TAGS_MAX>(deserializer)?;
    Ok(Arc::new(pairs.into_iter().collect()))
}

/// Checks the size of a member's name and id.
pub(crate) fn check_name_and_id(name: &str, id: &str) -> Result<(), String> {
    let fits = |text: &str| !text.is_empty() && text.len() <= TEXT_BYTES_MAX;
    if fits(name) && fits(id) {
        Ok(())
    } else {
        Err(format!("name and id of a member must have 1 to {TEXT_BYTES_MAX} bytes"))
    }
}

/// Checks the number and size of a member's tags.
pub(crate) fn check_tags(tags: &BTreeMap<String, String>) -> Result<(), String> {
    let bytes: usize = tags.iter().map(|(name, value)| name.len() + value.len()).sum();
    if tags.len() <= TAGS_MAX && bytes <= TAG_BYTES_MAX {
        Ok(())
    } else {
        Err(format!("a member has at most {TAGS_MAX} tags of {TAG_BYTES_MAX} bytes together"))
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity;

    use super::*;

    #[test]
    fn a_key_is_of_name_and_id_and_not_of_case() {
        assert_eq!(MemberKey::of("Web", "1"), MemberKey::of("web", "1"));
        assert_ne!(MemberKey::of("web", "1"), MemberKey::of("web", "2"));
        assert_ne!(MemberKey::of("web", "1"), MemberKey::of("web2", "1"));
    }

    #[test]
    fn a_later_life_wins_whatever_its_address() {
        let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let old = GossipPeer { key: MemberKey::of("a", "1"), address: address(9), generation: GossipVersion::new(5) };
        let new = GossipPeer { address: address(1), generation: GossipVersion::new(6), ..old };
        assert!(new.win_addr_conflict(&old) && !old.win_addr_conflict(&new));
        let renewed = old.renew().unwrap();
        assert!(renewed.win_addr_conflict(&old));
    }

    #[test]
    fn an_identity_is_small() {
        let peer = GossipPeer {
            key: MemberKey::of("a", "1"),
            address: SocketAddr::from(([10, 0, 0, 1], 8301)),
            generation: GossipVersion::new(1_800_000_000_000),
        };
        assert!(postcard::to_stdvec(&peer).unwrap().len() <= 24);
    }
}
