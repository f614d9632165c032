//! One server's directory of datacenters. `belief` decides what it accepts from whom. Pure: time is an argument.
//!
//! The directory is merged, not agreed on, because no quorum spans datacenters. It works from memory, so it needs no
//! local leader either; the log only makes it durable.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use smol_str::SmolStr;
use tokio::time::Instant;
use tribune_core::federation::{
    ALL_DATACENTERS, ClaimRejection, ClusterId, DATACENTERS_MAX, DatacenterEntry, DatacenterTrust, NameConflict,
    WanServer, WanServerStatus,
};
use tribune_core::state::FederationTable;
use tribune_core::{DatacenterName, Timestamp};

use super::WanAddressFilter;
use super::digest::DirectoryDigest;
use super::message::LinkRejection;

/// Time for which a conflict is reported after it was last seen. A rejected datacenter retries at least every 30 s.
const CONFLICT_TIME: Duration = Duration::from_secs(90);
/// Maximum number of conflicts that are remembered.
const CONFLICTS_MAX: usize = 64;
/// Maximum amount by which a peer that is not fully trusted can raise this server's version, so that it cannot exhaust
/// it.
const REFUTED_STEP_MAX: u64 = 1024;
/// The number of entries from which a digest saves more than it costs.
const DIGEST_ENTRIES_MIN: usize = 8;

/// The entries, each with the sequence number of its last change.
#[derive(Debug)]
pub(super) struct DatacenterDirectory {
    pub(super) own: DatacenterName,
    /// Increases with each change that peers have to learn.
    pub(super) sequence: u64,
    /// The sequence number of the last change that cannot wait for the next heartbeat.
    pub(super) urgent_sequence: u64,
    entries: BTreeMap<DatacenterName, (DatacenterEntry, u64)>,
    digest: DirectoryDigest,
    /// This server's name and description, which overrule what others say about it.
    own_server: Option<(SmolStr, WanServer)>,
    conflicts: BTreeMap<(DatacenterName, ClusterId), (NameConflict, Instant)>,
    address_filter: Option<Arc<dyn WanAddressFilter>>,
}

impl DatacenterDirectory {
    pub(super) fn new(own: DatacenterName, address_filter: Option<Arc<dyn WanAddressFilter>>) -> Self {
        Self {
            own,
            address_filter,
            sequence: 0,
            urgent_sequence: 0,
            entries: BTreeMap::new(),
            digest: DirectoryDigest::new(),
            own_server: None,
            conflicts: BTreeMap::new(),
        }
    }

    pub(super) fn get(&self, name: &DatacenterName) -> Option<&DatacenterEntry> {
        self.entries.get(name).map(|(entry, _)| entry)
    }

    /// Returns the entry of this datacenter, or `None` until [`DatacenterDirectory::load`] has run.
    pub(super) fn own_entry(&self) -> Option<&DatacenterEntry> {
        self.get(&self.own)
    }

    pub(super) fn identity(&self) -> Option<&ClusterId> {
        self.own_entry()?.cluster.as_ref()
    }

    /// Returns the entries that changed after a sequence number.
    pub(super) fn entries_after(&self, sequence: u64) -> impl Iterator<Item = &DatacenterEntry> {
        self.entries.values().filter(move |(_, changed)| *changed > sequence).map(|(entry, _)| entry)
    }

    /// Returns the digest, unless the directory is small.
    pub(super) fn digest(&self) -> Option<&DirectoryDigest> {
        (self.entries.len() >= DIGEST_ENTRIES_MIN).then_some(&self.digest)
    }

    /// Returns the entries that changed after a sequence number, except those that a peer with this digest has. The own
    /// entry identifies this cluster, and is never omitted for that reason.
    pub(super) fn entries_for(&self, sequence: u64, digest: Option<&DirectoryDigest>) -> Vec<DatacenterEntry> {
        let is_held = |name: &DatacenterName| digest.is_some_and(|digest| self.digest.agrees_on(digest, name));
        self.entries_after(sequence).filter(|entry| entry.name == self.own || !is_held(&entry.name)).cloned().collect()
    }

