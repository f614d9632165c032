//! The catalog changes for agents that gossip, but whose check results do not reach the catalog.
//!
//! Such an agent is alive, so its liveness check keeps passing: a critical one would also end its sessions and free its
//! name. Each instance is taken out of service by a check of its own, as on a node that the mass-failure guard keeps.
//!
//! The manual calls such an agent *stalled*. A fault of the servers or of most agents takes nothing out of service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::mass_failure::mark_unreachable;
use super::ownership::has_liveness_check;
use super::reachability::{is_failed_host, node_of};
use super::{Liveness, Member, is_marked_alive};
use crate::command::Command;
use crate::ids::{FoldedName, InvalidName};
use crate::state::View;

/// The type of the liveness check of a stalled agent. It is stored, and so cannot change.
const STALLED_KIND: &str = "stalled";

/// The output of that check, and of the checks that take the agent's instances out of service.
const STALLED_OUTPUT: &str = "Agent alive, but unable to deliver check results to the servers";

/// The time over which full syncs of all agents are spread, per member: 200 agents sync per second.
pub const SYNC_STAGGER_PER_MEMBER: Duration = Duration::from_millis(5);

/// How long a leader watches a stall before it acts, in addition to the stagger. In that time the agent retries, and
/// the others find out whether they are stalled too.
const STALL_GRACE: Duration = Duration::from_secs(20);

/// What an agent announces while the catalog may have outdated results of its checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncLag {
    /// It has not synced since it started or was cut off. Nothing on its node returns to service.
    Pending,
    /// It does not reach a leader, although there seems to be one. Its instances are taken out of service.
    Stalled,
}

impl SyncLag {
    /// The gossip tag. An agent that is in sync has none.
    pub const TAG: &str = "sync";

    /// Returns the value of the tag.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Stalled => "stalled",
        }
    }

    /// Reads a member's tags.
    pub fn from_tags(tags: &BTreeMap<String, String>) -> Option<Self> {
        let value = tags.get(Self::TAG)?;
        [Self::Pending, Self::Stalled].into_iter().find(|lag| lag.as_str() == value.as_str())
    }
}

/// Since when one leader has seen each agent stalled. Its successor starts over, so an outage never counts.
#[derive(Debug, Default)]
pub struct UnsyncedAgents {
    stalled_since: BTreeMap<FoldedName, Duration>,
}

impl UnsyncedAgents {
    /// Marks the lagging members that must not return to service as [`Liveness::Unconfirmed`], and returns the commands
    /// that take the instances of stalled ones out of service. `now` is the time since any fixed instant.
    pub fn withhold(
        &mut self,
        members: &mut [Member],
        lags: &BTreeMap<FoldedName, SyncLag>,
        view: View<'_>,
        now: Duration,
    ) -> Result<Vec<Command>, InvalidName> {
        let overdue = self.overdue(members, lags, now);
        let mut commands = Vec::new();
        for member in members.iter_mut().filter(|member| member.liveness == Liveness::Alive) {
            let name = member.node.name.folded();
            if !lags.contains_key(&name) {
                continue;
            }
            let Some(node) = node_of(member, view).filter(has_liveness_check) else { continue };
            let is_overdue = overdue.contains(&name);
            if is_overdue || !is_marked_alive(&node) {
                member.liveness = Liveness::Unconfirmed;
            }
            if is_overdue && !node.checks().any(|it| is_failed_host(it.check)) {
                let instances: Vec<_> = node.instances().collect();
                commands.extend(mark_unreachable(node, &instances, STALLED_KIND, STALLED_OUTPUT, STALLED_OUTPUT)?);
            }
        }
        Ok(commands)
    }

