//! The member list: each member's status, the time of its last status change, and the published view. Performs no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::FoldedName;

use crate::broadcast::BroadcastStore;
use crate::member::{GossipMember, GossipPeer, MemberKey, MemberMetadata, MemberStatus};
use crate::version::GossipVersion;

/// The inverse weight of a new sample in the smoothed round-trip time.
const ROUND_TRIP_WEIGHT: u32 = 4;

/// A member's protocol state, without its metadata.
#[derive(Debug, Clone)]
pub(crate) struct MemberEntry {
    pub(crate) peer: GossipPeer,
    pub(crate) active: bool,
    /// Whether the member left or was forced to leave.
    pub(crate) left: bool,
    pub(crate) since: Instant,
    /// When this node first learned of the member.
    known_since: Instant,
    pub(crate) round_trip: Option<Duration>,
}

impl MemberEntry {
    /// Orders members that claim the same name; the lowest wins. A member chooses its own generation, so that only
    /// breaks ties between members discovered at the same time.
    pub(crate) fn seniority(&self) -> (Instant, GossipVersion) {
        (self.known_since, self.peer.generation)
    }

    /// Returns the member's status. `leaving` comes from its metadata.
    pub(crate) fn status(&self, leaving: bool) -> MemberStatus {
        match (self.active, self.left || leaving) {
            (true, _) if leaving => MemberStatus::Leaving,
            (true, _) => MemberStatus::Alive,
            (false, true) => MemberStatus::Left,
            (false, false) => MemberStatus::Failed,
        }
    }
}

/// Two live members with the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberNameConflict {
    pub(crate) shown: GossipMember,
    pub(crate) hidden: GossipMember,
}

/// The published part of a member list.
#[derive(Debug, Default)]
pub(crate) struct VisibleMembers {
    /// Sorted by name.
    pub(crate) members: Vec<GossipMember>,
    pub(crate) conflicts: Vec<MemberNameConflict>,
    /// Live members that are hidden because they belong to another cluster.
    pub(crate) other_clusters: Vec<GossipMember>,
}

/// All known members, this node included.
#[derive(Debug, Default)]
pub(crate) struct MemberList {
    entries: BTreeMap<MemberKey, MemberEntry>,
    active: usize,
    /// See [`GossipPool::set_registered_addresses`](crate::GossipPool::set_registered_addresses).
    registered_addresses: BTreeMap<FoldedName, IpAddr>,
}

impl MemberList {
    /// Returns whether the addresses changed.
    pub(crate) fn set_registered_addresses(&mut self, addresses: BTreeMap<FoldedName, IpAddr>) -> bool {
        std::mem::replace(&mut self.registered_addresses, addresses) != self.registered_addresses
    }

    pub(crate) fn is_registered_at(&self, name: &str, address: SocketAddr) -> bool {
        self.registered_addresses.get(&FoldedName::new(name)) == Some(&address.ip())
    }

