//! Push-pull, the full state exchange: the initiating side, and the state merge that both sides perform.

use std::collections::BTreeMap;

use foca::{Member, State};
use tokio::time::{Duration, Instant};

use super::admission::EVICTION_THRESHOLD;
use super::exchanges::PendingExchange;
use super::{BROADCASTS_MAX, GossipEngine};
use crate::member::{GossipPeer, MemberKey, MemberMetadata, MemberStatus};
use crate::pool::PushPullOutcome;
use crate::wire::{
    GossipRequest, GossipResponse, MEMBERS_MAX, PeerRecord, PeerState, PushPullPurpose, PushPullRequest,
    PushPullResponse,
};

/// Maximum number of changes from one push-pull to broadcast. Each is compared with the whole queue, so thousands would
/// stall the loop. Later push-pulls propagate the rest.
const BROADCAST_CHANGES_MAX: usize = 1024;

/// Maximum number of changes merged from an inbound request. foca scans all members for each change, and an unsolicited
/// request must not monopolize the loop. The rest arrive in a push-pull that this node initiates.
pub(crate) const CHANGES_PER_REQUEST_MAX: usize = 2048;

impl GossipEngine {
    /// Returns the records of all known members except this node.
    pub(super) fn member_records(&self, now: Instant) -> Vec<PeerRecord> {
        let broadcasts = self.broadcasts.lock();
        let own = self.own_peer().key;
        let others = self.foca.iter_membership_state().filter(|member| member.id().key != own);
        let record = |member: &Member<GossipPeer>| {
            let peer = *member.id();
            let entry = self.member_list.get(peer.key);
            let (state, seconds) = match member.state() {
                State::Alive => (PeerState::Alive, 0),
                State::Suspect => (PeerState::Suspect, 0),
                State::Down => {
                    let leaving = broadcasts.metadata(peer.key).is_some_and(|metadata| metadata.leaving);
                    let entry = entry.filter(|entry| !entry.active)?;
                    let left = entry.status(leaving) == MemberStatus::Left;
                    // Round up, because an age that shrinks with each hop would never reach the timeout.
                    let seconds = now.duration_since(entry.since).as_secs() + 1;
                    (if left { PeerState::Left } else { PeerState::Failed }, u32::try_from(seconds).unwrap_or(u32::MAX))
                }
            };
            let version = broadcasts.metadata_version(peer.key);
            Some(PeerRecord { peer, incarnation: member.incarnation(), state, version, seconds })
        };
        others.filter_map(record).take(MEMBERS_MAX).collect()
    }

    pub(super) fn push_pull_request(&self, purpose: PushPullPurpose, now: Instant) -> PushPullRequest {
        let records = self.member_records(now);
        let broadcasts = self.broadcasts.lock();
        PushPullRequest {
            purpose,
            from: self.own_peer(),
            metadata: MemberMetadata::clone(broadcasts.own_metadata()),
            records,
            lamport: broadcasts.event_log().lamport_clock(),
            events: broadcasts.event_log().event_keys(),
        }
    }

    /// Handles the response to a push-pull.
    pub(super) fn finish_push_pull(
        &mut self,
        response: Result<GossipResponse, String>,
        now: Instant,
    ) -> Result<PushPullOutcome, String> {
        let GossipResponse::Sync(response) = response? else {
            return Err("unexpected response type".into());
        };
        if self.leaving.started {
            return Err("this agent is leaving".into());
        }
        if response.from == self.own_peer() {
            return Ok(PushPullOutcome::OwnAddress);
        }

        self.check_response(&response)?;
        let PushPullResponse {
            from,
            metadata,
            records,
            newer_metadata,
            wanted,
            lamport,
            events,
            events_wanted,
            keyring,
        } = *response;

        // A node that is just joining does not rebroadcast, because the other members already have this state.
        let spread = !self.is_joining && self.member_list.active_count() > 1;
        if let Some(keys) = keyring {
            let shared = self.shared.clone();
            self.file_writes.spawn(async move { shared.catch_up_keyring(&keys).await });
        }

        self.is_joining = !spread;
        self.mark_alive(from, metadata, now);
        self.merge_metadata(newer_metadata);
        let mut broadcasts = self.broadcasts.lock();
        if broadcasts.event_log().has_joined() {
            // After a partition, this node receives the events that it missed.
            broadcasts.event_log_mut().witness(lamport);
        } else {
            broadcasts.event_log_mut().record_join(lamport);
        }

        for event in events {
            broadcasts.take_event(event);
        }
        drop(broadcasts);
        self.merge_records(&records, MEMBERS_MAX, spread, now);
        self.is_joining = false;
        self.send_missing(from, &wanted, &events_wanted);
        Ok(PushPullOutcome::Joined)
    }

