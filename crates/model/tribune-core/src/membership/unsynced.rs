//! The catalog changes for agents that gossip, but whose check results do not reach the catalog.
//!
//! The manual calls such an agent *stalled*. The health of its instances is unknown (see `unknown_health.rs`), so a
//! fault that all agents share takes nothing out of service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::ownership::has_liveness_check;
use super::reachability::{is_failed_host, node_of};
use super::unknown_health::{UNREACHABLE_PREFIX, UnknownHealth};
use super::{Liveness, Member, is_marked_alive};
use crate::command::Command;
use crate::ids::{FoldedName, InvalidName};
use crate::state::View;

/// The type of the liveness check of a stalled agent. It is stored, and so cannot change.
const STALLED_KIND: &str = "stalled";

/// The output of that check, and of the checks that take the agent's instances out of service.
const STALLED_OUTPUT: &str = "Agent alive, but unable to deliver check results to the servers";

/// How long a leader watches a stall before it acts. The agent retries several times meanwhile.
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
    /// Marks the lagging members that must not return to service as not alive, and returns the commands
    /// that take the instances of stalled ones out of service. `now` is the time since any fixed instant.
    pub fn withhold(
        &mut self,
        members: &mut [Member],
        lags: &BTreeMap<FoldedName, SyncLag>,
        view: View<'_>,
        now: Duration,
    ) -> Result<Vec<Command>, InvalidName> {
        let before = std::mem::take(&mut self.stalled_since);
        let mut hosts = BTreeSet::new();
        for member in members.iter() {
            let name = member.node.name.folded();
            if member.liveness != Liveness::Alive {
                hosts.insert(name);
            } else if lags.get(&name) == Some(&SyncLag::Stalled) {
                self.stalled_since.insert(name.clone(), before.get(&name).copied().unwrap_or(now));
                hosts.insert(name);
            }
        }

        let mut unknown = UnknownHealth::new(view, &hosts, UNREACHABLE_PREFIX);
        let mut commands = Vec::new();
        for member in members.iter_mut().filter(|member| member.liveness == Liveness::Alive) {
            let name = member.node.name.folded();
            if !lags.contains_key(&name) {
                continue;
            }
            if member.replaces_node(view) {
                // It would bring the instances of its predecessor back into service, which its first sync removes. As a
                // failed member it still frees the name.
                member.liveness = Liveness::Failed;
                continue;
            }
            let Some(node) = node_of(member, view).filter(has_liveness_check) else { continue };
            let is_overdue = self.stalled_since.get(&name).is_some_and(|since| now >= *since + STALL_GRACE);
            if is_overdue || !is_marked_alive(&node) {
                member.liveness = Liveness::Unconfirmed;
            }
            if is_overdue && !node.checks().any(|it| is_failed_host(it.check)) {
                commands.extend(unknown.mark_node(node, STALLED_KIND, STALLED_OUTPUT)?);
            }
        }
        Ok(commands)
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
    fn a_reinstalled_host_does_not_bring_back_the_instances_of_its_predecessor() {
        let all = Authority::unrestricted();
        let node = Node { id: "new".into(), ..Node::new(NodeName::new("a").unwrap(), "10.0.0.1") };
        let successor = Member { node, liveness: Liveness::Alive, server: None };
        // The failure of the predecessor may not have been noticed.
        for mut state in [check(&[(0, "f..", "bc")]), check(&[])] {
            let mut round = |lags: &BTreeMap<FoldedName, SyncLag>| {
                let mut members = [successor.clone()];
                UnsyncedAgents::default().withhold(&mut members, lags, state.view(&all), Duration::ZERO).unwrap();
                let commands = reconcile_members(&members, UnknownNodes::Keep, state.view(&all)).unwrap();
                apply(&mut state, &commands);
                is_marked_alive(&state.view(&all).node("a").unwrap())
            };
            assert!(!round(&[(FoldedName::new("a"), SyncLag::Pending)].into()));
            assert!(round(&BTreeMap::new()), "it has synced");
        }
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
    fn stall_of_all_agents_takes_nothing_out_of_service() {
        check(&[(0, "s..", "abc"), (15, "sss", "abc"), (900, "sss", "abc"), (901, "ss.", "c"), (902, "...", "abc")]);
    }

    #[test]
    fn stalled_instances_return_when_they_become_the_last() {
        check(&[(0, "ss.", "abc"), (21, "ss.", "c"), (22, "sss", "abc"), (23, "ss.", "c"), (24, "ssf", "ab")]);
    }
}
