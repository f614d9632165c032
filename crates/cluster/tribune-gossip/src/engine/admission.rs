//! Admission control: the only filter in front of foca, which would otherwise add every member it hears about.
//!
//! All members named in packets and exchanges pass through it. It rejects generations that no honest node can have
//! reached, and new members when the pool is full. Naming members in packets is cheap for the sender, so only a limited
//! number are admitted that way until their metadata is known. Changes that contradict a known member are deferred
//! until that member has been probed (see `disputes.rs`).
//!
//! Members that have departed are evicted before the pool is full, so that they never keep a new one out.

use std::collections::BTreeMap;

use foca::{Member, State};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use tracing::{debug, warn};

use super::suspicion::Suspicion;
use super::{CHANGES_PER_REQUEST_MAX, GossipEngine};
use crate::allowed_networks::AllowedNetworks;
use crate::broadcast::BroadcastStore;
use crate::member::{GossipPeer, MemberKey};
use crate::member_list::{MemberEntry, MemberList};
use crate::version::GossipVersion;
use crate::wire::MEMBERS_MAX;

/// Maximum number of members learned from packets for which only the address is known. Metadata is fetched by the
/// hundred several times a second, so a burst of joins normally stays below this; otherwise a catch-up push-pull adds
/// the rest.
const WITHOUT_METADATA_MAX: usize = 1024;

/// Number of members above which departed ones are evicted, and no longer learned from others. The room up to
/// [`MEMBERS_MAX`] holds the new members of one tick.
pub(super) const EVICTION_THRESHOLD: usize = MEMBERS_MAX - CHANGES_PER_REQUEST_MAX;

/// Time for which a departed member is not evicted. In it, a live member refutes a forged departure, and the leader acts
/// on a real one.
const EVICTION_AGE_MIN: Duration = Duration::from_secs(60);

/// Decides which members are passed to the protocol.
pub(super) struct MemberFilter<'a> {
    own: MemberKey,
    member_list: &'a MemberList,
    broadcasts: &'a Mutex<BroadcastStore>,
    suspects: &'a BTreeMap<MemberKey, Suspicion>,
    relays_probes: bool,
    horizon: GossipVersion,
    allowed_networks: &'a AllowedNetworks,
    /// Maximum number of new members to admit.
    room_left: usize,
    pub(super) admitted: usize,
    pub(super) refused: usize,
    /// Changes deferred until their member has been probed.
    pub(super) disputed: Vec<Member<GossipPeer>>,
}

impl MemberFilter<'_> {
    pub(super) fn admits(&mut self, change: &Member<GossipPeer>) -> bool {
        let peer = change.id();
        if !self.allowed_networks.admits(peer.address.ip()) {
            return false;
        }
        if peer.generation > self.horizon {
            self.refused += 1;
            return false;
        }
        if peer.key == self.own {
            return true;
        }

        if let Some(known) = self.member_list.get(peer.key) {
            // The member would refute it through this node, and so look alive to one that cannot reach it.
            if !self.relays_probes && change.state() == State::Suspect {
                return false;
            }
            let is_disputed = self.contradicts(known, change);
            self.disputed.extend(is_disputed.then(|| change.clone()));
            return !is_disputed;
        }

        let admitted = self.admitted < self.room_left;
        self.admitted += usize::from(admitted);
        self.refused += usize::from(!admitted);
        admitted
    }

    /// Returns whether a change moves a member to another address, or declares it gone without local evidence. The
    /// address of a failed member is protected too, because the failure may have been forged.
    fn contradicts(&self, known: &MemberEntry, change: &Member<GossipPeer>) -> bool {
        let peer = *change.id();
        let is_unexpected_departure = || {
            let broadcasts = self.broadcasts.lock();
            let stays = broadcasts.metadata(peer.key).is_some_and(|metadata| !metadata.leaving);
            broadcasts.guarded.departures
                && stays
                && !self.suspects.get(&peer.key).is_some_and(|suspect| suspect.is_confirmed)
        };
        // The protocol ignores earlier generations.
        peer.generation >= known.peer.generation
            && (peer.address != known.peer.address
                || (known.active && change.state() == State::Down && is_unexpected_departure()))
    }
}