    /// Checks that this node may share a pool with the peer.
    fn check_response(&self, response: &PushPullResponse) -> Result<(), String> {
        let broadcasts = self.broadcasts.lock();
        let own = broadcasts.own_metadata();
        if response.metadata.key() != response.from.key || response.metadata.check_size().is_err() {
            return Err("inconsistent push-pull response".into());
        }
        let refusal = self.shared.allowed_networks.refusal(response.from.address.ip());
        refusal.or_else(|| self.shared.incompatibility(own, &response.metadata)).map_or(Ok(()), Err)
    }

    /// Sends the metadata and events that the peer lacks.
    fn send_missing(&mut self, to: GossipPeer, wanted: &[MemberKey], events_wanted: &[u64]) {
        let broadcasts = self.broadcasts.lock();
        let metadata: Vec<MemberMetadata> =
            wanted.iter().filter_map(|key| broadcasts.metadata(*key)).map(|it| MemberMetadata::clone(it)).collect();
        let events = broadcasts.event_log().events_by_key(events_wanted);
        drop(broadcasts);
        if metadata.is_empty() && events.is_empty() {
            return;
        }
        let to = to.address;
        let wait = self.push_pull_timeout();
        self.start_exchange(PendingExchange::PushMetadata, to, GossipRequest::Push { metadata, events }, wait);
    }

    /// Marks a push-pull peer as alive and broadcasts its metadata if it is new.
    pub(super) fn mark_alive(&mut self, peer: GossipPeer, metadata: MemberMetadata, now: Instant) {
        if self.broadcasts.lock().accept_metadata(metadata.clone()) {
            self.broadcast_metadata(&metadata);
        }
        self.apply_changes([Member::alive(peer)], true, now);
    }

    /// Merges metadata about other members. New metadata about a known member is broadcast so that it also reaches that
    /// member, which refutes it if it is false.
    pub(super) fn merge_metadata(&mut self, newer_metadata: Vec<MemberMetadata>) {
        for metadata in newer_metadata {
            let mut broadcasts = self.broadcasts.lock();
            let known = broadcasts.metadata(metadata.key()).is_some();
            let is_new = broadcasts.accept_metadata(metadata.clone());
            drop(broadcasts);
            if known && is_new && self.foca.custom_broadcast_backlog() < BROADCASTS_MAX {
                self.broadcast_metadata(&metadata);
            }
        }
    }