    pub(super) fn next_sequence(&mut self) -> u64 {
        self.urgent_sequence = self.next_deferred_sequence();
        self.sequence
    }

    /// Makes all peers receive every entry again, and returns the sequence number of that change.
    pub(super) fn mark_all_changed(&mut self) -> u64 {
        let sequence = self.next_sequence();
        for (_, changed) in self.entries.values_mut() {
            *changed = sequence;
        }
        sequence
    }

    /// Returns the sequence number for a change that peers learn with their next heartbeat.
    pub(super) fn next_deferred_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Returns the reason an address is not allowed, or `None` if it is.
    pub(super) fn address_rejection(&self, address: SocketAddr) -> Option<String> {
        self.address_filter.as_ref()?.rejection(address.ip())
    }

    /// Edits an entry, creating it if there is room. Servers at addresses that are not allowed are omitted.
    pub(super) fn edit(&mut self, name: &DatacenterName, edit: impl FnOnce(&mut DatacenterEntry)) {
        let mut entry = match self.get(name) {
            Some(entry) => entry.clone(),
            None if self.entries.len() >= DATACENTERS_MAX || name.as_str() == ALL_DATACENTERS => return,
            None => DatacenterEntry::new(name.clone()),
        };
        edit(&mut entry);

        let was_member = entry.is_member();
        entry.servers.retain(|_, server| self.address_rejection(server.address).is_none());
        if was_member && !entry.is_member() && *name != self.own {
            // The result would describe a datacenter without servers, whose name is free.
            return;
        }
        if *name == self.own
            && let Some((name, server)) = &self.own_server
        {
            entry.update_server(name, server.clone());
        }

        if self.get(name).map_or(entry != DatacenterEntry::new(name.clone()), |known| *known != entry) {
            let sequence = self.next_sequence();
            self.digest.toggle(&entry);
            if let Some((old, _)) = self.entries.insert(name.clone(), (entry, sequence)) {
                self.digest.toggle(&old);
            }
        }
    }

    pub(super) fn set_own_server(&mut self, name: SmolStr, server: WanServer) {
        self.own_server = Some((name, server));
        if self.own_entry().is_some() {
            self.edit(&self.own.clone(), |_| {});
        }
    }

    /// Merges what the log has recorded. The log decides if servers have accepted different clusters under one name.
    pub(super) fn load(&mut self, recorded: &FederationTable, identity: &ClusterId) {
        // A snapshot that was restored under another name says nothing about this datacenter's peers.
        let is_of_other_name = recorded.identity(&self.own).is_none();
        for other in recorded.datacenters() {
            if self.get(&other.name) == Some(other) || (other.is_awaited && is_of_other_name) {
                continue;
            }
            self.edit(&other.name, |entry| {
                let known = std::mem::replace(entry, other.clone());
                entry.merge(&known);
            });
        }

        // The identity changes when a snapshot is restored.
        self.edit(&self.own.clone(), |entry| match &entry.cluster {
            Some(cluster) if cluster != identity => {
                entry.epoch = entry.epoch.saturating_add(1);
                entry.cluster = Some(identity.clone());
            }
            _ => (entry.cluster, entry.is_removed) = (Some(identity.clone()), false),
        });
    }

    /// Returns the entries that would change the log. A datacenter that has never met another one records nothing.
    pub(super) fn unrecorded<'a>(&'a self, recorded: &'a FederationTable) -> impl Iterator<Item = &'a DatacenterEntry> {
        let has_met_another = self.entries.len() > 1;
        self.entries_after(0).filter(move |entry| has_met_another && would_change(recorded, entry))
    }