    pub(crate) fn get(&self, key: MemberKey) -> Option<&MemberEntry> {
        self.entries.get(&key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &MemberEntry> {
        self.entries.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of active members, this node included.
    pub(crate) fn active_count(&self) -> usize {
        self.active
    }

    /// Marks a member as up. Returns its previous entry, if any.
    pub(crate) fn mark_up(&mut self, peer: GossipPeer, now: Instant) -> Option<MemberEntry> {
        let before = self.entries.get(&peer.key).cloned();
        let since = before.as_ref().filter(|it| it.active).map_or(now, |it| it.since);
        let round_trip = before.as_ref().and_then(|it| it.round_trip);
        let known_since = before.as_ref().map_or(now, |it| it.known_since);
        self.insert_entry(MemberEntry { peer, active: true, left: false, since, known_since, round_trip });
        before
    }

    /// Marks a member as down. Returns whether it was up.
    pub(crate) fn mark_down(&mut self, peer: GossipPeer, now: Instant) -> bool {
        let Some(entry) = self.entries.get(&peer.key).filter(|it| it.active).cloned() else { return false };
        self.insert_entry(MemberEntry { peer, active: false, left: false, since: now, ..entry });
        true
    }

    /// Adds a member that had already departed when this node learned of it.
    pub(crate) fn add_departed(&mut self, peer: GossipPeer, left: bool, since: Instant, now: Instant) {
        self.insert_entry(MemberEntry { peer, active: false, left, since, known_since: now, round_trip: None });
    }

    /// Updates a member's generation and address.
    pub(crate) fn update_peer(&mut self, peer: GossipPeer) {
        if let Some(entry) = self.entries.get_mut(&peer.key) {
            entry.peer = peer;
        }
    }

    /// Updates this node's own identity after other members had declared it failed.
    pub(crate) fn note_rejoin(&mut self, own: GossipPeer, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&own.key) {
            entry.peer = own;
            entry.since = now;
        }
    }

    /// Forces a failed member to leave. Returns whether its status changed.
    pub(crate) fn force_leave(&mut self, key: MemberKey, generation: GossipVersion, now: Instant) -> bool {
        let dismissed = |entry: &&mut MemberEntry| !entry.active && !entry.left && entry.peer.generation <= generation;
        let Some(entry) = self.entries.get_mut(&key).filter(dismissed) else { return false };
        entry.left = true;
        entry.since = now;
        true
    }

    pub(crate) fn remove(&mut self, key: MemberKey) -> Option<MemberEntry> {
        let entry = self.entries.remove(&key)?;
        self.active -= usize::from(entry.active);
        Some(entry)
    }

    /// Records a round-trip time sample for a member.
    pub(crate) fn record_round_trip(&mut self, key: MemberKey, sample: Duration) {
        if let Some(entry) = self.entries.get_mut(&key) {
            let smooth = |old: Duration| (old * (ROUND_TRIP_WEIGHT - 1) + sample) / ROUND_TRIP_WEIGHT;
            entry.round_trip = Some(entry.round_trip.map_or(sample, smooth));
        }
    }

    /// Returns the failed and left members whose timeout has expired.
    pub(crate) fn expired_peers(
        &self,
        now: Instant,
        broadcasts: &BroadcastStore,
        failed: Duration,
        left: Duration,
    ) -> Vec<GossipPeer> {
        let overdue = |entry: &&MemberEntry| {
            let leaving = broadcasts.metadata(entry.peer.key).is_some_and(|metadata| metadata.leaving);
            let downtime = now.duration_since(entry.since);
            match entry.status(leaving) {
                MemberStatus::Failed => downtime >= failed,
                MemberStatus::Left => downtime >= left,
                MemberStatus::Alive | MemberStatus::Leaving => false,
            }
        };
        self.iter().filter(overdue).map(|entry| entry.peer).collect()
    }

    /// Returns the departed members that can be removed because a live member has their name.
    pub(crate) fn replaced_peers(&self, broadcasts: &BroadcastStore) -> Vec<GossipPeer> {
        let metadata = |entry: &MemberEntry| broadcasts.metadata(entry.peer.key).cloned();
        let live = self.iter().filter(|it| it.active).filter_map(metadata).map(|it| FoldedName::new(&it.name));
        let live: std::collections::BTreeSet<FoldedName> = live.collect();
        let downtime = self.iter().filter(|it| !it.active);
        downtime
            .filter(|it| metadata(it).is_some_and(|metadata| live.contains(&FoldedName::new(&metadata.name))))
            .map(|it| it.peer)
            .collect()
    }

    /// Builds the published list. Omits members without metadata. Of several members with the same name, includes only
    /// the live one, or the most senior live one. Omits servers of another cluster, introduced by an agent that joined
    /// both, so that they are not mistaken for ours.
    pub(crate) fn visible_members(&self, broadcasts: &BroadcastStore) -> VisibleMembers {
        let mut by_name: BTreeMap<FoldedName, (&MemberEntry, GossipMember)> = BTreeMap::new();
        let mut shown = VisibleMembers::default();
        for entry in self.iter() {
            let Some(metadata) = broadcasts.metadata(entry.peer.key) else { continue };
            if broadcasts.own_metadata().conflicting_clusters(metadata).is_some() {
                shown.other_clusters.extend(entry.active.then(|| build_member(entry, metadata)));
                continue;
            }

            let candidate = (entry, build_member(entry, metadata));
            let name = FoldedName::new(&metadata.name);
            let Some(holder) = by_name.remove(&name) else {
                by_name.insert(name, candidate);
                continue;
            };

            let (first, hidden) =
                if self.precedes(&candidate, &holder) { (candidate, holder) } else { (holder, candidate) };
            if is_present(&hidden.1) && hidden.1.address != first.1.address {
                shown.conflicts.push(MemberNameConflict { shown: first.1.clone(), hidden: hidden.1 });
            }
            by_name.insert(name, first);
        }
        shown.members = by_name.into_values().map(|(_, member)| member).collect();
        shown
    }

    /// Returns whether `one` is published instead of the same-named `two`. A live member wins; between two live
    /// members, the one at the registered address, then the more senior; between two departed members, the later
    /// generation.
    fn precedes(&self, one: &(&MemberEntry, GossipMember), two: &(&MemberEntry, GossipMember)) -> bool {
        let rank = |(entry, member): &(&MemberEntry, GossipMember)| {
            (!self.is_registered_at(&member.name, member.address), entry.seniority())
        };
        match (is_present(&one.1), is_present(&two.1)) {
            (true, true) => rank(one) < rank(two),
            (false, false) => one.0.peer.generation > two.0.peer.generation,
            (one, _) => one,
        }
    }

    fn insert_entry(&mut self, entry: MemberEntry) {
        self.active += usize::from(entry.active);
        if let Some(before) = self.entries.insert(entry.peer.key, entry) {
            self.active -= usize::from(before.active);
        }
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
mod tests {
    use tribune_core::DatacenterName;

    use super::*;
    use crate::member::CLUSTER_TAG;

    const HORIZON: GossipVersion = GossipVersion::new(1 << 42);

    fn metadata(name: &str, id: &str) -> MemberMetadata {
        let datacenter = DatacenterName::new("dc1").unwrap();
        MemberMetadata {
            name: name.into(),
            id: id.into(),
            datacenter,
            tags: Default::default(),
            leaving: false,
            version: GossipVersion::new(1),
        }
    }

    fn peer(name: &str, id: &str, generation: u64) -> GossipPeer {
        let address = SocketAddr::from(([10, 0, 0, 1], generation as u16));
        GossipPeer { key: MemberKey::of(name, id), address, generation: GossipVersion::new(generation) }
    }

    fn statuses(member_list: &MemberList, broadcasts: &BroadcastStore) -> Vec<String> {
        let shown = member_list.visible_members(broadcasts).members;
        shown.iter().map(|member| format!("{} {} {}", member.name, member.id, member.status)).collect()
    }

    #[test]
    fn member_is_visible_once_metadata_arrives() {
        let mut broadcasts = BroadcastStore::new(metadata("me", "0"), 0, HORIZON);
        let mut member_list = MemberList::default();
        member_list.mark_up(peer("me", "0", 1), Instant::now());
        member_list.mark_up(peer("a", "1", 1), Instant::now());
        assert_eq!(statuses(&member_list, &broadcasts), ["me 0 alive"]);
        broadcasts.accept_metadata(metadata("a", "1"));
        assert_eq!(statuses(&member_list, &broadcasts), ["a 1 alive", "me 0 alive"]);
        assert_eq!(member_list.active_count(), 2);
    }

    #[test]
    fn left_and_failed_members_are_distinguished() {
        let now = Instant::now();
        let mut broadcasts = BroadcastStore::new(metadata("me", "0"), 0, HORIZON);
        let mut member_list = MemberList::default();
        for (name, leaving) in [("a", false), ("b", true), ("c", false)] {
            broadcasts.accept_metadata(MemberMetadata { leaving, ..metadata(name, "1") });
            member_list.mark_up(peer(name, "1", 1), now);
        }
        assert_eq!(statuses(&member_list, &broadcasts), ["a 1 alive", "b 1 leaving", "c 1 alive"]);

        for name in ["a", "b", "c"] {
            assert!(member_list.mark_down(peer(name, "1", 1), now));
        }
        assert!(!member_list.mark_down(peer("a", "1", 1), now));
        assert!(member_list.force_leave(MemberKey::of("c", "1"), GossipVersion::new(1), now));
        assert!(!member_list.force_leave(MemberKey::of("c", "1"), GossipVersion::new(1), now));
        assert_eq!(statuses(&member_list, &broadcasts), ["a 1 failed", "b 1 left", "c 1 left"]);
        assert_eq!(member_list.active_count(), 0);

        let hour = Duration::from_secs(3600);
        let overdue = |hours| member_list.expired_peers(now + hour * hours, &broadcasts, hour * 72, hour * 24).len();
        assert_eq!([23, 24, 71, 72].map(overdue), [0, 2, 2, 3]);
    }

    #[test]
    fn live_member_replaces_failed_one_of_same_name() {
        let now = Instant::now();
        let mut broadcasts = BroadcastStore::new(metadata("me", "0"), 0, HORIZON);
        let mut member_list = MemberList::default();
        for (id, generation) in [("1", 1), ("2", 2)] {
            broadcasts.accept_metadata(metadata("web", id));
            member_list.mark_up(peer("web", id, generation), now);
        }
        let shown = member_list.visible_members(&broadcasts);
        let conflicts = shown.conflicts;
        assert_eq!((shown.members[0].id.as_str(), conflicts.len()), ("1", 1), "two living: the older stays");
        assert_eq!(conflicts[0].hidden.id, "2");
        member_list.mark_down(peer("web", "1", 1), now);
        assert_eq!(statuses(&member_list, &broadcasts), ["web 2 alive"]);
        assert_eq!(member_list.replaced_peers(&broadcasts), [peer("web", "1", 1)]);
    }

    #[test]
    fn duplicate_name_at_same_address_is_no_conflict() {
        let mut broadcasts = BroadcastStore::new(metadata("me", "0"), 0, HORIZON);
        let mut member_list = MemberList::default();
        for (id, generation) in [("9", 1), ("2", 2)] {
            broadcasts.accept_metadata(metadata("web", id));
            let address = SocketAddr::from(([10, 0, 0, 1], 8301));
            member_list.mark_up(GossipPeer { address, ..peer("web", id, generation) }, Instant::now());
        }
        let shown = member_list.visible_members(&broadcasts);
        assert_eq!((shown.members[0].id.as_str(), shown.conflicts), ("9", vec![]));
    }

    #[test]
    fn registered_address_wins_name_conflict() {
        let mut broadcasts = BroadcastStore::new(metadata("me", "0"), 0, HORIZON);
        let now = Instant::now();
        let mut member_list = MemberList::default();
        let later = GossipPeer { address: SocketAddr::from(([10, 0, 0, 2], 1)), ..peer("web", "2", 1) };
        member_list.mark_up(peer("web", "1", 9), now);
        member_list.mark_up(later, now + Duration::from_secs(1));
        broadcasts.accept_metadata(metadata("web", "1"));
        broadcasts.accept_metadata(metadata("web", "2"));
        assert_eq!(statuses(&member_list, &broadcasts), ["web 1 alive"]);
        member_list.set_registered_addresses([(FoldedName::new("web"), later.address.ip())].into());
        assert_eq!(statuses(&member_list, &broadcasts), ["web 2 alive"]);
    }

    #[test]
    fn server_of_another_cluster_is_excluded_without_conflict() {
        let server = |name: &str, id: &str, cluster: &str| {
            let tags = std::collections::BTreeMap::from([(CLUSTER_TAG.to_owned(), cluster.to_owned())]);
            MemberMetadata { tags: tags.into(), ..metadata(name, id) }
        };
        let mut broadcasts = BroadcastStore::new(server("me", "0", "aa"), 0, HORIZON);
        let mut member_list = MemberList::default();
        let members = [server("web", "1", "bb"), server("web", "2", "aa"), metadata("agent", "3")];
        for (member, generation) in members.into_iter().zip(1..) {
            member_list.mark_up(peer(&member.name, &member.id, generation), Instant::now());
            broadcasts.accept_metadata(member);
        }
        assert_eq!(statuses(&member_list, &broadcasts), ["agent 3 alive", "web 2 alive"]);

        let shown = member_list.visible_members(&broadcasts);
        assert_eq!(
            (shown.other_clusters[0].id.as_str(), shown.other_clusters.len(), shown.conflicts),
            ("1", 1, vec![])
        );

        // A node without a cluster sees all.
        broadcasts.set_own_metadata(metadata("me", "0"));
        assert_eq!(member_list.visible_members(&broadcasts).other_clusters, []);
    }

    #[test]
    fn round_trips_are_smoothed() {
        let mut member_list = MemberList::default();
        let it = peer("a", "1", 1);
        member_list.mark_up(it, Instant::now());
        member_list.record_round_trip(it.key, Duration::from_millis(10));
        member_list.record_round_trip(it.key, Duration::from_millis(50));
        assert_eq!(member_list.get(it.key).unwrap().round_trip, Some(Duration::from_millis(20)));
    }
}
