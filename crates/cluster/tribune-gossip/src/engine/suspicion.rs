//! Suspicion: from a failed probe to a member that is declared failed.
//!
//! ```text
//!  probe failed ──▶ suspected ──▶ probed over a stream ──ack──▶ alive again, with a higher incarnation
//!                       │
//!                       └─ suspicion timeout ──▶ probed once more ──no ack──▶ failed
//! ```
//!
//! The probe names the suspected incarnation: the member refutes it and responds, and only then is the higher
//! incarnation broadcast from here. An isolated node waits longer before it declares any member failed.
//!
//! A member that responds that it cannot read a probe is running, and the prober's key may be the unusual one. A server
//! that was restored from a backup has a new key, and learns of all members from the first one that fetches it. So a
//! server gives the members that are new to it time to do the same.

use std::sync::Arc;

use foca::{Member, State};
use tokio::time::Instant;
use tracing::{debug, info};

use super::GossipEngine;
use super::exchanges::PendingExchange;
use crate::member::{GossipPeer, Suspicions};
use crate::timer_queue::TimedTask;
use crate::wire::GossipRequest;

/// Number of additional suspicion timeouts that an isolated node waits before declaring other members failed.
const ISOLATED_TIMEOUT_FACTOR: u32 = 2;

/// Probe intervals after a server has learned of a member, in which that may lack the server's key without failing. It
/// covers two of a host's attempts to fetch the key. The limit exists because anybody can claim to lack a key.
const KEY_FETCH_INTERVALS: u32 = 30;

/// A suspected member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Suspicion {
    pub(super) peer: GossipPeer,
    pub(super) incarnation: u16,
    pub(super) since: Instant,
    /// Whether a probe of this node has failed too. Until then the suspicion may be forged.
    pub(super) is_confirmed: bool,
}

impl GossipEngine {
    /// Suspects a member: probes it over a stream at once and starts its suspicion timeout.
    pub(super) fn suspect_member(&mut self, peer: GossipPeer, incarnation: u16, now: Instant) {
        let known = self.lifeguard.suspects.get(&peer.key);
        if known.is_some_and(|it| (it.peer, it.incarnation) == (peer, incarnation)) {
            return;
        }

        metrics::counter!("memberlist.msg.suspect", "network" => "lan").increment(1);
        if let Some(more) = self.throttles.suspected.admit((), now) {
            info!(member = %self.member_name(peer.key), address = %peer.address, more, "member suspected: no response to probe");
        }

        self.lifeguard.suspects.insert(peer.key, Suspicion { peer, incarnation, since: now, is_confirmed: false });
        let timeout = self
            .lifeguard
            .awareness
            .scale_suspicion_timeout(self.timing.suspicion_timeout(self.member_list.active_count()));

        // Send the final probe early enough to finish by the timeout, but give a restarting process, which refuses
        // connections, at least half of the timeout.
        let final_probe = timeout.saturating_sub(self.timing.stream_timeout).max(timeout / 2);
        self.timers.schedule(now + final_probe, TimedTask::SuspicionTimeout { peer, incarnation });
        self.probe_suspect(peer, incarnation, false);
    }

    /// Handles an expired suspicion timeout by probing the member once more, unless it has refuted the suspicion.
    pub(super) fn handle_suspicion_timeout(&mut self, peer: GossipPeer, incarnation: u16, now: Instant) {
        let Some(suspect) = self.lifeguard.suspects.get(&peer.key).copied() else { return };
        if (suspect.peer, suspect.incarnation) != (peer, incarnation) {
            return;
        }
        if !self.is_suspect(peer, incarnation) {
            self.lifeguard.suspects.remove(&peer.key);
            return;
        }
        if self.waits_while_isolated(suspect, now) {
            self.timers.schedule(now + self.timing.probe_interval, TimedTask::SuspicionTimeout { peer, incarnation });
            return;
        }

        if !self.probe_suspect(peer, incarnation, true) {
            self.timers.schedule(now + self.timing.gossip_interval, TimedTask::SuspicionTimeout { peer, incarnation });
        }
    }

    /// Returns whether to extend the suspicion timeout because this node is isolated. The extension is bounded.
    fn waits_while_isolated(&self, suspect: Suspicion, now: Instant) -> bool {
        let timeout = self.timing.suspicion_timeout(self.member_list.active_count()) * (1 + ISOLATED_TIMEOUT_FACTOR);
        self.is_isolated(now) && now.duration_since(suspect.since) < timeout
    }

