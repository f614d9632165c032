//! Handlers for requests from other members, including join admission.
//!
//! An agent that joins with the name or id of a live member is rejected. Liveness is checked with a probe and one
//! retry; a member that responds to neither is replaced.

use foca::{Member, State};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{info, warn};
use tribune_core::FoldedName;

use super::disputes::FINAL_PROBE_TIMEOUT_FACTOR;
use super::exchanges::PendingExchange;
use super::{CHANGES_PER_REQUEST_MAX, GossipEngine};
use crate::member::{GossipPeer, MemberKey, MemberMetadata};
use crate::version::GossipVersion;
use crate::wire::{
    GossipRequest, GossipResponse, METADATA_BATCH_MAX, PushPullPurpose, PushPullRequest, PushPullResponse,
};

/// Maximum bytes of metadata in a push-pull response. The response must stay below
/// [`EXCHANGE_BYTES_MAX`](crate::transport::EXCHANGE_BYTES_MAX) or all joins would fail. The peer fetches the rest.
const NEWER_METADATA_BYTES_MAX: usize = 6 << 20;

/// A push-pull request awaiting a response.
pub(super) struct PendingPushPull {
    pub(super) request: Box<PushPullRequest>,
    /// Whether the request was encrypted with a key that is no longer the primary one.
    pub(super) old_key: bool,
    pub(super) reply: oneshot::Sender<GossipResponse>,
}

/// Whether a push-pull is accepted.
enum JoinDecision {
    Accept,
    Refuse(String),
    /// This member holds the name or id, and is known to be alive.
    Conflict(GossipPeer),
    /// This member holds the name or id and is probed first.
    ProbeHolder(GossipPeer),
}

impl GossipEngine {
    /// Handles a request from another member.
    pub(super) fn handle_request(
        &mut self,
        request: GossipRequest,
        old_key: bool,
        reply: oneshot::Sender<GossipResponse>,
        now: Instant,
    ) {
        if self.leaving.done {
            let _ = reply.send(GossipResponse::Refused("this agent has left the pool".into()));
            return;
        }

        let response = match request {
            GossipRequest::Sync(request) => {
                return self.handle_push_pull(PendingPushPull { request, old_key, reply }, now);
            }
            GossipRequest::Ping { target, suspected } => self.handle_probe(target, suspected, now),
            GossipRequest::Fetch { keys } => {
                let broadcasts = self.broadcasts.lock();
                let known = keys.iter().take(METADATA_BATCH_MAX).filter_map(|key| broadcasts.metadata(*key));
                GossipResponse::Metadata { metadata: known.map(|metadata| MemberMetadata::clone(metadata)).collect() }
            }
            GossipRequest::Push { metadata, events } => {
                self.merge_metadata(metadata);
                let mut broadcasts = self.broadcasts.lock();
                for event in events {
                    broadcasts.take_event(event);
                }
                GossipResponse::Noted
            }
            // The pool handle serves these itself.
            GossipRequest::Challenge
            | GossipRequest::Keyring { .. }
            | GossipRequest::AnnounceKeyring { .. }
            | GossipRequest::SyncCatalog => GossipResponse::Refused("unexpected request type".into()),
        };
        let _ = reply.send(response);
    }

    fn handle_probe(&mut self, target: MemberKey, suspected: Option<u16>, now: Instant) -> GossipResponse {
        if target != self.own_peer().key {
            return GossipResponse::Refused("a different agent is listening at this address".into());
        }
        if let Some(incarnation) = suspected {
            // Apply it as if it had arrived in a packet, so that the refutation is broadcast to all members.
            self.apply_changes([Member::new(self.own_peer(), incarnation, State::Suspect)], true, now);
        }
        GossipResponse::Pong { peer: self.own_peer() }
    }