    /// Merges the peer's member records, applying at most `changes_max` changes.
    pub(super) fn merge_records(&mut self, records: &[PeerRecord], changes_max: usize, spread: bool, now: Instant) {
        let known: BTreeMap<MemberKey, (GossipPeer, u16, State)> = self
            .foca
            .iter_membership_state()
            .map(|member| (member.id().key, (*member.id(), member.incarnation(), member.state())))
            .collect();
        let horizon = self.horizon.at(now);
        let mut changes = Vec::new();
        let mut contested = Vec::new();
        let mut left = Vec::new();
        let mut unknown = 0;
        let mut left_over = false;
        for record in records.iter().take(MEMBERS_MAX) {
            let peer = record.peer;
            if peer.generation > horizon || !self.shared.allowed_networks.admits(peer.address.ip()) {
                continue;
            }
            if peer.key == self.own_peer().key {
                self.refute_record(*record, now);
                continue;
            }

            let local = known.get(&peer.key).copied();
            match (record.state, local) {
                (PeerState::Alive | PeerState::Suspect, None) if self.member_list.len() + unknown >= MEMBERS_MAX => {}
                // Skip unchanged records, the common case, because foca would search for each one.
                (PeerState::Alive, Some(known)) if known == (peer, record.incarnation, State::Alive) => {}
                (PeerState::Failed | PeerState::Left, Some((same, _, State::Down))) if same == peer => {
                    left.extend((record.state == PeerState::Left).then_some(peer));
                }
                _ if changes.len() >= changes_max => left_over = true,
                (PeerState::Alive, None) => {
                    unknown += 1;
                    changes.push(Member::new(peer, record.incarnation, State::Alive));
                }
                (PeerState::Alive, _) => changes.push(Member::new(peer, record.incarnation, State::Alive)),
                (PeerState::Suspect, _) => changes.push(Member::new(peer, record.incarnation, State::Suspect)),
                // Only one side has declared it failed, so probe it before accepting that.
                (PeerState::Failed, Some((same, incarnation, State::Alive | State::Suspect))) if same == peer => {
                    let incarnation = incarnation.max(record.incarnation);
                    changes.push(Member::new(peer, incarnation, State::Suspect));
                    contested.push((peer, incarnation));
                }
                (PeerState::Failed | PeerState::Left, Some(_)) => {
                    changes.push(Member::new(peer, record.incarnation, State::Down));
                    left.extend((record.state == PeerState::Left).then_some(peer));
                }
                (PeerState::Failed | PeerState::Left, None)
                    if self.member_list.len() + unknown >= EVICTION_THRESHOLD => {}
                (PeerState::Failed | PeerState::Left, None) => {
                    changes.extend(self.add_departed_member(*record, now));
                }
            }
        }

        let not_spread = changes.split_off(changes.len().min(BROADCAST_CHANGES_MAX));
        self.apply_changes(changes, spread, now);
        self.apply_changes(not_spread, false, now);
        self.suspect_contested_members(contested, now);
        self.mark_members_left(left, now);

        if unknown > 0 || left_over {
            self.plan_catch_up(now);
        }
    }

    /// Suspects the members that only the peer has declared failed, each at the given incarnation.
    fn suspect_contested_members(&mut self, contested: Vec<(GossipPeer, u16)>, now: Instant) {
        for (peer, incarnation) in contested {
            self.suspect_member(peer, incarnation, now);
        }
    }

    /// Records that these members have left, if they count as failed.
    fn mark_members_left(&mut self, left: Vec<GossipPeer>, now: Instant) {
        for peer in left {
            // A member that left keeps its original leave time, even if the record is received repeatedly.
            if self.member_status(peer.key) == Some(MemberStatus::Failed) {
                self.dirty |= self.member_list.force_leave(peer.key, peer.generation, now);
            }
        }
    }

    pub(super) fn member_status(&self, key: MemberKey) -> Option<MemberStatus> {
        let leaving = self.broadcasts.lock().metadata(key).is_some_and(|metadata| metadata.leaving);
        self.member_list.get(key).map(|entry| entry.status(leaving))
    }

    /// Adds a member that departed before this node learned of it. It is retained no longer than on other nodes.
    fn add_departed_member(&mut self, record: PeerRecord, now: Instant) -> Option<Member<GossipPeer>> {
        let downtime = Duration::from_secs(u64::from(record.seconds));
        let left = record.state == PeerState::Left;
        let bound = if left { self.left_timeout } else { self.reconnect_timeout };
        let pruned = self.broadcasts.lock().is_pruned(record.peer);
        if downtime >= bound || pruned {
            return None;
        }
        self.member_list.add_departed(record.peer, left, now.checked_sub(downtime).unwrap_or(now), now);
        self.dirty = true;
        Some(Member::new(record.peer, record.incarnation, State::Down))
    }
}