    /// Probes the sender of a packet if this node's other probes go unanswered. After a mass failure most of those go to
    /// dead members, and a response from one survivor shows that the fault is not local.
    pub(super) fn check_isolation(&mut self, sender: GossipPeer, now: Instant) {
        if self.lifeguard.suspects.is_empty() || !self.lifeguard.isolation.is_check_due(now, self.timing.probe_interval)
        {
            return;
        }
        debug!(address = %sender.address, "probing a live member to check whether this agent is isolated");
        self.lifeguard.isolation.record_check(now);
        let request = GossipRequest::Ping { target: sender.key, suspected: None };
        self.start_exchange(PendingExchange::IsolationCheck, sender.address, request, self.timing.stream_timeout);
    }

    /// Whether nobody responds to this node.
    pub(super) fn is_isolated(&self, now: Instant) -> bool {
        let others = self.member_list.active_count().saturating_sub(1);
        self.lifeguard.isolation.is_isolated(now, others, self.timing.probe_interval)
    }

    /// Returns whether a member that cannot read this node's probes still has time to fetch the key.
    pub(super) fn may_be_fetching_key(&self, peer: GossipPeer, now: Instant) -> bool {
        // A client agent must not wait, because the failure of its servers is what makes it look for a new key.
        if !self.broadcasts.lock().guarded.departures {
            return false;
        }
        let grace = self.timing.probe_interval * KEY_FETCH_INTERVALS;
        self.member_list.get(peer.key).is_some_and(|entry| now.duration_since(entry.known_since) < grace)
    }

    /// Keeps a member suspected after a probe that it could not read, and repeats that probe if it was the final one.
    pub(super) fn postpone_suspicion(&mut self, peer: GossipPeer, incarnation: u16, last: bool, now: Instant) {
        debug!(address = %peer.address, "waiting for a suspect that may be fetching the gossip key");
        // Members that already have the key will report it as failed, which must not be accepted without a probe.
        if let Some(suspect) = self.lifeguard.suspects.get_mut(&peer.key) {
            suspect.is_confirmed = false;
        }
        if last {
            self.timers.schedule(now + self.timing.probe_interval, TimedTask::SuspicionTimeout { peer, incarnation });
        }
    }

    /// Probes a suspected member over a stream. Returns whether the probe was sent.
    fn probe_suspect(&mut self, peer: GossipPeer, incarnation: u16, last: bool) -> bool {
        let request = GossipRequest::Ping { target: peer.key, suspected: Some(incarnation) };
        let exchange = PendingExchange::ProbeSuspect { peer, incarnation, last };
        let to = peer.address;
        self.start_exchange(exchange, to, request, self.timing.stream_timeout).is_none()
    }

    /// Handles the outcome of a stream probe of a suspect.
    pub(super) fn finish_suspect_probe(
        &mut self,
        peer: GossipPeer,
        incarnation: u16,
        last: bool,
        alive: Result<GossipPeer, String>,
        now: Instant,
    ) {
        match alive {
            Ok(result) if result.key == peer.key => {
                self.lifeguard.suspects.remove(&peer.key);
                // Only a false suspicion counts against this node's health. If dead members did too, losing many at
                // once would slow down the detection of each.
                self.lifeguard.awareness.increase_score();
                // The member raised its incarnation above the suspected one before responding.
                let state = Member::new(result, incarnation.saturating_add(1), State::Alive);
                self.apply_changes([state], true, now);
            }
            Ok(_) | Err(_) if last && self.is_suspect(peer, incarnation) => {
                debug!(address = %peer.address, "final stream probe failed");
                self.apply_confirmed_change(Member::new(peer, incarnation, State::Down), now);
                // If the member can still receive packets, this notifies it so that it rejoins with a new generation.
                let _ = self.foca.announce(peer, &mut self.runtime);
                self.drain_protocol(now);
            }
            Ok(_) | Err(_) => {
                if let Some(suspect) = self.lifeguard.suspects.get_mut(&peer.key).filter(|it| it.peer == peer) {
                    suspect.is_confirmed = true;
                }
            }
        }
    }

    /// The members that this node or another one suspects.
    pub(super) fn suspected_peers(&self) -> impl Iterator<Item = GossipPeer> {
        self.foca.iter_members().filter(|member| member.state() == State::Suspect).map(|member| *member.id())
    }

    /// Does nothing while changes of members are unpublished: a suspect that has failed must be in one of the two
    /// lists.
    pub(super) fn publish_suspicions(&self) {
        if self.dirty {
            return;
        }
        let names = self.suspected_peers().map(|peer| self.member_name(peer.key)).collect();
        self.shared.suspicions.store(Arc::new(Suspicions { names, is_incomplete: self.sweep.is_running() }));
    }

    fn is_suspect(&self, peer: GossipPeer, incarnation: u16) -> bool {
        self.foca.iter_membership_state().any(|member| {
            *member.id() == peer && member.incarnation() == incarnation && member.state() == State::Suspect
        })
    }
}