    fn handle_push_pull(&mut self, held: PendingPushPull, now: Instant) {
        match self.decide_join(&held.request) {
            JoinDecision::Accept => self.accept_push_pull(held, now),
            JoinDecision::Refuse(reason) => self.refuse_join(held, reason, now),
            JoinDecision::Conflict(holder) => self.refuse_conflict(holder, held, now),
            JoinDecision::ProbeHolder(holder) => self.probe_holder(holder, held, false, now),
        }
    }

    /// Probes the member that holds a name or id. The final probe has a longer timeout, because either side may have
    /// been busy.
    fn probe_holder(&mut self, holder: GossipPeer, held: PendingPushPull, last: bool, now: Instant) {
        let request = GossipRequest::Ping { target: holder.key, suspected: None };
        let to = holder.address;
        let wait = self.timing.stream_timeout * if last { FINAL_PROBE_TIMEOUT_FACTOR } else { 1 };
        let exchange = PendingExchange::ProbeHolder { holder, held: Box::new(held), last };
        if let Some(PendingExchange::ProbeHolder { held, .. }) = self.start_exchange(exchange, to, request, wait) {
            self.refuse_join(*held, "this agent is busy; try again".into(), now);
        }
    }

    /// Accepts or rejects a join based on the result of probing the holder.
    pub(super) fn finish_holder_probe(
        &mut self,
        holder: GossipPeer,
        last: bool,
        lives: bool,
        held: PendingPushPull,
        now: Instant,
    ) {
        if lives {
            self.refuse_conflict(holder, held, now);
        } else if last {
            self.replace_holder(holder, held, now);
        } else {
            self.probe_holder(holder, held, true, now);
        }
    }

    /// Refuses an agent that has the name or id of the live `holder`.
    fn refuse_conflict(&mut self, holder: GossipPeer, held: PendingPushPull, now: Instant) {
        let claimant = held.request.from;
        // The key covers the name and the id, which only a copy of a data directory has in common with its original.
        if claimant.key == holder.key && claimant.address != holder.address {
            self.shared.duplicates.lock().record(&held.request.metadata.name, holder.address, claimant.address, now);
        }
        let reason = self.conflict_reason(holder, &held.request);
        self.refuse_join(held, reason, now);
    }

    fn refuse_join(&mut self, held: PendingPushPull, reason: String, now: Instant) {
        if let Some(more) = self.refused_join_throttle.admit((), now) {
            let from = &held.request.metadata.name;
            let address = held.request.from.address;
            warn!(%from, %address, %reason, more, "rejected join request");
        }
        metrics::counter!("serf.member.refused", "network" => "lan").increment(1);
        let _ = held.reply.send(GossipResponse::Refused(reason));
    }

    fn decide_join(&self, request: &PushPullRequest) -> JoinDecision {
        let PushPullRequest { from, metadata, .. } = request;
        if let Some(reason) = self.shared.allowed_networks.refusal(from.address.ip()) {
            return JoinDecision::Refuse(reason);
        }
        if metadata.key() != from.key || metadata.check_size().is_err() {
            return JoinDecision::Refuse("inconsistent push-pull request".into());
        }

        let broadcasts = self.broadcasts.lock();
        if let Some(reason) = self.shared.incompatibility(broadcasts.own_metadata(), metadata) {
            return JoinDecision::Refuse(reason);
        }

        let own = self.own_peer();
        if *from == own {
            return JoinDecision::Accept;
        }

        let wants = |holder: &MemberMetadata| is_same_name_or_id(holder, metadata);
        if wants(broadcasts.own_metadata()) {
            return JoinDecision::Conflict(own);
        }

        let holders = self.member_list.iter().filter(|entry| entry.active && !entry.peer.is_same_agent(*from));
        let holders = holders.filter(|entry| broadcasts.metadata(entry.peer.key).is_some_and(|it| wants(it)));
        // An established member must not be locked out by a same-named member that joined later through another node.
        let known = self.member_list.get(from.key).filter(|entry| entry.peer.address == from.address);
        let holders = holders.filter(|entry| known.is_none_or(|known| entry.seniority() <= known.seniority()));
        let holders: Vec<GossipPeer> = holders.map(|entry| entry.peer).collect();
        drop(broadcasts);
        match holders.into_iter().find(|holder| !self.has_better_address(*from, holder.key)) {
            Some(holder) => JoinDecision::ProbeHolder(holder),
            None => JoinDecision::Accept,
        }
    }

