//! The member list: each member's status, and the time of its last status change. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::FoldedName;

use crate::broadcast::BroadcastStore;
use crate::member::{GossipPeer, MemberKey, MemberStatus};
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
    pub(crate) known_since: Instant,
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

/// All known members, this node included.
#[derive(Debug, Default)]
pub(crate) struct MemberList {
    entries: BTreeMap<MemberKey, MemberEntry>,
    active: usize,
    /// The members whose published form may be outdated.
    changed: BTreeSet<MemberKey>,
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

    /// Records that a member must be published again, for a reason that this list does not see.
    pub(crate) fn mark_changed(&mut self, key: MemberKey) {
        self.changed.insert(key);
    }

    /// Returns and clears the members that changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<MemberKey> {
        std::mem::take(&mut self.changed)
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
        if let Some(entry) = self.entry_mut(peer.key) {
            entry.peer = peer;
        }
    }

    /// Updates this node's own identity after other members had declared it failed.
    pub(crate) fn note_rejoin(&mut self, own: GossipPeer, now: Instant) {
        if let Some(entry) = self.entry_mut(own.key) {
            entry.peer = own;
            entry.since = now;
        }
    }

    /// Forces a failed member to leave. Returns whether its status changed.
    pub(crate) fn force_leave(&mut self, key: MemberKey, generation: GossipVersion, now: Instant) -> bool {
        let dismissed = |entry: &&mut MemberEntry| !entry.active && !entry.left && entry.peer.generation <= generation;
        let Some(entry) = self.entry_mut(key).filter(dismissed) else { return false };
        entry.left = true;
        entry.since = now;
        true
    }

    pub(crate) fn remove(&mut self, key: MemberKey) -> Option<MemberEntry> {
        let entry = self.entries.remove(&key)?;
        self.active -= usize::from(entry.active);
        self.changed.insert(key);
        Some(entry)
    }

    /// Records a round-trip time sample for a member.
    pub(crate) fn record_round_trip(&mut self, key: MemberKey, sample: Duration) {
        if let Some(entry) = self.entry_mut(key) {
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
        self.iter().filter(|entry| !entry.active).filter(overdue).map(|entry| entry.peer).collect()
    }

    /// Returns the departed members that can be removed because a live member has their name.
    pub(crate) fn replaced_peers(&self, broadcasts: &BroadcastStore) -> Vec<GossipPeer> {
        let metadata = |entry: &MemberEntry| broadcasts.metadata(entry.peer.key).cloned();
        let live = self.iter().filter(|it| it.active).filter_map(metadata).map(|it| FoldedName::new(&it.name));
        let live: BTreeSet<FoldedName> = live.collect();
        let downtime = self.iter().filter(|it| !it.active);
        downtime
            .filter(|it| metadata(it).is_some_and(|metadata| live.contains(&FoldedName::new(&metadata.name))))
            .map(|it| it.peer)
            .collect()
    }

    /// Returns up to `count` members that departed at least `age_min` ago: those that left before those that failed,
    /// and the oldest first.
    pub(crate) fn evictable_peers(
        &self,
        count: usize,
        age_min: Duration,
        now: Instant,
        broadcasts: &BroadcastStore,
    ) -> Vec<GossipPeer> {
        let rank = |entry: &MemberEntry| {
            let leaving = broadcasts.metadata(entry.peer.key).is_some_and(|metadata| metadata.leaving);
            (entry.status(leaving) == MemberStatus::Failed, entry.since, entry.peer)
        };
        let departed = self.iter().filter(|entry| !entry.active && now.duration_since(entry.since) >= age_min);
        let mut ranked: Vec<_> = departed.map(rank).collect();
        if count < ranked.len() {
            ranked.select_nth_unstable(count);
        }
        ranked.into_iter().take(count).map(|(_, _, peer)| peer).collect()
    }

    fn entry_mut(&mut self, key: MemberKey) -> Option<&mut MemberEntry> {
        let entry = self.entries.get_mut(&key)?;
        self.changed.insert(key);
        Some(entry)
    }

    fn insert_entry(&mut self, entry: MemberEntry) {
        self.active += usize::from(entry.active);
        self.changed.insert(entry.peer.key);
        if let Some(before) = self.entries.insert(entry.peer.key, entry) {
            self.active -= usize::from(before.active);
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::DatacenterName;

    use super::*;
    use crate::member::{CLUSTER_TAG, MemberMetadata};
    use crate::member_view::MemberView;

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
        let shown = MemberView::rebuild(member_list, broadcasts).snapshot;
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
        let shown = MemberView::rebuild(&member_list, &broadcasts);
        let conflicts = &shown.conflicts;
        assert_eq!(
            (shown.snapshot.get("web").unwrap().id.as_str(), conflicts.len()),
            ("1", 1),
            "two living: the older stays"
        );
        assert_eq!(conflicts["web"].hidden.id, "2");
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
        let shown = MemberView::rebuild(&member_list, &broadcasts);
        assert_eq!((shown.snapshot.get("web").unwrap().id.as_str(), shown.conflicts.len()), ("9", 0));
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

        let shown = MemberView::rebuild(&member_list, &broadcasts);
        let foreign: Vec<&str> = shown.other_clusters.values().map(|member| member.id.as_str()).collect();
        assert_eq!((foreign, shown.conflicts.len()), (vec!["1"], 0));

        // A node without a cluster sees all.
        broadcasts.set_own_metadata(metadata("me", "0"));
        assert_eq!(MemberView::rebuild(&member_list, &broadcasts).other_clusters.len(), 0);
    }

    #[test]
    fn eviction_spares_live_and_recently_departed_members() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let broadcasts = BroadcastStore::new(metadata("me", "0"), 0, HORIZON);
        let mut member_list = MemberList::default();
        member_list.mark_up(peer("live", "1", 1), start);
        for (name, left, since) in [("failed", false, 0), ("later", true, 20), ("early", true, 10), ("new", true, 90)] {
            member_list.add_departed(peer(name, "1", 1), left, at(since), at(since));
        }

        let check = |count, expected: &[&str]| {
            let evicted = member_list.evictable_peers(count, Duration::from_secs(60), at(100), &broadcasts);
            let expected: BTreeSet<GossipPeer> = expected.iter().map(|name| peer(name, "1", 1)).collect();
            assert_eq!(BTreeSet::from_iter(evicted), expected, "{count}");
        };
        check(1, &["early"]);
        check(2, &["early", "later"]);
        check(5, &["early", "later", "failed"]);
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