    /// Updates the timers, and returns the members that have been stalled for the whole grace period.
    fn overdue(
        &mut self,
        members: &[Member],
        lags: &BTreeMap<FoldedName, SyncLag>,
        now: Duration,
    ) -> BTreeSet<FoldedName> {
        let before = std::mem::take(&mut self.stalled_since);
        let mut clients = 0;
        for member in members.iter().filter(|member| member.liveness == Liveness::Alive) {
            clients += usize::from(member.server.is_none());
            let name = member.node.name.folded();
            if lags.get(&name) == Some(&SyncLag::Stalled) {
                let since = before.get(&name).copied().unwrap_or(now);
                self.stalled_since.insert(name, since);
            }
        }

        // A fault that most agents share says nothing about their instances. When it ends, the timers start over.
        if self.stalled_since.len() > (clients / 2).max(1) {
            self.stalled_since.clear();
        }

        // An agent may have to finish one staggered wait before it starts the next.
        let grace = STALL_GRACE + SYNC_STAGGER_PER_MEMBER * u32::try_from(2 * members.len()).unwrap_or(u32::MAX);
        let overdue = self.stalled_since.iter().filter(|(_, since)| now.saturating_sub(**since) >= grace);
        overdue.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use crate::command::Registration;
    use crate::ids::{Index, InstanceId, NodeName, ServiceName};
    use crate::membership::{UnknownNodes, reconcile_members};
    use crate::model::{HealthStatus, Node, ServiceInstance};
    use crate::state::State;

    const NAMES: [&str; 3] = ["a", "b", "c"];

    /// Runs a leader's rounds. Each has its second, a letter for each agent (in sync `.`, `f`ailed, `p`ending or
    /// `s`talled), and the nodes that are in service afterward.
    fn check(rounds: &[(u64, &str, &str)]) -> State {
        let all = Authority::unrestricted();
        let node = |name: &str| Node { id: name.into(), ..Node::new(NodeName::new(name).unwrap(), "10.0.0.1") };
        let alive = NAMES.map(|name| Member { node: node(name), liveness: Liveness::Alive, server: None });
        let web = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        let mut state = State::default();
        let mut commands = reconcile_members(&alive, UnknownNodes::Keep, state.view(&all)).unwrap();
        for name in NAMES {
            commands.push(Command::from(Registration { service: Some(web.clone()), ..Registration::new(node(name)) }));
        }
        apply(&mut state, &commands);

        let mut unsynced = UnsyncedAgents::default();
        for &(second, letters, expected) in rounds {
            let mut members = alive.clone();
            let mut lags = BTreeMap::new();
            for (member, letter) in members.iter_mut().zip(letters.chars()) {
                match letter {
                    'f' => member.liveness = Liveness::Failed,
                    'p' => lags.extend([(member.node.name.folded(), SyncLag::Pending)]),
                    's' => lags.extend([(member.node.name.folded(), SyncLag::Stalled)]),
                    _ => {}
                }
            }
            let now = Duration::from_secs(second);
            let mut commands = unsynced.withhold(&mut members, &lags, state.view(&all), now).unwrap();
            commands.extend(reconcile_members(&members, UnknownNodes::Keep, state.view(&all)).unwrap());
            apply(&mut state, &commands);

            let view = state.view(&all);
            let served = view.instances("web").filter(|instance| instance.status() == HealthStatus::Passing);
            let served: String = served.map(|instance| instance.node.value.name.to_string()).collect();
            assert_eq!(served, expected, "at {second} s");
        }
        state
    }

    fn apply(state: &mut State, commands: &[Command]) {
        for command in commands {
            state.apply(Index(state.index().0 + 1), command);
        }
    }

    #[test]
    fn failed_node_returns_only_after_it_has_synced() {
        check(&[(0, "fp.", "bc"), (1, "pp.", "bc"), (10, "sp.", "bc"), (99, "sp.", "bc"), (100, "...", "abc")]);
    }

    #[test]
    fn stalled_agent_is_out_of_service_until_it_has_synced() {
        check(&[(50, "s..", "abc"), (69, "s..", "abc"), (71, "s..", "bc"), (72, "p..", "bc"), (73, "...", "abc")]);
    }

    #[test]
    fn stalled_agent_keeps_its_liveness_check_passing() {
        let state = check(&[(0, "s..", "abc"), (21, "s..", "bc")]);
        let all = Authority::unrestricted();
        assert!(!state.view(&all).node("a").unwrap().checks().any(|it| is_failed_host(it.check)));
    }

    #[test]
    fn stall_of_most_agents_takes_nothing_out_of_service() {
        check(&[(0, "s..", "abc"), (15, "ss.", "abc"), (900, "ss.", "abc"), (901, "s..", "abc"), (922, "s..", "bc")]);
    }
}
