//! The published part of the member list, updated for the members that changed. Performs no I/O.
//!
//! It omits members without metadata. Of several members with the same name, it includes only the live one, or the most
//! senior live one. It omits servers of another cluster, introduced by an agent that joined both, so that they are not
//! mistaken for ours.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tribune_core::FoldedName;

use crate::broadcast::BroadcastStore;
use crate::member::{CLUSTER_TAG, GossipMember, MemberKey, MemberMetadata, MemberStatus};
use crate::member_list::{MemberEntry, MemberList};
use crate::member_snapshot::MemberSnapshot;

/// The visible members, and the indexes that keep them current.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberView {
    pub(crate) snapshot: MemberSnapshot,
    /// One conflict for each name that several live members have.
    pub(crate) conflicts: BTreeMap<FoldedName, MemberNameConflict>,
    /// Live members that are hidden because they belong to another cluster.
    pub(crate) other_clusters: BTreeMap<MemberKey, GossipMember>,
    /// The members of this cluster whose metadata is known. A member's folded name never changes: it is part of its key.
    names: BTreeMap<MemberKey, FoldedName>,
    claimants: BTreeMap<FoldedName, BTreeSet<MemberKey>>,
    server_names: BTreeSet<FoldedName>,
    /// This node's cluster at the last update.
    cluster: Option<String>,
}

/// Two live members with the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberNameConflict {
    pub(crate) shown: GossipMember,
    pub(crate) hidden: GossipMember,
}

/// A member that claims a name.
type Claimant<'a> = (&'a MemberEntry, GossipMember);

impl MemberView {
    /// Brings the view up to date with the changes that `list` has recorded since the last call.
    pub(crate) fn update(&mut self, list: &mut MemberList, broadcasts: &BroadcastStore) {
        let mut changed = list.take_changed();
        let cluster = broadcasts.own_metadata().tags.get(CLUSTER_TAG);
        if self.cluster.as_ref() != cluster {
            self.cluster = cluster.cloned();
            changed.extend(list.iter().map(|entry| entry.peer.key));
        }
        self.update_members(changed, list, broadcasts);
    }

    /// Returns the members that share their name with another one.
    pub(crate) fn contested_members(&self) -> impl Iterator<Item = MemberKey> {
        self.claimants.values().filter(|keys| keys.len() > 1).flatten().copied()
    }

    fn update_members(&mut self, keys: BTreeSet<MemberKey>, list: &MemberList, broadcasts: &BroadcastStore) {
        let names: BTreeSet<FoldedName> =
            keys.into_iter().filter_map(|key| self.index(key, list, broadcasts)).collect();
        let mut has_server_changed = false;
        for name in names {
            let shown = self.resolve_name(&name, list, broadcasts);
            has_server_changed |= self.server_names.remove(&name);
            if shown.as_ref().is_some_and(GossipMember::is_server) {
                has_server_changed |= self.server_names.insert(name.clone());
            }
            match shown {
                Some(member) => self.snapshot.by_name.insert(name, Arc::new(member)),
                None => self.snapshot.by_name.remove(&name),
            };
        }

        if has_server_changed {
            let servers = self.server_names.iter().filter_map(|name| self.snapshot.by_name.get(name));
            self.snapshot.servers = servers.map(|server| GossipMember::clone(server)).collect();
        }
    }

    /// Records whether a member claims its name. Returns the name, if it does now or did before.
    fn index(&mut self, key: MemberKey, list: &MemberList, broadcasts: &BroadcastStore) -> Option<FoldedName> {
        self.other_clusters.remove(&key);
        let Some((entry, metadata)) = list.get(key).zip(broadcasts.metadata(key)) else { return self.unindex(key) };
        if broadcasts.own_metadata().conflicting_clusters(metadata).is_some() {
            self.other_clusters.extend(entry.active.then(|| (key, build_member(entry, metadata))));
            return self.unindex(key);
        }

        let name = FoldedName::new(&metadata.name);
        self.names.insert(key, name.clone());
        self.claimants.entry(name.clone()).or_default().insert(key);
        Some(name)
    }

    fn unindex(&mut self, key: MemberKey) -> Option<FoldedName> {
        let name = self.names.remove(&key)?;
        let keys = self.claimants.get_mut(&name)?;
        keys.remove(&key);
        if keys.is_empty() {
            self.claimants.remove(&name);
        }
        Some(name)
    }

    /// Returns the member to show under a name, and records whether another live one has it too.
    fn resolve_name(
        &mut self,
        name: &FoldedName,
        list: &MemberList,
        broadcasts: &BroadcastStore,
    ) -> Option<GossipMember> {
        self.conflicts.remove(name);
        let mut claimants = self.claimants.get(name)?.iter().filter_map(|key| {
            let entry = list.get(*key)?;
            Some((entry, build_member(entry, broadcasts.metadata(*key)?)))
        });
        let mut shown = claimants.next()?;
        for mut other in claimants {
            if precedes(list, &other, &shown) {
                std::mem::swap(&mut shown, &mut other);
            }
            if is_present(&other.1) && other.1.address != shown.1.address {
                self.conflicts.insert(name.clone(), MemberNameConflict { shown: shown.1.clone(), hidden: other.1 });
            }
        }
        Some(shown.1)
    }
}