    fn conflict_reason(&self, holder: GossipPeer, request: &PushPullRequest) -> String {
        let broadcasts = self.broadcasts.lock();
        match broadcasts.metadata(holder.key) {
            Some(metadata) => conflict_text(metadata, holder, request),
            None => "another live agent has this name or id".into(),
        }
    }

    /// Accepts a push-pull: merges the peer's state and responds with the state that it lacks.
    fn accept_push_pull(&mut self, held: PendingPushPull, now: Instant) {
        let PendingPushPull { request, old_key, reply } = held;
        if request.from == self.own_peer() {
            let response = self.push_pull_response(&request, old_key, now);
            let _ = reply.send(GossipResponse::Sync(Box::new(response)));
            return;
        }

        let joins = request.purpose == PushPullPurpose::Join;
        // The first member of a pool joins nobody. Any other request can overtake the response to this node's join.
        if joins {
            self.is_joining = false;
        }
        self.mark_alive(request.from, request.metadata.clone(), now);
        self.merge_records(&request.records, CHANGES_PER_REQUEST_MAX, !self.is_joining, now);
        self.is_joining = false;
        let mut broadcasts = self.broadcasts.lock();
        if broadcasts.event_log().has_joined() {
            broadcasts.event_log_mut().witness(request.lamport);
        } else {
            // The peer initiated the first contact.
            broadcasts.event_log_mut().record_join(request.lamport);
        }

        drop(broadcasts);
        let response = self.push_pull_response(&request, old_key, now);
        if joins && let Some(more) = self.throttles.joined.admit((), now) {
            info!(member = %request.metadata.name, address = %request.from.address, more, "accepted join request");
        }
        let _ = reply.send(GossipResponse::Sync(Box::new(response)));
    }

    /// Replaces only the unresponsive member, because another member may also hold the new agent's name or id.
    fn replace_holder(&mut self, holder: GossipPeer, held: PendingPushPull, now: Instant) {
        let newcomer = held.request.from;
        let current = self.member_list.get(holder.key).map(|entry| entry.peer);
        if let Some(gone) = current.filter(|current| current.is_same_agent(holder)) {
            if let Some(more) = self.throttles.lost.admit((), now) {
                info!(member = %self.member_name(gone.key), old = %gone.address, new = %newcomer.address, more, "replacing an unresponsive member with a joining agent");
            }
            if gone.key == newcomer.key {
                self.accept_confirmed_metadata(held.request.metadata.clone());
                self.apply_confirmed_change(Member::alive(newcomer), now);
                return self.accept_push_pull(held, now);
            }
            self.apply_confirmed_change(Member::new(gone, 0, State::Down), now);
            self.remove_member(gone);
        }
        self.handle_push_pull(held, now);
    }

