//! Refutation of claims about this node: that it has failed, or that it has a later generation or newer metadata. Such
//! claims predate a restart or are forged. Refutation is always possible, because there is headroom above every version
//! that a member accepts (see `version.rs`), so the goal is to learn of a claim quickly.

use foca::{Identity as _, Member, State};
use tokio::time::{Duration, Instant};
use tracing::{info, warn};

use super::GossipEngine;
use crate::member::{GossipPeer, MemberMetadata};
use crate::version::GossipVersion;
use crate::wire::{PeerRecord, PeerState, PushPullPurpose};

/// Window, in probe intervals, within which a second failure declaration means that a new generation did not help.
const REPEATED_FAILURE_INTERVALS: u32 = 10;

/// Timestamps of recent refutations.
#[derive(Debug, Default)]
pub(super) struct Refutation {
    /// When a member last declared this node failed.
    declared_failed: Option<Instant>,
    /// When this node last started a push-pull with such a member.
    state_requested: Option<Instant>,
    /// When this node last raised its generation because of a packet.
    generation_raised: Option<Instant>,
    /// When this node last took the next generation because a member declared it failed.
    rejoined: Option<Instant>,
}

impl GossipEngine {
    /// Refutes a push-pull peer's record of this node.
    pub(super) fn refute_record(&mut self, record: PeerRecord, now: Instant) {
        let own = self.own_peer();
        // A copy of this agent can have reached the same generation, and wins the tie if its address is higher. Once
        // it is gone, the others would ignore this node for good.
        let is_gone = matches!(record.state, PeerState::Failed | PeerState::Left);
        if record.peer.generation > own.generation || (is_gone && record.peer.win_addr_conflict(&own)) {
            self.raise_generation(record.peer.generation, now);
        } else if record.peer == own {
            let state = match record.state {
                PeerState::Alive => return,
                PeerState::Suspect => State::Suspect,
                PeerState::Failed | PeerState::Left => State::Down,
            };
            self.apply_changes([Member::new(own, record.incarnation, state)], true, now);
        }
    }

    /// Refutes a packet that names a later generation of this node. Limited to once per probe interval, because two
    /// agents with the same identity would refute each other forever.
    pub(super) fn refute_generation(&mut self, generation: GossipVersion, now: Instant) {
        if is_over(&mut self.refutation.generation_raised, self.timing.probe_interval, now) {
            self.raise_generation(generation, now);
        }
    }

    fn raise_generation(&mut self, generation: GossipVersion, now: Instant) {
        // No honest member accepts this generation, so adopting its successor would isolate this node.
        if generation > self.horizon.at(now) {
            return;
        }

        let renewed = GossipPeer { generation: generation.next(), ..self.own_peer() };
        if let Some(more) = self.throttles.refuted.admit((), now) {
            let generation = renewed.generation.get();
            info!(generation, more, "raising this agent's generation because other members know a later one");
        }
        if let Err(error) = self.foca.change_identity(renewed, &mut self.runtime) {
            warn!(%error, "failed to replace an outdated gossip record of this agent; other members may not see it as \
                           alive");
        }

        self.member_list.note_rejoin(renewed, now);
        self.dirty = true;
        self.drain_protocol(now);
    }

    /// Returns whether foca may answer a failure declaration with the next generation, which it may once per probe
    /// interval. No member can detect a failure that fast, so an earlier repeat means that the member knows a later
    /// generation. That can be millions ahead, and foca would count up to it with one step per round trip.
    pub(super) fn may_rejoin(&mut self, now: Instant) -> bool {
        is_over(&mut self.refutation.rejoined, self.timing.probe_interval, now)
    }

    /// Handles a member declaring this node failed. foca has refuted the first time with the next generation. A repeat
    /// shortly afterward means that was not enough, so a push-pull retrieves the generation that the member knows.
    pub(super) fn handle_declared_failed(&mut self, by: GossipPeer, now: Instant) {
        let before = self.refutation.declared_failed.replace(now);
        let insists =
            before.is_some_and(|at| now.duration_since(at) < self.timing.probe_interval * REPEATED_FAILURE_INTERVALS);
        if insists && is_over(&mut self.refutation.state_requested, self.timing.probe_interval, now) {
            self.push_pull_with(by, PushPullPurpose::Reconnect, now);
        }
    }

    /// Refutes metadata about this node that it did not publish.
    pub(super) fn refute_metadata(&mut self, version: GossipVersion) {
        let metadata = MemberMetadata::clone(self.broadcasts.lock().own_metadata());
        self.update_own_metadata(MemberMetadata { version: version.max(metadata.version).next(), ..metadata });
    }
}

/// Returns whether `pause` has elapsed since `last`, and restarts it if so.
fn is_over(last: &mut Option<Instant>, pause: Duration, now: Instant) -> bool {
    let over = last.is_none_or(|at| now.duration_since(at) >= pause);
    if over {
        *last = Some(now);
    }
    over
}
