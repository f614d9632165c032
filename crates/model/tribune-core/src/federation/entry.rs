//! The directory entry of one datacenter name, and the rules for merging two versions of it.
//!
//! The epoch orders decisions about the name: removal, admission, and a takeover by another cluster. Within an epoch,
//! the first cluster keeps the name, until it is [rebuilt](ClusterId). Each server has a version of its own, so
//! servers can join, move and leave concurrently. Epochs count within a [`DecisionTerm`].

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::{ClusterId, DecisionTerm, DrainStatement};
use crate::ids::DatacenterName;
use crate::time::Timestamp;

/// Maximum number of names in a directory, including those of datacenters that were removed.
pub const DATACENTERS_MAX: usize = 4096;
/// Maximum number of servers in an entry: several times the size of a real datacenter, to leave room for those that
/// have left.
const SERVERS_MAX: usize = 32;
/// Maximum total size of the strings that describe a server, in bytes. A real server has about 400.
const SERVER_BYTES_MAX: usize = 4096;

/// What a server knows about one datacenter name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterEntry {
    /// The datacenter name.
    pub name: DatacenterName,
    /// Increases with each removal, admission and takeover.
    pub epoch: u64,
    /// The cluster that owns the name. `None` until a cluster claims it, and after a removal.
    pub cluster: Option<ClusterId>,
    /// Whether an operator has removed the datacenter. Its certificates are rejected until it is admitted again.
    pub is_removed: bool,
    /// The time until which another cluster may take the name over.
    pub open_until: Option<Timestamp>,
    /// The servers by node name, including those that have left.
    pub servers: BTreeMap<SmolStr, WanServer>,
    /// The owner's latest statement on whether it is drained.
    #[serde(default)]
    pub drain: DrainStatement,
    /// Whether the datacenter is known only by name, from a restored snapshot. It is unreachable until its servers are
    /// learned or it is removed. This is local knowledge, which a merge never adopts.
    #[serde(default)]
    pub is_awaited: bool,
    /// Whether the owner and its servers are known only from a third datacenter. That is enough to connect, and is
    /// discarded once the owner or the primary has been heard.
    #[serde(default)]
    pub is_hearsay: bool,
    /// The term of `epoch`.
    #[serde(default)]
    pub term: DecisionTerm,
}

/// A server as other datacenters know it. Of two versions, the greater one wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WanServer {
    /// Increases with each change. A server refutes a wrong description of itself with a higher version.
    pub version: u64,
    /// The status within its own datacenter.
    pub status: WanServerStatus,
    /// The address of its WAN port.
    pub address: SocketAddr,
    /// Its gossip tags, which include its version and the expiry of its certificate.
    pub tags: BTreeMap<String, String>,
    /// The only datacenters that it connects to (`federation.via`). Empty means all.
    pub via: Vec<DatacenterName>,
    /// The datacenter that it treats as the primary. `None` if ACLs are disabled or it has not described itself yet.
    pub primary: Option<DatacenterName>,
    /// Whether it is the primary only because `primary_datacenter` is not set.
    pub is_primary_by_default: bool,
    /// The ID of its Raft cluster, which a rebuilt datacenter presents until a snapshot restores its identity.
    pub log_id: Option<ClusterId>,
}

/// The status of a server within its own datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WanServerStatus {
    /// The server is running.
    Alive,
    /// The server stopped responding.
    Failed,
    /// The server left, or was forced to leave.
    Left,
}

/// The reason a cluster may not use a datacenter name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimRejection {
    /// An operator has removed the datacenter.
    Removed,
    /// This other cluster owns the name.
    OwnedBy(ClusterId),
}

impl DatacenterEntry {
    /// Creates the entry of a name that no cluster has used.
    pub fn new(name: DatacenterName) -> Self {
        Self {
            name,
            epoch: 0,
            cluster: None,
            is_removed: false,
            open_until: None,
            servers: BTreeMap::new(),
            drain: DrainStatement::default(),
            is_awaited: false,
            is_hearsay: false,
            term: DecisionTerm::default(),
        }
    }