    /// Accepts or rejects the entry that a datacenter presents for itself. Its name must be authenticated.
    pub(super) fn claim(
        &mut self,
        claimed: &DatacenterEntry,
        now: Instant,
        time: Timestamp,
    ) -> Result<(), Box<LinkRejection>> {
        let rejections: Option<Vec<_>> = claimed.addresses().into_iter().map(|it| self.address_rejection(it)).collect();
        if let Some(reason) = rejections.and_then(|mut reasons| reasons.pop()) {
            return Err(self.rejection(reason, None));
        }

        let mut entry = self.get(&claimed.name).cloned().unwrap_or_else(|| DatacenterEntry::new(claimed.name.clone()));
        let verdict = match (self.identity(), claimed.name == self.own) {
            (Some(identity), true) if claimed.cluster.as_ref() != Some(identity) => {
                Err(ClaimRejection::OwnedBy(identity.clone()))
            }
            _ => entry.claim(claimed, time),
        };

        match verdict {
            Ok(()) => {
                self.edit(&claimed.name, |known| *known = entry);
                Ok(())
            }
            Err(ClaimRejection::Removed) => Err(self.rejection(removal_reason(&claimed.name), None)),
            Err(ClaimRejection::OwnedBy(_)) => {
                let conflict = conflict_between(&entry, claimed);
                conflict.iter().for_each(|conflict| self.note_conflict(conflict, now));
                Err(self.rejection(conflict.as_ref().map(ToString::to_string).unwrap_or_default(), conflict))
            }
        }
    }

    /// Returns the entry that [`Self::claim`] would store, if it accepts a cluster that is new under its name.
    pub(super) fn preview_newcomer(&self, claimed: &DatacenterEntry, time: Timestamp) -> Option<DatacenterEntry> {
        let name = &claimed.name;
        let cluster = claimed.cluster.as_ref()?;
        if *name == self.own || name.as_str() == ALL_DATACENTERS {
            return None;
        }
        let mut entry = self.get(name).cloned().unwrap_or_else(|| DatacenterEntry::new(name.clone()));
        if entry.cluster.as_ref().is_some_and(|owner| owner.base() == cluster.base()) {
            return None;
        }
        entry.claim(claimed, time).ok()?;
        entry.servers.retain(|_, server| self.address_rejection(server.address).is_none());
        entry.is_member().then_some(entry)
    }

    fn rejection(&self, reason: String, conflict: Option<NameConflict>) -> Box<LinkRejection> {
        let servers = self.own_entry().map(DatacenterEntry::addresses).unwrap_or_default();
        Box::new(LinkRejection { reason, conflict, servers })
    }

    /// Merges an entry of a peer that is believed in everything, including removals.
    pub(super) fn learn(&mut self, other: &DatacenterEntry, now: Instant) {
        // Other datacenters may remove servers, which refute that, but cannot remove or replace this datacenter.
        if other.name == self.own && (other.is_removed || other.cluster.as_ref() != self.identity()) {
            return;
        }
        let contested = self.get(&other.name).filter(|known| known.conflicting_owner(other).is_some());
        match contested.and_then(|known| conflict_between(known, other)) {
            Some(conflict) => self.note_conflict(&conflict, now),
            None => self.edit(&other.name, |entry| entry.merge(other)),
        }
    }

    /// Outbids a peer's description of this server, without believing it. The servers that only a trusted peer lists
    /// were lost before a restore, and are marked as pruned so that it stops waiting for them.
    pub(super) fn refute(&mut self, other: &DatacenterEntry, trust: DatacenterTrust) {
        let Some((own_name, own_server)) = self.own_server.clone() else { return };
        if other.is_hearsay || other.cluster.as_ref() != self.identity() {
            return;
        }
        self.edit(&other.name, |entry| {
            if let Some(described) = other.servers.get(&own_name)
                && let Some(known) = entry.servers.get_mut(&own_name)
                && *described > *known
            {
                known.version = described.version.min(known.version.saturating_add(REFUTED_STEP_MAX)).saturating_add(1);
            }
            if trust == DatacenterTrust::Trusted {
                let lost = lost_servers(entry, other, own_server.address);
                entry.merge_description(&lost);
            }
        });
    }

