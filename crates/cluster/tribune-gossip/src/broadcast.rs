//! Broadcasts other than membership updates: metadata, user events and force-leaves. Deduplicates them so that this
//! node queues each one once; foca owns the queue itself. Performs no I/O.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use foca::{BroadcastHandler, Invalidates};
use metrics::Histogram;
use parking_lot::Mutex;
use tribune_core::coordinate::Coordinate;

use crate::event::{UserEvent, UserEventLog};
use crate::member::{GossipPeer, MemberKey, MemberMetadata};
use crate::version::GossipVersion;
use crate::wire::{GossipBroadcast, MEMBERS_MAX, decode_message};

/// Metadata up to this size is broadcast in full. Above it, only the version is broadcast, and peers fetch it.
pub(crate) const METADATA_BYTES_IN_PACKET: usize = 700;

/// An action that the engine loop must take in response to a broadcast.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum BroadcastEffect {
    /// A member's metadata changed.
    MetadataChanged(MemberKey),
    /// The tags of a known member changed.
    TagsChanged,
    /// Newer metadata must be fetched, preferably from the member that announced it.
    FetchMetadata { key: MemberKey, from: MemberKey },
    /// Another member holds conflicting metadata about this node, with a version at least as high as the local one.
    RefuteMetadata { version: GossipVersion },
    /// The metadata would change a member's role, so that member must confirm it.
    DisputeMetadata(Box<MemberMetadata>),
    /// A new event was stored.
    EventAdded,
    /// A failed member was forced to leave.
    ForceLeave { peer: GossipPeer, prune: bool },
}

/// The changes to a member's metadata that require confirmation by that member.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GuardedMetadata {
    pub(crate) role_tags: &'static [&'static str],
    pub(crate) harmful_tags: &'static [(&'static str, &'static str)],
    pub(crate) departures: bool,
}

impl GuardedMetadata {
    fn are_changed(self, known: &MemberMetadata, claimed: &MemberMetadata) -> bool {
        let has_tag = |metadata: &MemberMetadata, (name, value): (&str, &str)| {
            metadata.tags.get(name).map(String::as_str) == Some(value)
        };
        (&known.name, &known.datacenter) != (&claimed.name, &claimed.datacenter)
            || self.role_tags.iter().any(|tag| known.tags.get(*tag) != claimed.tags.get(*tag))
            || self.harmful_tags.iter().any(|tag| has_tag(claimed, *tag) && !has_tag(known, *tag))
            || (self.departures && claimed.leaving && !known.leaving)
    }
}

/// A force-leave of one member. The order of the fields defines which is newer: a later generation, and within one
/// generation, the force-leave that prunes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ForceLeaveRecord {
    generation: GossipVersion,
    is_pruned: bool,
}

/// The local state of all broadcast data.
#[derive(Debug)]
pub(crate) struct BroadcastStore {
    own_metadata: Arc<MemberMetadata>,
    own_key: MemberKey,
    pub(crate) guarded: GuardedMetadata,
    metadata: BTreeMap<MemberKey, Arc<MemberMetadata>>,
    /// Versions that were announced but not yet fetched.
    announced_versions: BTreeMap<MemberKey, GossipVersion>,
    /// The newest force-leave of each member.
    force_left: BTreeMap<MemberKey, ForceLeaveRecord>,
    /// The highest accepted version.
    horizon: GossipVersion,
    /// Free slots in the broadcast queue. Push-pull propagates anything that does not fit.
    queue_room: usize,
    events: UserEventLog,
    effects: Vec<BroadcastEffect>,
    /// The coordinate in the packet that is being handled.
    pub(crate) reported_coordinate: Option<Coordinate>,
}

