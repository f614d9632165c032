//! Sweeps: when several members fail together, a server probes all others over streams.
//!
//! SWIM probes one random member per interval and spreads the result by gossip. With a whole zone lost, both steps have
//! a long tail. A sweep shows a server the extent of the failure within seconds, without relying on other members.
//!
//! A server's own probes find only one failure per interval. So when one of them fails, it also probes a sample of the
//! members, which finds enough further failures to start a sweep if a large part of the pool is affected.

use foca::{Member, State};
use rand::seq::IteratorRandom;
use tokio::time::Instant;
use tracing::info;

use super::GossipEngine;
use super::exchanges::PendingExchange;
use crate::member::{GossipPeer, MemberStatus};
use crate::wire::GossipRequest;

/// Eighths of the probe limit that a sweep may use. Each failed probe is followed by two of the suspect.
const SWEEP_PROBE_EIGHTHS: usize = 2;

/// A sample has one in this many members. From about 700 members on, it holds enough of a failed third for a sweep.
const MEMBERS_PER_SAMPLED: usize = 32;

/// Minimum time between sweeps, in probe intervals. Also the window in which a failure counts as recent.
const SWEEP_PAUSE_INTERVALS: u32 = 10;

/// A sweep starts when one in this many members is failing, within the bounds below.
const MEMBERS_PER_FAILING: usize = 20;
/// A single failure does not indicate a common cause.
const FAILING_MIN: usize = 2;
/// A partitioned server raises this many suspicions on its own before it declares the first member failed.
const FAILING_MAX: usize = 8;

/// The progress of the current sweep.
#[derive(Debug, Default)]
pub(super) struct FailureSweep {
    pub(super) is_enabled: bool,
    pending: Vec<GossipPeer>,
    in_flight: usize,
    /// Whether the current probes are only a sample, which does not delay the next sweep.
    is_sample: bool,
    last_probe: Option<Instant>,
}

impl FailureSweep {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    pub(super) fn is_running(&self) -> bool {
        self.in_flight > 0 || !self.pending.is_empty()
    }
}

impl GossipEngine {
    /// Starts a sweep if one is due, and continues the current one.
    pub(super) fn sweep_if_due(&mut self, now: Instant) {
        if self.sweep.is_enabled && !self.sweep.is_running() && self.is_sweep_due(now) {
            self.sweep.pending = self.foca.iter_members().map(|member| *member.id()).collect();
            self.sweep.is_sample = false;
            info!(members = self.sweep.pending.len(), "several members are failing: probing all members");
        }
        self.send_sweep_probes(now);
    }

    /// Probes a random sample of the members, unless a sweep is due or running.
    pub(super) fn probe_sample(&mut self, now: Instant) {
        self.sweep_if_due(now);
        let size = self.member_list.active_count() / MEMBERS_PER_SAMPLED;
        if self.sweep.is_enabled && !self.sweep.is_running() && size > 0 {
            self.sweep.pending = self.foca.iter_members().map(|member| *member.id()).sample(&mut self.rng, size);
            self.sweep.is_sample = true;
            self.send_sweep_probes(now);
        }
    }

    fn is_sweep_due(&self, now: Instant) -> bool {
        let is_recent = |at: Instant| now.duration_since(at) < self.timing.probe_interval * SWEEP_PAUSE_INTERVALS;
        if self.sweep.last_probe.is_some_and(is_recent) {
            return false;
        }
        let gone = self.member_list.iter().filter(|entry| !entry.active && is_recent(entry.since));
        let failed = gone.filter(|entry| self.member_status(entry.peer.key) == Some(MemberStatus::Failed));
        let threshold = (self.member_list.active_count() / MEMBERS_PER_FAILING).clamp(FAILING_MIN, FAILING_MAX);
        failed.count() + self.suspected_peers().count() >= threshold
    }

    fn send_sweep_probes(&mut self, now: Instant) {
        let limit = self.probe_limit() * SWEEP_PROBE_EIGHTHS / 8;
        while self.sweep.in_flight < limit
            && let Some(&peer) = self.sweep.pending.last()
        {
            let request = GossipRequest::Ping { target: peer.key, suspected: None };
            let to = peer.address;
            let timeout = self.timing.stream_timeout;
            if self.start_exchange(PendingExchange::Sweep { peer }, to, request, timeout).is_some() {
                return;
            }
            self.sweep.pending.pop();
            self.sweep.in_flight += 1;
            if !self.sweep.is_sample {
                self.sweep.last_probe = Some(now);
            }
        }
    }

    /// Suspects a member that did not respond. The suspicion is broadcast so that the member can refute it if only its
    /// link to this node is down.
    pub(super) fn finish_sweep_probe(&mut self, peer: GossipPeer, has_responded: bool, now: Instant) {
        self.sweep.in_flight -= 1;
        if !has_responded && let Some(incarnation) = self.incarnation_if_active(peer) {
            self.apply_changes([Member::new(peer, incarnation, State::Suspect)], true, now);
            self.suspect_member(peer, incarnation, now);
        }
        self.send_sweep_probes(now);
    }

    fn incarnation_if_active(&self, peer: GossipPeer) -> Option<u16> {
        self.foca.iter_members().find(|member| *member.id() == peer).map(Member::incarnation)
    }
}