    pub(super) fn note_conflict(&mut self, conflict: &NameConflict, now: Instant) {
        self.conflicts.retain(|_, (_, seen)| now - *seen < CONFLICT_TIME);
        let key = (conflict.datacenter.clone(), conflict.claimant.clone());
        let is_new = !self.conflicts.contains_key(&key);
        if is_new && self.conflicts.len() >= CONFLICTS_MAX {
            return;
        }
        if is_new {
            tracing::warn!("{conflict}");
        }
        self.conflicts.insert(key, (conflict.clone(), now));
    }

    /// Forgets that this datacenter was rejected, after another one has accepted it.
    pub(super) fn forget_own_rejection(&mut self) {
        if let Some(identity) = self.identity().cloned() {
            self.conflicts.remove(&(self.own.clone(), identity));
        }
    }

    /// Returns the recent conflicts, except those that a removal, a takeover or a restore has settled.
    pub(super) fn conflicts(&self, now: Instant) -> Vec<NameConflict> {
        let is_open = |conflict: &&NameConflict| {
            let entry = self.get(&conflict.datacenter);
            let owner = entry.and_then(|entry| entry.cluster.as_ref());
            let is_restored = entry.is_some_and(|entry| is_settled_by_restore(conflict, entry));
            !is_restored && (owner == Some(&conflict.owner) || Some(&conflict.claimant) == self.identity())
        };
        let recent = self.conflicts.values().filter(|(_, seen)| now - *seen < CONFLICT_TIME);
        recent.map(|(conflict, _)| conflict).filter(is_open).cloned().collect()
    }
}

/// Returns whether a conflict only stems from a restore of the datacenter that `entry` describes.
fn is_settled_by_restore(conflict: &NameConflict, entry: &DatacenterEntry) -> bool {
    if !conflict.owner.supersedes(&conflict.claimant) {
        return entry.is_known_as(&conflict.owner) && entry.is_known_as(&conflict.claimant);
    }
    // This server is one of the former ones, so its own entry always has their addresses.
    if entry.cluster.as_ref() == Some(&conflict.claimant) {
        return false;
    }
    // The servers of one cluster apply a restore one after another, and present two IDs meanwhile.
    conflict.claimant_addresses.iter().all(|address| entry.addresses().contains(address))
}

/// Returns whether recording an entry would change the table.
fn would_change(recorded: &FederationTable, entry: &DatacenterEntry) -> bool {
    let Some(known) = recorded.datacenter(&entry.name) else { return true };
    if known == entry {
        return false;
    }
    let mut merged = known.clone();
    merged.merge(entry);
    merged != *known
}

pub(super) fn removal_reason(name: &DatacenterName) -> String {
    format!(
        "datacenter {name} was removed from the federation; to let it rejoin, run `tribune invite -datacenter={name}` \
         in the primary or, if all share one CA, `tribune federation add {name}`"
    )
}