impl BroadcastStore {
    pub(crate) fn new(own: MemberMetadata, clock: u64, horizon: GossipVersion) -> Self {
        Self {
            own_key: own.key(),
            own_metadata: Arc::new(own),
            guarded: GuardedMetadata::default(),
            metadata: BTreeMap::new(),
            announced_versions: BTreeMap::new(),
            force_left: BTreeMap::new(),
            horizon,
            queue_room: usize::MAX,
            events: UserEventLog::new(clock, horizon.get()),
            effects: Vec::new(),
            reported_coordinate: None,
        }
    }

    pub(crate) fn own_metadata(&self) -> &Arc<MemberMetadata> {
        &self.own_metadata
    }

    pub(crate) fn set_own_metadata(&mut self, metadata: MemberMetadata) {
        self.own_metadata = Arc::new(metadata);
    }

    pub(crate) fn metadata(&self, key: MemberKey) -> Option<&Arc<MemberMetadata>> {
        if key == self.own_key { Some(&self.own_metadata) } else { self.metadata.get(&key) }
    }

    pub(crate) fn metadata_version(&self, key: MemberKey) -> GossipVersion {
        self.metadata(key).map_or_else(GossipVersion::default, |metadata| metadata.version)
    }

    pub(crate) fn event_log(&self) -> &UserEventLog {
        &self.events
    }

    pub(crate) fn event_log_mut(&mut self) -> &mut UserEventLog {
        &mut self.events
    }

    /// Returns and clears the effects accumulated since the last call.
    pub(crate) fn take_effects(&mut self) -> Vec<BroadcastEffect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns the number of other members tracked, measured as the size of the largest map.
    pub(crate) fn len(&self) -> usize {
        self.metadata.len().max(self.announced_versions.len()).max(self.force_left.len())
    }

    /// Removes all data about a member.
    pub(crate) fn forget_member(&mut self, key: MemberKey) {
        self.metadata.remove(&key);
        self.announced_versions.remove(&key);
        self.force_left.remove(&key);
    }

    /// Removes all data about members for which `known` returns false.
    pub(crate) fn retain_members(&mut self, known: impl Fn(MemberKey) -> bool) {
        self.metadata.retain(|key, _| known(*key));
        self.announced_versions.retain(|key, _| known(*key));
        self.force_left.retain(|key, _| known(*key));
    }

    /// Stores metadata from any source, unless it needs confirmation by its member. Returns whether it is new.
    pub(crate) fn accept_metadata(&mut self, metadata: MemberMetadata) -> bool {
        let older = self.metadata.get(&metadata.key()).filter(|known| known.version < metadata.version);
        if !older.is_some_and(|known| self.guarded.are_changed(known, &metadata)) {
            return self.accept_confirmed_metadata(metadata);
        }
        if metadata.version <= self.horizon && metadata.check_size().is_ok() {
            self.effects.push(BroadcastEffect::DisputeMetadata(Box::new(metadata)));
        }
        false
    }

    /// Stores metadata that needs no confirmation. Returns whether it is new.
    pub(crate) fn accept_confirmed_metadata(&mut self, metadata: MemberMetadata) -> bool {
        let key = metadata.key();
        if metadata.version > self.horizon {
            return false;
        }
        if key == self.own_key {
            if metadata.version >= self.own_metadata.version && metadata != *self.own_metadata {
                self.effects.push(BroadcastEffect::RefuteMetadata { version: metadata.version });
            }
            return false;
        }

        let unknown = !self.metadata.contains_key(&key);
        if metadata.version <= self.metadata_version(key)
            || metadata.check_size().is_err()
            || (unknown && self.metadata.len() >= MEMBERS_MAX)
        {
            return false;
        }
        if self.metadata.get(&key).is_some_and(|known| known.tags != metadata.tags) {
            self.effects.push(BroadcastEffect::TagsChanged);
        }

        self.metadata.insert(key, Arc::new(metadata));
        self.announced_versions.remove(&key);
        self.effects.push(BroadcastEffect::MetadataChanged(key));
        true
    }

