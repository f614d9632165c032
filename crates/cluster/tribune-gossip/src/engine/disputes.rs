//! Disputes: claims that contradict the known state of a member and take effect only after that member has been probed.
//!
//! ```text
//!  another address ─┐                               ┌─ no reply ──▶ the claim is applied
//!  another role ────┼─▶ probe at the known address ─┤
//!  it is gone ──────┘                               └─ reply ─────▶ the claim is dropped, its own metadata is taken
//! ```
//!
//! Anyone with the gossip key can name any member with a higher generation or version, so these numbers only order
//! updates that could have come from the member itself. The filter in `admission.rs` and
//! `BroadcastStore::accept_metadata` route all other updates here, regardless of message type.

use std::collections::BTreeMap;

use foca::{Member, State};
use tokio::time::Instant;
use tracing::{debug, warn};

use super::GossipEngine;
use super::exchanges::PendingExchange;
use crate::member::{GossipPeer, MemberKey, MemberMetadata};
use crate::wire::{GossipRequest, GossipResponse, MEMBERS_MAX};

/// Eighths of the probe limit that disputes may use. The rest is for sweeps and suspect probes.
const DISPUTE_PROBE_EIGHTHS: usize = 3;

/// Number of probe intervals before a member that disproved a claim is probed again, so that repeated claims cannot
/// flood it with probes.
const DISPUTE_PAUSE_INTERVALS: u32 = 3;

/// Timeout multiplier for the final probe of a member that holds a name, id or address. The first probe may have failed
/// because either side was busy.
pub(super) const FINAL_PROBE_TIMEOUT_FACTOR: u32 = 3;

/// Third-party claims about one member.
#[derive(Debug, Default)]
pub(super) struct MemberClaim {
    state: Option<Member<GossipPeer>>,
    metadata: Option<MemberMetadata>,
}

/// A claim whose member is being probed.
pub(super) struct OpenDispute {
    pub(super) holder: GossipPeer,
    claim: MemberClaim,
    step: DisputeStep,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DisputeStep {
    FirstProbe,
    FinalProbe,
    FetchMetadata,
}

/// Pending claims, at most one per member.
#[derive(Debug, Default)]
pub(super) struct DisputeQueue {
    waiting: BTreeMap<MemberKey, MemberClaim>,
    /// Members that are being probed (`None`), or the earliest time at which they may be probed again.
    busy: BTreeMap<MemberKey, Option<Instant>>,
    in_flight: usize,
}

impl DisputeQueue {
    fn claim_mut(&mut self, key: MemberKey) -> Option<&mut MemberClaim> {
        (self.waiting.len() < MEMBERS_MAX).then(|| self.waiting.entry(key).or_default())
    }
}

impl GossipEngine {
    /// Queues claims about the address or the departure of known members.
    pub(super) fn dispute_states(&mut self, claims: Vec<Member<GossipPeer>>, now: Instant) {
        for state in claims {
            let peer = *state.id();
            if self.has_better_address(peer, peer.key) {
                self.apply_confirmed_change(state, now);
            } else if let Some(claim) = self.disputes.claim_mut(peer.key)
                && claim.state.as_ref().is_none_or(|older| older.id().generation <= peer.generation)
            {
                claim.state = Some(state);
            }
        }
    }

    /// Queues metadata that changes the role of a member.
    pub(super) fn dispute_metadata(&mut self, metadata: MemberMetadata) {
        if self.member_list.get(metadata.key()).is_none() {
            return self.accept_confirmed_metadata(metadata);
        }
        if let Some(claim) = self.disputes.claim_mut(metadata.key())
            && claim.metadata.as_ref().is_none_or(|older| older.version <= metadata.version)
        {
            claim.metadata = Some(metadata);
        }
    }

    /// Whether `claimant` is at the address that is registered for the name of `holder`, and `holder` is not.
    pub(super) fn has_better_address(&self, claimant: GossipPeer, holder: MemberKey) -> bool {
        let broadcasts = self.broadcasts.lock();
        let (Some(entry), Some(metadata)) = (self.member_list.get(holder), broadcasts.metadata(holder)) else {
            return false;
        };
        let is_registered = |peer: GossipPeer| self.member_list.is_registered_at(&metadata.name, peer.address);
        is_registered(claimant) && !is_registered(entry.peer)
    }

    /// Starts probes for pending claims.
    pub(super) fn start_disputes(&mut self, now: Instant) {
        let limit = self.probe_limit() * DISPUTE_PROBE_EIGHTHS / 8;
        let DisputeQueue { waiting, busy, in_flight } = &mut self.disputes;
        if waiting.is_empty() && busy.is_empty() {
            return;
        }
        busy.retain(|_, until| until.is_none_or(|until| until > now));
        let due = waiting.keys().filter(|key| !busy.contains_key(key));
        let due: Vec<MemberKey> = due.take(limit.saturating_sub(*in_flight)).copied().collect();
        for key in due {
            if let (Some(claim), Some(entry)) = (self.disputes.waiting.remove(&key), self.member_list.get(key)) {
                self.contact_holder(OpenDispute { holder: entry.peer, claim, step: DisputeStep::FirstProbe });
            }
        }
    }