/// Returns an entry in which the servers that only `reported` lists have left, and say nothing else. They get an
/// address of this datacenter, because they are dialed while all its servers have left.
fn lost_servers(own: &DatacenterEntry, reported: &DatacenterEntry, address: SocketAddr) -> DatacenterEntry {
    let mut lost = DatacenterEntry { cluster: own.cluster.clone(), ..DatacenterEntry::new(own.name.clone()) };
    for (name, server) in reported.current_servers().filter(|(name, _)| !own.servers.contains_key(*name)) {
        let pruned = WanServer {
            version: server.version.min(REFUTED_STEP_MAX),
            status: WanServerStatus::Left,
            address,
            tags: BTreeMap::new(),
            via: Vec::new(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        };
        lost.servers.insert(name.clone(), pruned);
    }
    lost
}

fn conflict_between(owner: &DatacenterEntry, claimant: &DatacenterEntry) -> Option<NameConflict> {
    // The address of a failed server may belong to any host by now, and operators are told to erase what is listed.
    let running = claimant.gateways().filter(|(_, server)| server.status != WanServerStatus::Failed);
    Some(NameConflict {
        datacenter: owner.name.clone(),
        owner: owner.cluster.clone()?,
        owner_addresses: owner.addresses(),
        claimant: claimant.cluster.clone()?,
        claimant_addresses: running.map(|(_, server)| server.address).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(version: u64, status: WanServerStatus) -> WanServer {
        WanServer {
            version,
            status,
            address: SocketAddr::from(([10, 0, 0, 1], 8302)),
            tags: BTreeMap::new(),
            via: Vec::new(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        }
    }

    #[test]
    fn a_restore_settles_only_the_conflict_with_the_restored_cluster() {
        let id = |text: &str| ClusterId(text.into());
        let mut directory = DatacenterDirectory::new(DatacenterName::new("hub").unwrap(), None);
        directory.load(&FederationTable::default(), &id("hub"));
        let now = Instant::now();
        for (cluster, log, version, expected) in
            [("a", "a", 1, ""), ("b", "b", 1, "b"), ("c", "c", 1, "bc"), ("a", "a", 2, "bc"), ("a", "b", 3, "c")]
        {
            let server = WanServer { log_id: Some(id(log)), ..server(version, WanServerStatus::Alive) };
            let claimed = DatacenterEntry {
                cluster: Some(id(cluster)),
                servers: [("s1".into(), server)].into(),
                ..DatacenterEntry::new(DatacenterName::new("twin").unwrap())
            };
            assert_eq!(directory.claim(&claimed, now, Timestamp(0)).is_ok(), cluster == "a");
            let claimants: String = directory.conflicts(now).iter().map(|it| it.claimant.0.as_str()).collect();
            assert_eq!(claimants, expected);
        }
    }

    #[test]
    fn a_rebuilt_datacenter_reports_its_lost_servers_as_left() {
        let mut directory = DatacenterDirectory::new(DatacenterName::new("hub").unwrap(), None);
        directory.load(&FederationTable::default(), &ClusterId("one".into()));
        directory.set_own_server("new".into(), server(0, WanServerStatus::Alive));
        let mut remembered = directory.own_entry().unwrap().clone();
        remembered.servers.insert("lost".into(), server(7, WanServerStatus::Alive));
        directory.refute(&remembered, DatacenterTrust::Trusted);
        remembered.claim(directory.own_entry().unwrap(), Timestamp(0)).unwrap();
        assert_eq!(remembered.current_servers().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["new"]);
    }

    #[test]
    fn invented_servers_add_no_address_and_evict_no_real_server() {
        let mut directory = DatacenterDirectory::new(DatacenterName::new("hub").unwrap(), None);
        directory.load(&FederationTable::default(), &ClusterId("one".into()));
        let real = WanServer { tags: [("id".to_owned(), "1".to_owned())].into(), ..server(0, WanServerStatus::Left) };
        directory.set_own_server("real".into(), real.clone());

        let invented = WanServer { address: ([10, 6, 6, 6], 8302).into(), ..server(1, WanServerStatus::Alive) };
        let mut forged = directory.own_entry().unwrap().clone();
        forged.servers = (0..32).map(|number| (format!("invented{number}").into(), invented.clone())).collect();
        directory.refute(&forged, DatacenterTrust::Trusted);
        let own = directory.own_entry().unwrap();
        assert!(own.servers.contains_key("real"));
        assert!(own.addresses().iter().all(|address| *address == real.address));
    }

    #[test]
    fn a_server_refutes_an_untrusted_peer_without_believing_it() {
        let own = DatacenterName::new("edge").unwrap();
        let mut directory = DatacenterDirectory::new(own, None);
        directory.load(&FederationTable::default(), &ClusterId("one".into()));
        directory.set_own_server("s1".into(), server(0, WanServerStatus::Alive));
        for (claimed, refuted) in [(5, 6), (u64::MAX, 7 + REFUTED_STEP_MAX)] {
            let mut other = directory.own_entry().unwrap().clone();
            other.servers = ["s1", "s2"].map(|name| (name.into(), server(claimed, WanServerStatus::Left))).into();
            directory.refute(&other, DatacenterTrust::Restricted);
            let expected = [("s1".into(), server(refuted, WanServerStatus::Alive))];
            assert_eq!(directory.own_entry().unwrap().servers, expected.into());
        }
    }
}
