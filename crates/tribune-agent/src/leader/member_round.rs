//! Plans one round of the leader loop: the batches of commands that bring the catalog in line with the members, and
//! when the next round is due. It reads no clock and proposes nothing.
//!
//! ```text
//!   MissingNodes ─▶ Departures ─▶ UnsyncedAgents ─▶ MassFailure ─▶ LockHolders ─▶ Reconciliation
//! ```
//!
//! All steps see the same state, and each may change the member list for the later ones. A batch is planned only after
//! the previous one was proposed, because that takes time, and the grace periods must count it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};
use tribune_core::membership::{
    FailedHolders, Member, SeenDepartures, SyncLag, UnknownNodes, UnsyncedAgents, fail_missing_nodes,
    mark_missing_nodes, reconcile_members,
};
use tribune_core::state::View;
use tribune_core::{Command, FoldedName};
use tribune_raft::ServerInfo;

use super::gossip_quorum::GossipQuorum;
use super::inherited_departures::InheritedDepartures;
use super::mass_failure_guard::GuardState;
use super::member_restriction::MemberRestriction;
use super::restored_nodes::RestoredNodes;

/// Maximum number of members that one round asks whether they have returned. Each response lists all members.
const RETURN_QUESTIONS_MAX: usize = 8;

/// What a leader remembers of the members between the rounds of one term.
pub(super) struct MemberTrackers {
    elected: Instant,
    quorum: GossipQuorum,
    restored_nodes: RestoredNodes,
    inherited: Arc<InheritedDepartures>,
    departures: SeenDepartures,
    /// `None` without ACLs.
    restriction: Option<MemberRestriction>,
    unsynced: UnsyncedAgents,
    holders: FailedHolders,
}

/// What gossip and Raft report at the start of a round.
pub(super) struct MemberFacts {
    pub(super) members: Vec<Member>,
    pub(super) lags: BTreeMap<FoldedName, SyncLag>,
    pub(super) guard: GuardState,
    /// The IDs of the servers that vote.
    pub(super) voters: Vec<String>,
    /// The time in seconds since the Unix epoch.
    pub(super) unix_seconds: u64,
}

/// A round in progress.
pub(super) struct MemberRound<'a> {
    trackers: &'a mut MemberTrackers,
    step: MemberRoundStep,
    members: Vec<Member>,
    lags: BTreeMap<FoldedName, SyncLag>,
    guard: GuardState,
    unknown_nodes: UnknownNodes,
    /// Whether the quorum is so recent that a running agent may not be a member yet.
    is_rejoining: bool,
    doubted: Vec<SocketAddr>,
}

/// The subject of a round's next batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberRoundStep {
    MissingNodes,
    Departures,
    UnsyncedAgents,
    MassFailure,
    LockHolders,
    Reconciliation,
}

/// When the next round starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextMemberRound {
    /// Right after the pause between rounds, because something ends on a timer, without an event.
    AfterPause,
    /// When a member or a node changes, or at the regular interval.
    OnChange,
}

impl MemberTrackers {
    pub(super) fn new(
        restored_node_timeout: Duration,
        restriction: Option<MemberRestriction>,
        inherited: Arc<InheritedDepartures>,
        elected: Instant,
    ) -> Self {
        Self {
            elected,
            quorum: GossipQuorum::default(),
            restored_nodes: RestoredNodes::new(restored_node_timeout),
            inherited,
            departures: SeenDepartures::default(),
            restriction,
            unsynced: UnsyncedAgents::default(),
            holders: FailedHolders::default(),
        }
    }