    /// Stores an event. Returns whether it is new.
    pub(crate) fn take_event(&mut self, event: UserEvent) -> bool {
        let new = self.events.insert_event(event);
        if new {
            self.effects.push(BroadcastEffect::EventAdded);
        }
        new
    }

    fn receive_broadcast(&mut self, broadcast: GossipBroadcast, from: MemberKey) -> Option<BroadcastKey> {
        let topic = broadcast.broadcast_key();
        let new = match broadcast {
            GossipBroadcast::Metadata(metadata) => self.accept_metadata(metadata),
            GossipBroadcast::Newer { version, .. } if version > self.horizon => false,
            GossipBroadcast::Newer { key, version } if key == self.own_key => {
                // The announcement is false, because this node is the authority on its own version.
                if version > self.own_metadata.version {
                    self.effects.push(BroadcastEffect::RefuteMetadata { version });
                }
                false
            }
            GossipBroadcast::Newer { key, version } => {
                let noticed = self.announced_versions.get(&key).copied().unwrap_or_default();
                let newer =
                    version > self.metadata_version(key).max(noticed) && self.announced_versions.len() < MEMBERS_MAX;
                if newer {
                    self.announced_versions.insert(key, version);
                    self.effects.push(BroadcastEffect::FetchMetadata { key, from });
                }
                newer
            }
            // Until the pool's clock is known, we cannot determine whether the event predates the join. Push-pull
            // delivers it again.
            GossipBroadcast::Event(event) => self.events.has_joined() && self.take_event(event),
            GossipBroadcast::ForceLeave { peer, prune } => self.take_force_leave(peer, prune),
            GossipBroadcast::Coordinate(coordinate) => {
                self.reported_coordinate = Some(coordinate);
                false
            }
        };
        if new && self.queue_room > 0 { topic } else { None }
    }

    /// Records a force-leave. Returns whether it is new.
    pub(crate) fn take_force_leave(&mut self, peer: GossipPeer, prune: bool) -> bool {
        let known = self.force_left.get(&peer.key).copied().unwrap_or_default();
        let record = ForceLeaveRecord { generation: peer.generation, is_pruned: prune };
        if record <= known || peer.generation > self.horizon || self.force_left.len() >= MEMBERS_MAX {
            return false;
        }
        self.force_left.insert(peer.key, record);
        self.effects.push(BroadcastEffect::ForceLeave { peer, prune });
        true
    }

    /// Returns the identity to use in a force-leave issued by this node. If a forged force-leave named a generation
    /// that the member never had, uses the next generation, because peers would otherwise discard ours as stale.
    pub(crate) fn force_leave_target(&self, peer: GossipPeer) -> GossipPeer {
        let known = self.force_left.get(&peer.key).map(|record| record.generation);
        match known.filter(|generation| *generation > peer.generation) {
            Some(generation) => GossipPeer { generation: generation.next(), ..peer },
            None => peer,
        }
    }

    /// Returns whether this generation of a member was pruned.
    pub(crate) fn is_pruned(&self, peer: GossipPeer) -> bool {
        self.force_left.get(&peer.key).is_some_and(|record| record.is_pruned && peer.generation <= record.generation)
    }

    /// Returns the members for which a newer version of their metadata was announced.
    pub(crate) fn announced_members(&self) -> impl Iterator<Item = MemberKey> {
        self.announced_versions.keys().copied()
    }

    /// Advances the horizon as time passes.
    pub(crate) fn set_horizon(&mut self, horizon: GossipVersion) {
        self.horizon = horizon;
        self.events.set_clock_max(horizon.get());
    }

    /// Sets how many more broadcasts may be queued.
    pub(crate) fn set_queue_room(&mut self, room: usize) {
        self.queue_room = room;
    }
}