/// Returns whether `one` is published instead of the same-named `two`. A live member wins; between two live members,
/// the one at the registered address, then the more senior; between two departed members, the later generation.
fn precedes(list: &MemberList, one: &Claimant<'_>, two: &Claimant<'_>) -> bool {
    let rank =
        |(entry, member): &Claimant<'_>| (!list.is_registered_at(&member.name, member.address), entry.seniority());
    match (is_present(&one.1), is_present(&two.1)) {
        (true, true) => rank(one) < rank(two),
        (false, false) => one.0.peer.generation > two.0.peer.generation,
        (one, _) => one,
    }
}

fn is_present(member: &GossipMember) -> bool {
    matches!(member.status, MemberStatus::Alive | MemberStatus::Leaving)
}

fn build_member(entry: &MemberEntry, metadata: &MemberMetadata) -> GossipMember {
    GossipMember {
        name: metadata.name.clone(),
        id: metadata.id.clone(),
        datacenter: metadata.datacenter.clone(),
        address: entry.peer.address,
        tags: metadata.tags.clone(),
        status: entry.status(metadata.leaving),
        since: entry.since,
        round_trip: entry.round_trip,
    }
}

#[cfg(test)]
impl MemberView {
    /// Builds the view of all members, regardless of which have changed.
    pub(crate) fn rebuild(list: &MemberList, broadcasts: &BroadcastStore) -> Self {
        let cluster = broadcasts.own_metadata().tags.get(CLUSTER_TAG).cloned();
        let mut view = Self { cluster, ..Self::default() };
        view.update_members(list.iter().map(|entry| entry.peer.key).collect(), list, broadcasts);
        view
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};
    use tokio::time::Instant;
    use tribune_core::DatacenterName;

    use super::*;
    use crate::member::{GossipPeer, ROLE_TAG, SERVER_ROLE};
    use crate::version::GossipVersion;

    fn random_metadata(rng: &mut StdRng, version: u64) -> MemberMetadata {
        let name = (*["a", "A", "b", "c"].choose(rng).unwrap()).to_owned();
        let cluster = *["x", "y"].choose(rng).unwrap();
        let mut tags = Vec::new();
        for (tag, value) in [(ROLE_TAG, SERVER_ROLE), (CLUSTER_TAG, cluster)] {
            if rng.random_bool(0.5) {
                tags.push((tag.to_owned(), value.to_owned()));
            }
        }
        MemberMetadata {
            name,
            tags: Arc::new(tags.into_iter().collect()),
            id: rng.random_range(0..3).to_string(),
            datacenter: DatacenterName::new("dc1").unwrap(),
            leaving: rng.random_bool(0.2),
            version: GossipVersion::new(version),
        }
    }

    #[test]
    fn updated_view_equals_rebuilt_view() {
        let mut rng = StdRng::seed_from_u64(1);
        let own = |metadata| MemberMetadata { name: "me".into(), id: "me".into(), ..metadata };
        let mut broadcasts = BroadcastStore::new(own(random_metadata(&mut rng, 1)), 0, GossipVersion::new(u64::MAX));
        let mut list = MemberList::default();
        let mut view = MemberView::default();
        for step in 1..3000 {
            let now = Instant::now();
            let metadata = random_metadata(&mut rng, step);
            let key = metadata.key();
            let address = SocketAddr::from(([10, 0, 0, rng.random_range(1..4)], 8301));
            let peer = GossipPeer { key, address, generation: metadata.version };
            match rng.random_range(0..12) {
                0 | 1 => _ = list.mark_up(peer, now),
                2 => _ = list.mark_down(peer, now),
                3 => list.add_departed(peer, false, now, now),
                4 => list.update_peer(peer),
                5 => list.note_rejoin(peer, now),
                6 => _ = list.force_leave(key, peer.generation, now),
                7 => _ = list.remove(key),
                8 => list.record_round_trip(key, Duration::from_millis(step)),
                9 => broadcasts.set_own_metadata(own(metadata)),
                10 => {
                    list.set_registered_addresses([(FoldedName::new(&metadata.name), address.ip())].into());
                    view.contested_members().for_each(|key| list.mark_changed(key));
                }
                _ => {
                    broadcasts.accept_metadata(metadata);
                    list.mark_changed(key);
                }
            }
            if rng.random_bool(0.5) {
                view.update(&mut list, &broadcasts);
                assert_eq!(view, MemberView::rebuild(&list, &broadcasts), "step {step}");
                assert!(view.snapshot.iter().filter(|member| member.is_server()).eq(view.snapshot.servers()));
            }
        }
    }
}