    /// Starts a round. All its steps must get this same `view`.
    pub(super) fn start_round(&mut self, facts: MemberFacts, view: View<'_>, now: Instant) -> MemberRound<'_> {
        let MemberFacts { mut members, lags, guard, voters, unix_seconds } = facts;
        let unknown_nodes = match self.quorum.unknown_node_policy(&members, voters.iter().map(String::as_str), now) {
            UnknownNodes::Remove if guard != GuardState::Off => UnknownNodes::FailReplaced,
            verdict => verdict,
        };
        self.restored_nodes.add_awaited(&mut members, view, unix_seconds);
        let is_rejoining = self.quorum.awaits_rejoins(now);
        MemberRound {
            trackers: self,
            step: MemberRoundStep::MissingNodes,
            members,
            lags,
            guard,
            unknown_nodes,
            is_rejoining,
            doubted: Vec::new(),
        }
    }
}

impl MemberRound<'_> {
    /// Returns the next batch, which may be empty, or `None` once only [`Self::reconcile`] is left. `raft_servers` is
    /// called at most once in a round.
    pub(super) fn next_batch(
        &mut self,
        view: View<'_>,
        raft_servers: impl FnOnce() -> Vec<ServerInfo>,
        now: Instant,
    ) -> Option<Vec<Command>> {
        let (commands, next) = match self.step {
            MemberRoundStep::MissingNodes => (self.plan_missing_nodes(view), MemberRoundStep::Departures),
            MemberRoundStep::Departures => {
                (self.plan_departures(view, raft_servers, now), MemberRoundStep::UnsyncedAgents)
            }
            MemberRoundStep::UnsyncedAgents => (self.plan_unsynced_agents(view, now), MemberRoundStep::MassFailure),
            MemberRoundStep::MassFailure => (self.plan_mass_failure(view), MemberRoundStep::LockHolders),
            MemberRoundStep::LockHolders => (self.plan_lock_holders(view, now), MemberRoundStep::Reconciliation),
            MemberRoundStep::Reconciliation => return None,
        };
        self.step = next;
        Some(commands)
    }

    /// Returns the last batch, which reconciles the catalog with the members as the earlier steps have left them.
    pub(super) fn reconcile(&self, view: View<'_>) -> Vec<Command> {
        debug_assert_eq!(self.step, MemberRoundStep::Reconciliation);
        reconcile_members(&self.members, self.unknown_nodes, view).unwrap_or_else(|error| {
            warn!(%error, "failed to map a gossip member to a catalog node");
            Vec::new()
        })
    }

    pub(super) fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the gossip addresses of the members to ask whether they have returned.
    pub(super) fn doubted(&self) -> &[SocketAddr] {
        &self.doubted
    }

    pub(super) fn next_round(&self, now: Instant) -> NextMemberRound {
        let is_in_grace = !self.lags.is_empty() || self.trackers.holders.is_waiting() || !self.doubted.is_empty();
        let awaits_raft_address = self.trackers.restriction.as_ref().is_some_and(|it| it.awaits_raft_address(now));
        if self.guard != GuardState::Off || is_in_grace || self.is_rejoining || awaits_raft_address {
            NextMemberRound::AfterPause
        } else {
            NextMemberRound::OnChange
        }
    }

    fn plan_missing_nodes(&mut self, view: View<'_>) -> Vec<Command> {
        // The member list may be incomplete, so the absence of a member proves nothing.
        if !self.trackers.quorum.has_majority() || self.is_rejoining {
            debug!(
                is_rejoining = self.is_rejoining,
                "not looking for missing nodes without a lasting quorum in gossip"
            );
            return Vec::new();
        }
        // During a mass failure, the members that this server has never seen may be part of it.
        if self.guard == GuardState::Off {
            fail_missing_nodes(&mut self.members, self.unknown_nodes, view);
        }
        mark_missing_nodes(&self.members, view)
    }

    /// Corrects the members whose departure or identity is in doubt; returns the commands that retire former servers.
    fn plan_departures(
        &mut self,
        view: View<'_>,
        raft_servers: impl FnOnce() -> Vec<ServerInfo>,
        now: Instant,
    ) -> Vec<Command> {
        self.doubted = self.trackers.inherited.doubt(&mut self.members, view, self.trackers.elected, now);
        self.doubted.truncate(RETURN_QUESTIONS_MAX);
        // This precedes the restriction, which hides the departure of a member whose node is already gone.
        for node in self.trackers.departures.fail_unmonitored(&mut self.members, view) {
            debug!(%node, "removing a node whose agent left before it had a liveness check");
        }
        if let Some(restriction) = &mut self.trackers.restriction {
            restriction.apply(&mut self.members, &raft_servers(), self.unknown_nodes, view, now);
        }
        self.trackers.restored_nodes.retire_servers(view)
    }

    fn plan_unsynced_agents(&mut self, view: View<'_>, now: Instant) -> Vec<Command> {
        let leading_for = now.duration_since(self.trackers.elected);
        self.trackers.unsynced.withhold(&mut self.members, &self.lags, view, leading_for).unwrap_or_else(|error| {
            warn!(%error, "failed to take instances out of service whose agents cannot deliver check results");
            Vec::new()
        })
    }