    fn contact_holder(&mut self, dispute: OpenDispute) {
        let key = dispute.holder.key;
        let timeout = self.timing.stream_timeout;
        let probe = GossipRequest::Ping { target: key, suspected: None };
        let (request, wait) = match dispute.step {
            DisputeStep::FirstProbe => (probe, timeout),
            DisputeStep::FinalProbe => (probe, timeout * FINAL_PROBE_TIMEOUT_FACTOR),
            DisputeStep::FetchMetadata => (GossipRequest::Fetch { keys: vec![key] }, timeout),
        };

        let to = dispute.holder.address;
        match self.start_exchange(PendingExchange::Dispute(Box::new(dispute)), to, request, wait) {
            Some(PendingExchange::Dispute(dispute)) => drop(self.disputes.waiting.entry(key).or_insert(dispute.claim)),
            _ => {
                self.disputes.busy.insert(key, None);
                self.disputes.in_flight += 1;
            }
        }
    }

    /// Handles the response from a disputed member.
    pub(super) fn continue_dispute(&mut self, dispute: OpenDispute, response: Option<GossipResponse>, now: Instant) {
        let holder = dispute.holder;
        let step = dispute.step;
        self.disputes.in_flight -= 1;
        self.disputes.busy.remove(&holder.key);

        let entry = self.member_list.get(holder.key).filter(|entry| entry.peer.address == holder.address);
        let Some(is_active) = entry.map(|entry| entry.active) else { return self.resubmit_claim(dispute.claim, now) };
        match response {
            Some(GossipResponse::Pong { peer }) if peer.is_same_agent(holder) => match dispute.claim.metadata {
                Some(_) => self.contact_holder(OpenDispute { step: DisputeStep::FetchMetadata, ..dispute }),
                None => self.reject_claim(&dispute, now),
            },
            Some(GossipResponse::Metadata { metadata }) if step == DisputeStep::FetchMetadata => {
                let own = metadata.into_iter().find(|metadata| metadata.key() == holder.key);
                let claimed = dispute.claim.metadata.as_ref().map(|metadata| metadata.version);
                if dispute.claim.state.is_some() || own.as_ref().map(|metadata| metadata.version) < claimed {
                    self.reject_claim(&dispute, now);
                }
                own.into_iter().for_each(|metadata| self.accept_confirmed_metadata(metadata));
            }
            _ if step == DisputeStep::FetchMetadata => self.resubmit_claim(dispute.claim, now),
            _ if step == DisputeStep::FirstProbe && is_active && !dispute.is_about_failure() => {
                self.contact_holder(OpenDispute { step: DisputeStep::FinalProbe, ..dispute });
            }
            _ => self.accept_claim(dispute, now),
        }
    }

    /// Queues a claim again, because its member has responded but can neither confirm nor disprove it yet.
    pub(super) fn postpone_dispute(&mut self, dispute: OpenDispute, now: Instant) {
        let holder = dispute.holder;
        debug!(address = %holder.address, "postponing a claim about a member that may be fetching the gossip key");
        self.disputes.in_flight -= 1;
        self.disputes.busy.insert(holder.key, Some(now + self.timing.probe_interval * DISPUTE_PAUSE_INTERVALS));
        self.resubmit_claim(dispute.claim, now);
    }

    fn accept_claim(&mut self, dispute: OpenDispute, now: Instant) {
        let MemberClaim { state, metadata } = dispute.claim;
        metadata.into_iter().for_each(|metadata| self.accept_confirmed_metadata(metadata));
        state.into_iter().for_each(|state| self.apply_confirmed_change(state, now));
        // Most claims that arrived meanwhile are copies of this one.
        if let Some(later) = self.disputes.waiting.remove(&dispute.holder.key) {
            self.resubmit_claim(later, now);
        }
    }

    /// Re-evaluates a claim against the current state.
    fn resubmit_claim(&mut self, claim: MemberClaim, now: Instant) {
        self.merge_metadata(claim.metadata.into_iter().collect());
        self.apply_changes(claim.state, true, now);
    }

    fn reject_claim(&mut self, dispute: &OpenDispute, now: Instant) {
        let holder = dispute.holder;
        self.disputes.busy.insert(holder.key, Some(now + self.timing.probe_interval * DISPUTE_PAUSE_INTERVALS));
        // Honest members also report false failures.
        if dispute.is_about_failure() {
            return;
        }

        metrics::counter!("serf.member.claims_rejected", "network" => "lan").increment(1);
        if let Some(more) = self.duplicate_throttle.admit((), now) {
            let claimed = dispute.claim.state.as_ref().map_or(holder.address, |state| state.id().address);
            warn!(
                member = %self.member_name(holder.key), address = %holder.address, %claimed, more,
                "ignored a claim to the address or role of a live member; stop the agent that uses its name and id, \
                 and rotate the gossip key if that agent is not yours"
            );
        }
    }

    /// Stores metadata that needs no further confirmation, and broadcasts it if it is new.
    pub(super) fn accept_confirmed_metadata(&mut self, metadata: MemberMetadata) {
        if self.broadcasts.lock().accept_confirmed_metadata(metadata.clone()) {
            self.dirty = true;
            self.broadcast_metadata(&metadata);
        }
    }
}

impl OpenDispute {
    /// Returns whether the claim is only a failure report, which another member has already verified by probing.
    fn is_about_failure(&self) -> bool {
        let has_failed =
            |state: &Member<GossipPeer>| state.state() == State::Down && state.id().is_same_agent(self.holder);
        self.claim.metadata.is_none() && self.claim.state.as_ref().is_some_and(has_failed)
    }
}