impl GossipEngine {
    fn member_filter(&self, now: Instant) -> MemberFilter<'_> {
        // foca also tracks members that the member list has removed.
        let known = self.foca.iter_membership_state().len().max(self.member_list.len());
        MemberFilter {
            own: self.own_peer().key,
            member_list: &self.member_list,
            broadcasts: &self.broadcasts,
            suspects: &self.lifeguard.suspects,
            relays_probes: self.relays_probes,
            allowed_networks: &self.shared.allowed_networks,
            horizon: self.horizon.at(now),
            room_left: MEMBERS_MAX.saturating_sub(known),
            admitted: 0,
            refused: 0,
            disputed: Vec::new(),
        }
    }

    /// Returns the filter for members named in a packet.
    pub(super) fn packet_filter(&self, now: Instant) -> MemberFilter<'_> {
        let filter = self.member_filter(now);
        MemberFilter {
            room_left: filter.room_left.min(WITHOUT_METADATA_MAX.saturating_sub(self.without_metadata)),
            ..filter
        }
    }

    /// Passes the changes that the filter admits to the protocol.
    pub(super) fn apply_changes(
        &mut self,
        members: impl IntoIterator<Item = Member<GossipPeer>>,
        spread: bool,
        now: Instant,
    ) {
        let mut filter = self.member_filter(now);
        let admitted = members.into_iter().filter(|member| filter.admits(member)).collect();
        let MemberFilter { refused, disputed, .. } = filter;
        self.pass_to_protocol(admitted, spread, now);
        self.report_refused_members(refused, now);
        self.dispute_states(disputed, now);
    }

    /// Passes a change to a known member to foca after this node has verified it.
    pub(super) fn apply_confirmed_change(&mut self, change: Member<GossipPeer>, now: Instant) {
        if change.id().generation <= self.horizon.at(now) {
            self.pass_to_protocol(vec![change], true, now);
        }
    }

    fn pass_to_protocol(&mut self, changes: Vec<Member<GossipPeer>>, spread: bool, now: Instant) {
        if let Err(error) = self.foca.apply_many(changes.into_iter(), spread, &mut self.runtime) {
            debug!(%error, "failed to apply membership changes");
        }
        self.drain_protocol(now);
    }

    /// Removes departed members while there are more than [`EVICTION_THRESHOLD`]. Never removes a live one.
    pub(super) fn evict_departed_members(&mut self, now: Instant) {
        let excess = self.member_list.len().saturating_sub(EVICTION_THRESHOLD);
        if excess > 0 {
            let evicted = self.member_list.evictable_peers(excess, EVICTION_AGE_MIN, now, &self.broadcasts.lock());
            self.reap_peers(evicted, now);
        }
    }

    /// Counts members that are known from packets alone.
    pub(super) fn count_newcomers(&mut self, admitted: usize, refused: usize, now: Instant) {
        self.without_metadata += admitted;
        if refused > 0 && self.without_metadata >= WITHOUT_METADATA_MAX {
            self.plan_catch_up(now);
        }
        self.report_refused_members(refused, now);
    }

    /// Counts and logs rejected members.
    fn report_refused_members(&mut self, refused: usize, now: Instant) {
        if refused == 0 {
            return;
        }
        metrics::counter!("memberlist.members_refused", "network" => "lan").increment(refused as u64);
        if let Some(more) = self.throttles.refused.admit((), now) {
            let members = self.member_list.len();
            warn!(
                refused,
                members,
                more,
                "rejected implausible members: too many at once, or with a future generation; anyone can inject \
                 members into an unencrypted pool (see `encrypt`)"
            );
        }
    }

    /// Recounts the members for which only the address is known.
    pub(super) fn recount_without_metadata(&mut self) {
        if self.without_metadata > WITHOUT_METADATA_MAX / 2 {
            let broadcasts = self.broadcasts.lock();
            let members = self.foca.iter_membership_state();
            self.without_metadata = members.filter(|member| broadcasts.metadata(member.id().key).is_none()).count();
        }
    }
}