    /// Exempts the members that the guard keeps from being marked as failed; returns the commands that record this.
    fn plan_mass_failure(&mut self, view: View<'_>) -> Vec<Command> {
        let (GuardState::Deciding(failure) | GuardState::Engaged(failure)) = &self.guard else { return Vec::new() };
        match failure.keep_last_instances(&mut self.members, view) {
            Ok(commands) if matches!(self.guard, GuardState::Engaged(_)) => return commands,
            // While the extent of the failure is unknown, the nodes are left as they are.
            Ok(_) => {}
            Err(error) => warn!(%error, "failed to apply the mass-failure guard"),
        }
        Vec::new()
    }

    fn plan_lock_holders(&mut self, view: View<'_>, now: Instant) -> Vec<Command> {
        let leading_for = now.duration_since(self.trackers.elected);
        self.trackers.holders.keep_locks(&mut self.members, view, leading_for).unwrap_or_else(|error| {
            warn!(%error, "failed to take a failed host with locks out of service");
            Vec::new()
        })
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::membership::{Liveness, MassFailure};
    use tribune_core::{Authority, Index, Node, NodeName, State};

    use super::*;

    struct SimulatedTerm {
        trackers: MemberTrackers,
        state: State,
    }

    impl SimulatedTerm {
        fn new() -> Self {
            let trackers = MemberTrackers::new(Duration::ZERO, None, Arc::default(), Instant::now());
            Self { trackers, state: State::default() }
        }

        /// Runs a round some seconds after the election, and applies its commands.
        fn run_round(&mut self, facts: MemberFacts, seconds: u64) -> NextMemberRound {
            let now = self.trackers.elected + Duration::from_secs(seconds);
            let view = self.state.view(&Authority::Unrestricted);
            let mut round = self.trackers.start_round(facts, view, now);
            let mut commands = Vec::new();
            while let Some(batch) = round.next_batch(view, Vec::new, now) {
                commands.extend(batch);
            }
            commands.extend(round.reconcile(view));
            let next = round.next_round(now);
            for command in commands {
                self.state.apply(Index(self.state.index().0 + 1), &command);
            }
            next
        }

        fn has_node(&self, name: &str) -> bool {
            self.state.view(&Authority::Unrestricted).node(name).is_some()
        }
    }

    /// Returns the facts of a datacenter with these live members, whose only voter is `voter`.
    fn facts(names: &[&str]) -> MemberFacts {
        let member = |name: &str| {
            let node = Node { id: name.into(), ..Node::new(NodeName::new(name).unwrap(), "10.0.0.1") };
            Member { node, liveness: Liveness::Alive, server: None }
        };
        MemberFacts {
            members: names.iter().copied().map(member).collect(),
            lags: BTreeMap::new(),
            guard: GuardState::Off,
            voters: vec!["voter".to_owned()],
            unix_seconds: 1_700_000_000,
        }
    }

    fn during_mass_failure() -> MemberFacts {
        MemberFacts { guard: GuardState::Deciding(MassFailure::default()), ..facts(&["voter"]) }
    }

    #[test]
    fn rounds_repeat_while_something_ends_on_a_timer() {
        let lags = BTreeMap::from([(FoldedName::new("voter"), SyncLag::Pending)]);
        let steps = [
            (0, facts(&["voter"]), NextMemberRound::AfterPause),
            (14, facts(&["voter"]), NextMemberRound::AfterPause),
            (15, facts(&["voter"]), NextMemberRound::OnChange),
            (16, MemberFacts { lags, ..facts(&["voter"]) }, NextMemberRound::AfterPause),
            (17, during_mass_failure(), NextMemberRound::AfterPause),
            (18, facts(&["voter"]), NextMemberRound::OnChange),
            // Only a change of the members can bring the quorum back.
            (19, facts(&[]), NextMemberRound::OnChange),
        ];
        let mut term = SimulatedTerm::new();
        for (seconds, facts, expected) in steps {
            assert_eq!(term.run_round(facts, seconds), expected, "after {seconds} s");
        }
    }

    #[test]
    fn a_missing_node_is_removed_only_with_a_lasting_quorum_and_no_mass_failure() {
        let cases = [
            (facts(&["voter"]), 59, true),
            (facts(&["voter"]), 60, false),
            (facts(&[]), 60, true),
            (during_mass_failure(), 60, true),
        ];
        for (number, (later, seconds, stays)) in cases.into_iter().enumerate() {
            let mut term = SimulatedTerm::new();
            term.run_round(facts(&["voter", "web"]), 0);
            assert!(term.has_node("web"));
            term.run_round(later, seconds);
            assert_eq!(term.has_node("web"), stays, "case {number}");
        }
    }
}