    /// Builds the response to a push-pull after its state has been merged.
    fn push_pull_response(&self, request: &PushPullRequest, old_key: bool, now: Instant) -> PushPullResponse {
        let theirs: std::collections::BTreeMap<MemberKey, _> =
            request.records.iter().map(|it| (it.peer.key, it)).collect();
        let mut records = self.member_records(now);
        let own = self.own_peer();
        let broadcasts = self.broadcasts.lock();
        let remote_version = |key: MemberKey| theirs.get(&key).map_or_else(GossipVersion::default, |it| it.version);
        let others = records.iter().map(|record| record.peer.key).filter(|key| *key != request.from.key);
        let newer = others.filter(|key| broadcasts.metadata_version(*key) > remote_version(*key));

        // Include metadata about the peer that differs from its own, so that it can refute it.
        let of_them = broadcasts.metadata(request.from.key).filter(|metadata| ***metadata != request.metadata);
        let mut bytes = 0;
        let newer_metadata = of_them.into_iter().chain(newer.filter_map(|key| broadcasts.metadata(key)));
        let newer_metadata: Vec<MemberMetadata> = newer_metadata
            .take_while(|metadata| {
                bytes += metadata.encoded_bytes_max();
                bytes <= NEWER_METADATA_BYTES_MAX
            })
            .map(|metadata| MemberMetadata::clone(metadata))
            .collect();

        let horizon = self.horizon.at(now);
        let wanted = theirs.values().filter(|it| {
            it.version > broadcasts.metadata_version(it.peer.key) && it.version <= horizon && it.peer.key != own.key
        });
        let wanted = wanted.map(|it| it.peer.key).take(METADATA_BATCH_MAX).collect();
        records.retain(|record| {
            if record.peer.key == request.from.key {
                return record.state.is_gone() || record.peer != request.from;
            }
            theirs
                .get(&record.peer.key)
                .is_none_or(|it| (it.peer, it.incarnation, it.state) != (record.peer, record.incarnation, record.state))
        });

        let known = broadcasts.event_log().event_keys();
        let events_wanted = request.events.iter().filter(|key| !known.contains(key)).copied();
        PushPullResponse {
            from: own,
            metadata: MemberMetadata::clone(broadcasts.own_metadata()),
            records,
            newer_metadata,
            wanted,
            lamport: broadcasts.event_log().lamport_clock(),
            events: broadcasts.event_log().missing_events(&request.events),
            events_wanted: events_wanted.take(crate::event::EVENTS_MAX).collect(),
            keyring: if old_key { self.shared.keys_for_outdated_member() } else { None },
        }
    }
}

/// Whether two different members have the same name or id.
fn is_same_name_or_id(one: &MemberMetadata, two: &MemberMetadata) -> bool {
    FoldedName::new(&one.name) == FoldedName::new(&two.name) || one.id == two.id
}

/// Returns one of Consul's two conflict messages, extended with both addresses and a remedy.
pub(super) fn conflict_text(holder: &MemberMetadata, at: GossipPeer, request: &PushPullRequest) -> String {
    let name = &holder.name;
    let id = &holder.id;
    let remote = at.address;
    let other_name = &request.metadata.name;
    let other_id = &request.metadata.id;
    let local = request.from.address;
    if FoldedName::new(name) == FoldedName::new(other_name) {
        format!(
            "Node name conflicts: '{name}' is the live agent {id} at {remote}; the agent {other_id} at {local} needs \
             another node_name, or the existing agent must leave first"
        )
    } else {
        format!(
            "Member '{name}' has conflicting node ID '{id}' with this agent's ID: it is alive at {remote}; give the \
             agent '{other_name}' at {local} a unique id (-node-id, or remove the node-id file from its data_dir)"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use tribune_core::DatacenterName;

    use super::*;
    use crate::event::{EVENT_BYTES_MAX, EVENTS_MAX, UserEvent};
    use crate::lan::REQUEST_BYTES_MAX;
    use crate::wire::encode_message;

    #[test]
    fn largest_metadata_batch_fits_request_limit() {
        let tag = |number| (format!("{number:016}"), "v".repeat(4096 / 64 - 16));
        let tags: BTreeMap<String, String> = (0..64).map(tag).collect();
        let metadata = MemberMetadata {
            name: "n".repeat(512),
            id: "i".repeat(512),
            datacenter: DatacenterName::new("d".repeat(64)).unwrap(),
            tags: Arc::new(tags),
            leaving: false,
            version: GossipVersion::new(u64::MAX),
        };

        metadata.check_size().unwrap();
        let event = UserEvent::new("i".repeat(36), "deploy", vec![0; EVENT_BYTES_MAX]);
        let request =
            GossipRequest::Push { metadata: vec![metadata; METADATA_BATCH_MAX], events: vec![event; EVENTS_MAX] };
        assert!(encode_message(&request).len() + 1024 < REQUEST_BYTES_MAX);
    }
}