    /// Returns whether the datacenter belongs to the federation, reachable or not. It does even if all its servers have
    /// left, because they may be restarting, or a datacenter that was cut off may have forced them to.
    pub fn is_member(&self) -> bool {
        !self.servers.is_empty()
    }

    /// Returns whether the datacenter may have services, so that its name must not be reported as unknown.
    pub fn exists(&self) -> bool {
        self.is_member() || self.is_awaited
    }

    /// Returns the servers that have not left.
    pub fn current_servers(&self) -> impl Iterator<Item = (&SmolStr, &WanServer)> {
        self.servers.iter().filter(|(_, server)| server.status != WanServerStatus::Left)
    }

    /// Returns the servers to connect to: those that have not left, or else all.
    pub fn gateways(&self) -> impl Iterator<Item = (&SmolStr, &WanServer)> {
        let have_all_left = self.current_servers().next().is_none();
        self.servers.iter().filter(move |(_, server)| have_all_left || server.status != WanServerStatus::Left)
    }

    /// Returns the addresses of the servers to connect to.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.gateways().map(|(_, server)| server.address).collect()
    }

    /// Returns whether the datacenter accepts direct links with `other`, according to `federation.via`.
    pub fn links_with(&self, other: &DatacenterName) -> bool {
        let mut lists = self.gateways().map(|(_, server)| &server.via).filter(|via| !via.is_empty()).peekable();
        lists.peek().is_none() || lists.any(|via| via.contains(other))
    }

    /// Returns whether the entry is within the size limits. Entries from other datacenters are ignored otherwise.
    pub fn is_within_limits(&self) -> bool {
        let fits = |(name, server): (&SmolStr, &WanServer)| {
            let tags = server.tags.iter().map(|(key, value)| key.len() + value.len() + 1);
            let via = server.via.iter().map(|name| name.as_str().len());
            let log_id = server.log_id.iter().map(|id| id.0.len());
            name.len() + tags.chain(via).chain(log_id).sum::<usize>() <= SERVER_BYTES_MAX
        };
        self.servers.len() <= SERVERS_MAX
            && self.servers.iter().all(fits)
            && self.cluster.as_ref().is_none_or(|cluster| cluster.0.len() <= crate::NAME_BYTES_MAX)
    }

    /// Returns the owner named by `other` if it is another cluster in the same epoch. Only an operator can resolve that.
    pub fn conflicting_owner<'a>(&self, other: &'a Self) -> Option<&'a ClusterId> {
        let is_conflict = self.rank() == other.rank() && !self.may_be_same_cluster(other);
        if is_conflict { other.cluster.as_ref() } else { None }
    }

    /// Returns whether the owner has this ID, or had it before a restore.
    pub fn is_known_as(&self, id: &ClusterId) -> bool {
        self.cluster.as_ref() == Some(id) || self.servers.values().any(|server| server.log_id.as_ref() == Some(id))
    }

    fn rank(&self) -> (&DecisionTerm, u64) {
        (&self.term, self.epoch)
    }

    fn may_be_same_cluster(&self, other: &Self) -> bool {
        // Hearsay cannot contradict a better source.
        let owners = self.cluster.as_ref().zip(other.cluster.as_ref());
        owners.is_none_or(|(own, other)| own.base() == other.base()) || self.is_hearsay != other.is_hearsay
    }

    /// Returns whether the owner is a later rebuild of the owner in `other`.
    fn supersedes(&self, other: &Self) -> bool {
        self.cluster.as_ref().zip(other.cluster.as_ref()).is_some_and(|(own, other)| own.supersedes(other))
    }

    /// Merges another version of the entry. In a conflict, this version's cluster keeps the name.
    pub fn merge(&mut self, other: &Self) {
        match other.rank().cmp(&self.rank()) {
            Ordering::Less if self.cluster == other.cluster => return self.merge_description(other),
            Ordering::Less => return,
            Ordering::Greater if self.cluster != other.cluster => self.forget_owner(),
            Ordering::Greater | Ordering::Equal => {}
        }
        if other.rank() > self.rank() {
            self.term = other.term.clone();
            self.epoch = other.epoch;
            self.is_removed = other.is_removed;
            self.open_until = other.open_until;
        }

        self.is_removed |= other.is_removed;
        self.open_until = self.open_until.max(other.open_until);
        if self.is_removed {
            self.forget_owner();
            self.is_awaited = false;
        } else if self.may_be_same_cluster(other) {
            self.merge_owner(other);
        }
    }

    /// Adopts the entry of the primary, whose Raft cluster is `primary_log`. It overrules what anyone else has decided.
    pub fn follow(&mut self, decided: &Self, primary_log: &ClusterId) {
        let Some(term) = self.term.following(primary_log, &decided.term) else { return };
        // A primary that has not met the owner, for example since it was rebuilt, does not claim that there is none.
        // Nor does one that has yet to hear of a rebuild decide against it.
        let is_outdated = !self.is_hearsay && self.supersedes(decided) && decided.epoch <= self.epoch;
        let knows_owner = decided.is_member() && !decided.is_hearsay && !is_outdated;
        if knows_owner || decided.epoch > 0 {
            let described = if knows_owner { decided.clone() } else { self.clone() };
            let Self { epoch, is_removed, open_until, .. } = *decided;
            let mut adopted = Self { term, epoch, is_removed, open_until, ..described };
            if self.conflicting_owner(&adopted).is_some() {
                adopted.term = adopted.term.successor();
            }
            self.merge(&adopted);
        }
        self.merge_description(decided);
    }

    /// Merges only the servers and the drain of `other`, unless the name is banned or has another owner.
    pub fn merge_description(&mut self, other: &Self) {
        if !self.is_removed && other.is_member() && other.cluster.is_some() && self.may_be_same_cluster(other) {
            self.merge_owner(other);
        }
    }

    /// Returns the part of this entry that a third datacenter may pass on: where to find the owner.
    #[must_use]
    pub fn to_hearsay(&self) -> Self {
        Self {
            cluster: self.cluster.clone(),
            servers: self.servers.clone(),
            is_hearsay: true,
            ..Self::new(self.name.clone())
        }
    }

    /// Merges the entry that a datacenter presents for itself. Its epoch is ignored, so it cannot overrule an operator.
    ///
    /// # Errors
    ///
    /// Fails if the name is banned, or owned by another cluster and no takeover is allowed at `now`.
    pub fn claim(&mut self, claimed: &Self, now: Timestamp) -> Result<(), ClaimRejection> {
        if self.is_removed {
            return Err(ClaimRejection::Removed);
        }
        // A second cluster must not avoid the conflict by marking its own entry.
        let claimed = &Self { is_hearsay: false, ..claimed.clone() };
        let is_abandoned = !self.is_hearsay && self.supersedes(claimed);
        if let Some(owner) = &self.cluster
            && (is_abandoned || !self.may_be_same_cluster(claimed))
        {
            if self.is_member() && self.open_until.is_none_or(|until| now > until) {
                return Err(ClaimRejection::OwnedBy(owner.clone()));
            }
            *self = self.next_epoch();
        }
        self.merge_owner(claimed);
        Ok(())
    }

    /// Removes the datacenter and bans its name.
    pub fn remove(&mut self) {
        if !self.is_removed {
            let term = self.term.deciding();
            *self = Self { is_removed: true, term, epoch: self.decided_epoch(), ..Self::new(self.name.clone()) };
        }
    }

    /// Lifts the ban, and lets another cluster take the name over until `until`. The current owner stays until then.
    pub fn admit(&mut self, until: Timestamp) {
        self.term = self.term.deciding();
        self.epoch = self.decided_epoch();
        self.is_removed = false;
        self.open_until = Some(until);
    }

    /// Stores a description of a server with the next version, unless it is unchanged.
    pub fn update_server(&mut self, name: &SmolStr, mut server: WanServer) {
        let known = self.servers.get(name);
        server.version = known.map_or(0, |known| known.version);
        if known != Some(&server) {
            server.version = server.version.saturating_add(1);
            self.servers.insert(name.clone(), server);
            self.evict_servers();
        }
    }

    /// Returns the epoch of an operator's decision, which outranks takeovers that this server has not heard of yet.
    fn decided_epoch(&self) -> u64 {
        (self.epoch | u64::from(u32::MAX)).saturating_add(1)
    }

    fn next_epoch(&self) -> Self {
        Self { term: self.term.clone(), epoch: self.epoch.saturating_add(1), ..Self::new(self.name.clone()) }
    }

    fn forget_owner(&mut self) {
        self.cluster = None;
        self.is_hearsay = false;
        self.servers.clear();
        self.drain = DrainStatement::default();
    }

    /// Merges what describes the cluster that owns the name.
    fn merge_owner(&mut self, other: &Self) {
        if self.is_hearsay != other.is_hearsay {
            let first_hand = if other.is_hearsay { &self.cluster } else { &other.cluster };
            let remains_hearsay = first_hand.is_none();
            if self.is_hearsay == remains_hearsay {
                return;
            }
            // Nothing is kept, because a forged version could outrank all later ones.
            self.forget_owner();
            self.is_hearsay = remains_hearsay;
        }
        self.is_awaited &= !other.is_member();
        self.drain = self.drain.max(other.drain);
        if self.supersedes(other) {
            return;
        }
        if other.supersedes(self) {
            self.cluster = None;
            self.servers.clear();
        }
        self.cluster = self.cluster.take().or_else(|| other.cluster.clone());
        for (name, server) in &other.servers {
            if self.servers.get(name).is_none_or(|known| server > known) {
                self.servers.insert(name.clone(), server.clone());
            }
        }
        self.evict_servers();
    }

    /// Drops servers beyond the limit, those that have left first. Of these, pruned ones (without tags) go first,
    /// because a peer can invent them. The order is the same everywhere, so that entries converge.
    fn evict_servers(&mut self) {
        while self.servers.len() > SERVERS_MAX {
            let last = self.servers.iter().max_by_key(|(name, server)| (server.status, server.tags.is_empty(), *name));
            let Some(name) = last.map(|(name, _)| name.clone()) else { return };
            self.servers.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1000);

    fn entry(cluster: &str, servers: &[(&str, u64, WanServerStatus)]) -> DatacenterEntry {
        let server = |&(name, version, status): &(&str, u64, WanServerStatus)| {
            let server = WanServer {
                version,
                status,
                address: ([10, 0, 0, 1], 8302).into(),
                tags: BTreeMap::new(),
                via: Vec::new(),
                primary: None,
                is_primary_by_default: false,
                log_id: None,
            };
            (name.into(), server)
        };
        DatacenterEntry {
            cluster: Some(ClusterId(cluster.into())),
            servers: servers.iter().map(server).collect(),
            ..DatacenterEntry::new(DatacenterName::new("twin").unwrap())
        }
    }

    fn alive(cluster: &str) -> DatacenterEntry {
        entry(cluster, &[(cluster, 1, WanServerStatus::Alive)])
    }

    fn merged(one: &DatacenterEntry, two: &DatacenterEntry) -> DatacenterEntry {
        let mut merged = one.clone();
        merged.merge(two);
        merged
    }

    #[test]
    fn the_first_cluster_keeps_the_name_until_another_is_admitted() {
        let mut known = alive("a");
        let rejected = Err(ClaimRejection::OwnedBy(ClusterId("a".into())));
        assert_eq!(known.claim(&DatacenterEntry { epoch: 9, ..alive("b") }, NOW), rejected);
        assert_eq!(merged(&known, &alive("b")), alive("a"));
        known.admit(NOW);
        assert_eq!(known.claim(&alive("b"), Timestamp(1001)), rejected);
        assert_eq!(known.claim(&alive("a"), NOW), Ok(()));
        assert_eq!(known.claim(&alive("b"), NOW), Ok(()));
        assert!(known.claim(&alive("a"), NOW).is_err(), "an admission is used once");
        assert_eq!(merged(&alive("a"), &known), DatacenterEntry { epoch: (1 << 32) + 1, ..alive("b") });
    }

    #[test]
    fn only_the_latest_rebuild_of_a_cluster_keeps_the_name() {
        let mut known = alive("a");
        assert_eq!(known.claim(&alive("a.7"), NOW), Ok(()));
        assert_eq!(known, alive("a.7"));
        for other in ["a", "a.6", "b.8"] {
            assert_eq!(known.claim(&alive(other), NOW), Err(ClaimRejection::OwnedBy(ClusterId("a.7".into()))));
            assert_eq!(merged(&known, &alive(other)), known);
        }
        assert_eq!(merged(&alive("a"), &known), known);

        known.follow(&alive("a"), &ClusterId("primary".into()));
        assert_eq!(known.cluster, alive("a.7").cluster, "the primary may not have heard of the rebuild yet");
    }

    #[test]
    fn hearsay_yields_to_the_owner_in_any_order() {
        for cluster in ["a", "b"] {
            let forged = entry(cluster, &[("a", u64::MAX, WanServerStatus::Left)]).to_hearsay();
            assert_eq!(merged(&forged, &alive("a")), alive("a"));
            assert_eq!(merged(&alive("a"), &forged), alive("a"));

            let mut known = DatacenterEntry::new(forged.name.clone());
            known.merge_description(&forged);
            assert_eq!(known, forged);
            assert_eq!(known.claim(&alive("a"), NOW), Ok(()));
            assert_eq!(known, alive("a"));
        }
        assert!(alive("a").claim(&alive("b").to_hearsay(), NOW).is_err());
    }

    #[test]
    fn a_new_primary_overrules_any_epoch_and_its_lagging_server_undoes_nothing() {
        let [old, new] = ["old", "new"].map(|log| ClusterId(log.into()));
        let mut known = alive("a");
        known.follow(&DatacenterEntry { epoch: u64::MAX, ..alive("a") }, &old);
        let recorded = known.clone();

        let mut lagging = alive("a");
        lagging.follow(&alive("a"), &old);
        let mut decided = lagging.clone();
        decided.remove();
        known.follow(&decided, &new);
        known.follow(&lagging, &new);
        assert!(known.is_removed);
        assert_eq!(merged(&recorded, &known), known);
        assert_eq!(merged(&known, &recorded), known);
    }

    #[test]
    fn the_primary_overrules_local_decisions_and_keeps_an_owner_that_it_has_not_met() {
        let log = ClusterId("primary".into());
        let mut known = alive("a");
        let mut decided = DatacenterEntry::new(known.name.clone());
        decided.admit(NOW);
        known.follow(&decided, &log);
        assert_eq!((&known.servers, known.open_until), (&alive("a").servers, Some(NOW)));

        decided.claim(&alive("b"), NOW).unwrap();
        known.follow(&decided, &log);
        assert_eq!(known.servers, decided.servers);

        known.remove();
        known.follow(&decided, &log);
        assert_eq!((known.is_removed, known.servers), (false, decided.servers));
    }

    #[test]
    fn a_removal_outranks_takeovers_that_it_has_not_seen() {
        let mut removed = alive("a");
        removed.remove();
        assert!(merged(&removed, &DatacenterEntry { epoch: 1000, ..alive("b") }).is_removed);
    }

    #[test]
    fn a_removed_name_is_banned_and_a_name_that_was_left_stays_taken() {
        let mut removed = alive("a");
        removed.remove();
        assert_eq!(merged(&removed, &alive("a")), merged(&alive("a"), &removed));
        assert!(!merged(&alive("a"), &removed).is_member());
        assert_eq!(removed.claim(&alive("a"), NOW), Err(ClaimRejection::Removed));
        removed.admit(Timestamp(0));
        assert_eq!(removed.claim(&alive("a"), NOW), Ok(()));
        assert!(entry("a", &[("a", 2, WanServerStatus::Left)]).claim(&alive("b"), NOW).is_err());
    }

    #[test]
    fn servers_that_leave_concurrently_all_end_up_left() {
        let one = entry("a", &[("1", 2, WanServerStatus::Left), ("2", 1, WanServerStatus::Alive)]);
        let two = entry("a", &[("1", 1, WanServerStatus::Alive), ("2", 2, WanServerStatus::Left)]);
        assert_eq!(merged(&one, &two), merged(&two, &one));
        let left = merged(&one, &two);
        assert_eq!((one.addresses().len(), left.current_servers().count()), (1, 0));
        assert!(left.is_member() && left.addresses().len() == 2, "any of them may return");
    }
}