impl GossipBroadcast {
    /// Returns `None` for what is never queued.
    fn broadcast_key(&self) -> Option<BroadcastKey> {
        Some(match self {
            Self::Metadata(metadata) => BroadcastKey::Metadata(metadata.key(), metadata.version),
            Self::Newer { key, version } => BroadcastKey::Metadata(*key, *version),
            Self::Event(event) => BroadcastKey::Event(event.key()),
            Self::ForceLeave { peer, .. } => BroadcastKey::ForceLeave(peer.key, peer.generation),
            Self::Coordinate(_) => return None,
        })
    }
}

/// The subject of a broadcast. A newer broadcast with the same subject replaces it in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BroadcastKey {
    Metadata(MemberKey, GossipVersion),
    Event(u64),
    ForceLeave(MemberKey, GossipVersion),
}

impl Invalidates for BroadcastKey {
    fn invalidates(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Metadata(one, version), Self::Metadata(two, older)) => one == two && version >= older,
            (Self::ForceLeave(one, generation), Self::ForceLeave(two, older)) => one == two && generation >= older,
            (Self::Event(one), Self::Event(two)) => one == two,
            _ => false,
        }
    }
}

/// foca's handler for received broadcasts. Shares the store with the engine loop; both run in one task, so the lock is
/// never contended.
#[derive(Debug, Clone)]
pub(crate) struct BroadcastReceiver {
    pub(crate) store: Arc<Mutex<BroadcastStore>>,
    /// Sizes of broadcasts received from other members.
    pub(crate) received: Histogram,
}

impl BroadcastHandler<GossipPeer> for BroadcastReceiver {
    type Key = BroadcastKey;
    type Error = Infallible;

    fn receive_item(&mut self, data: &[u8], sender: Option<&GossipPeer>) -> Result<Option<BroadcastKey>, Infallible> {
        // Skip unknown broadcast types, which come from newer versions. The rest of the packet is still processed.
        let Some(broadcast) = decode_message::<GossipBroadcast>(data) else { return Ok(None) };
        match sender {
            Some(sender) => {
                if !matches!(broadcast, GossipBroadcast::Coordinate(_)) {
                    self.received.record(data.len() as f64);
                }
                Ok(self.store.lock().receive_broadcast(broadcast, sender.key))
            }
            // Local broadcasts are always new.
            None => Ok(broadcast.broadcast_key()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tribune_core::DatacenterName;

    use super::*;
    use crate::wire::encode_message;

    fn metadata(name: &str, version: u64) -> MemberMetadata {
        let datacenter = DatacenterName::new("dc1").unwrap();
        MemberMetadata {
            name: name.into(),
            id: "1".into(),
            datacenter,
            tags: Arc::default(),
            leaving: false,
            version: GossipVersion::new(version),
        }
    }

    fn peer(name: &str, generation: u64) -> GossipPeer {
        GossipPeer {
            key: MemberKey::of(name, "1"),
            address: SocketAddr::from(([10, 0, 0, 1], 1)),
            generation: GossipVersion::new(generation),
        }
    }

    fn reader() -> BroadcastReceiver {
        let store = BroadcastStore::new(metadata("me", 10), 0, GossipVersion::new(1 << 42));
        BroadcastReceiver { store: Arc::new(Mutex::new(store)), received: Histogram::noop() }
    }

    #[test]
    fn each_broadcast_is_relayed_once() {
        let mut reader = reader();
        reader.store.lock().event_log_mut().record_join(0);
        let sender = peer("b", 1);
        let broadcasts = [
            GossipBroadcast::Metadata(metadata("a", 2)),
            GossipBroadcast::Newer { key: MemberKey::of("c", "1"), version: GossipVersion::new(7) },
            GossipBroadcast::Event(UserEvent { lamport_time: 1, ..UserEvent::new("id", "deploy", b"x".to_vec()) }),
            GossipBroadcast::ForceLeave { peer: peer("d", 3), prune: false },
        ];

        for item in &broadcasts {
            let bytes = encode_message(item);
            assert!(reader.receive_item(&bytes, Some(&sender)).unwrap().is_some(), "{item:?}");
            assert_eq!(reader.receive_item(&bytes, Some(&sender)).unwrap(), None, "{item:?}");
        }
        assert_eq!(reader.store.lock().take_effects().len(), 4);

        let older = encode_message(&GossipBroadcast::Metadata(metadata("a", 1)));
        assert_eq!(reader.receive_item(&older, Some(&sender)).unwrap(), None);
        let newer = encode_message(&GossipBroadcast::Metadata(metadata("a", 3)));
        assert!(reader.receive_item(&newer, Some(&sender)).unwrap().is_some());
    }

    #[test]
    fn gaining_a_harmful_tag_needs_confirmation() {
        let tagged = |value: &str, version| MemberMetadata {
            tags: Arc::new(BTreeMap::from([("sync".to_owned(), value.to_owned())])),
            ..metadata("a", version)
        };
        let reader = reader();
        let mut store = reader.store.lock();
        store.guarded.harmful_tags = &[("sync", "stalled")];
        assert!(store.accept_metadata(metadata("a", 1)));
        assert!(store.accept_metadata(tagged("pending", 2)));
        store.take_effects();

        assert!(!store.accept_metadata(tagged("stalled", 3)));
        assert_eq!(store.take_effects(), [BroadcastEffect::DisputeMetadata(Box::new(tagged("stalled", 3)))]);
        assert!(store.accept_confirmed_metadata(tagged("stalled", 3)));
        assert!(store.accept_metadata(metadata("a", 4)));
    }

    #[test]
    fn forged_own_metadata_is_refuted() {
        let mut reader = reader();
        let mut forged = metadata("me", 11);
        forged.leaving = true;
        let bytes = encode_message(&GossipBroadcast::Metadata(forged));
        assert_eq!(reader.receive_item(&bytes, Some(&peer("b", 1))).unwrap(), None);
        let mut broadcasts = reader.store.lock();
        assert_eq!(broadcasts.take_effects(), [BroadcastEffect::RefuteMetadata { version: GossipVersion::new(11) }]);
        assert!(!broadcasts.own_metadata().leaving);
    }

    #[test]
    fn forged_force_leave_does_not_block_real_one() {
        let mut broadcasts = BroadcastStore::new(metadata("me", 10), 0, GossipVersion::new(1 << 42));
        assert!(!broadcasts.take_force_leave(peer("a", u64::MAX), true));
        assert!(broadcasts.take_force_leave(peer("a", 1 << 41), true));
        let again = broadcasts.force_leave_target(peer("a", 5));
        assert!(broadcasts.take_force_leave(again, false));
        assert_eq!(broadcasts.force_leave_target(peer("b", 5)), peer("b", 5));
    }

    #[test]
    fn malformed_broadcast_is_ignored() {
        let mut reader = reader();
        for bytes in [&[][..], &[9, 9, 9], &[0, 200]] {
            assert_eq!(reader.receive_item(bytes, Some(&peer("b", 1))).unwrap(), None);
        }
        let mut huge = metadata("a", 2);
        huge.name = "n".repeat(600);
        assert_eq!(
            reader.receive_item(&encode_message(&GossipBroadcast::Metadata(huge)), Some(&peer("b", 1))).unwrap(),
            None
        );
    }

    #[test]
    fn newer_broadcast_invalidates_older_of_same_key() {
        let key = MemberKey::of("a", "1");
        let [one, two] = [1, 2].map(GossipVersion::new);
        assert!(BroadcastKey::Metadata(key, two).invalidates(&BroadcastKey::Metadata(key, one)));
        assert!(!BroadcastKey::Metadata(key, one).invalidates(&BroadcastKey::Metadata(key, two)));
        assert!(!BroadcastKey::Metadata(key, one).invalidates(&BroadcastKey::ForceLeave(key, one)));
    }
}
