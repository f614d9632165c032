//! Keeps the locks of a failed host until their holders must have stopped.
//!
//! Gossip declares a host failed within seconds, but a host that is only cut off keeps running. Its lock holders stop
//! when their renewals or watches have failed for long enough, and a semaphore has no lock delay to cover that time.
//!
//! A critical liveness check would end their sessions at once. It therefore has only a warning until they have expired,
//! and a critical check of the node takes its instances out of service meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use super::ownership::has_liveness_check;
use super::reachability::{is_failed_host, node_of};
use super::unknown_health::UNREACHABLE_PREFIX;
use super::{Liveness, Member, NOT_ALIVE_OUTPUT, liveness_check};
use crate::command::{Command, Registration};
use crate::ids::{CheckId, FoldedName, InvalidName};
use crate::model::{Check, HealthStatus};
use crate::session::{Session, SessionChange};
use crate::state::{LIVENESS_CHECK, NodeView, View};

/// Maximum time for which a failed host keeps its locks. A session with a TTL of up to a minute expires within it. A
/// client that chooses hours relies on the liveness check instead, and must not block its successor for that long.
const HOLD_MAX: Duration = Duration::from_secs(120);

/// The output of the liveness check meanwhile.
const HOLDING_OUTPUT: &str = "Agent not live or unreachable, keeps its locks until their sessions expire";

/// Since when one leader has seen each holder of locks failed. Its successor starts over, as it does with the TTLs.
#[derive(Debug, Default)]
pub struct FailedHolders {
    failed_since: BTreeMap<FoldedName, Duration>,
}

impl FailedHolders {
    /// Marks the failed members that keep their locks as [`Liveness::Unconfirmed`], and returns the commands that take
    /// them out of service. `now` is the time since any fixed instant.
    pub fn keep_locks(
        &mut self,
        members: &mut [Member],
        view: View<'_>,
        now: Duration,
    ) -> Result<Vec<Command>, InvalidName> {
        let before = std::mem::take(&mut self.failed_since);
        let mut commands = Vec::new();
        for member in members.iter_mut().filter(|it| matches!(it.liveness, Liveness::Failed | Liveness::Missing)) {
            let Some(node) = node_of(member, view).filter(has_liveness_check) else { continue };
            let name = node.name().folded();
            let sessions = view.sessions_on(name.as_str()).map(|session| &session.value);
            let (expiring, lasting): (Vec<_>, Vec<_>) =
                sessions.filter(|session| depends_on_liveness(session)).partition(|session| session.ttl.is_some());
            if !expiring.iter().any(|session| view.state().holds_keys(&session.id)) {
                continue;
            }

            let since = before.get(&name).copied().unwrap_or(now);
            self.failed_since.insert(name, since);
            if now >= since + HOLD_MAX {
                continue;
            }
            member.liveness = Liveness::Unconfirmed;
            commands.extend(take_out_of_service(node)?);
            // These have no TTL to wait for, and end as they would on any other failed host.
            for session in lasting {
                commands.push(Command::Session(Box::new(SessionChange::Destroy(session.id.clone()))));
            }
        }
        Ok(commands)
    }

    /// Returns whether the last round found a failed host with locks. No change of a node announces their end.
    pub fn is_waiting(&self) -> bool {
        !self.failed_since.is_empty()
    }
}

fn depends_on_liveness(session: &Session) -> bool {
    session.checks().any(|id| id.as_str().eq_ignore_ascii_case(LIVENESS_CHECK))
}

/// Returns the command that marks the whole node, unless it is marked. It is removed like the marks of instances.
fn take_out_of_service(node: NodeView<'_>) -> Result<Option<Command>, InvalidName> {
    if node.checks().any(|it| is_failed_host(it.check)) {
        return Ok(None);
    }
    let mark = Check::new(CheckId::new(UNREACHABLE_PREFIX)?, "Node Unreachable", HealthStatus::Critical);
    let mark = Check { output: NOT_ALIVE_OUTPUT.into(), ..mark };
    let checks = vec![liveness_check(HealthStatus::Warning, HOLDING_OUTPUT)?, mark];
    Ok(Some(Registration { skip_node_update: true, checks, ..Registration::new(node.node().value.clone()) }.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{AGENT_META_KEY, UnknownNodes, reconcile_members};
    use crate::model::HealthStatus::{Critical, Passing, Warning};
    use crate::{Authority, Index, InstanceId, KvChange, KvKey, KvPut, KvPutMode, Node, NodeName};
    use crate::{ServiceInstance, ServiceName, SessionId, State};

    const TTL: Option<Duration> = Some(Duration::from_secs(15));

    /// A leader with one host, which runs `web`.
    #[derive(Default)]
    struct LeaderOfHolder {
        state: State,
        holders: FailedHolders,
    }

    fn node() -> Node {
        let meta = [(AGENT_META_KEY.into(), "".into())].into_iter().collect();
        Node { id: "id".into(), meta, ..Node::new(NodeName::new("host").unwrap(), "10.0.0.1") }
    }

    impl LeaderOfHolder {
        fn new() -> Self {
            let mut leader = Self::default();
            let service = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
            leader.apply(&Registration { service: Some(service), ..Registration::new(node()) }.into());
            leader.round(Liveness::Alive, 0);
            leader
        }

        fn apply(&mut self, command: &Command) {
            assert!(self.state.apply(Index(self.state.index().0 + 1), command).outcome.is_change());
        }

        fn create_session(&mut self, number: u8, ttl: Option<Duration>) -> SessionId {
            let id = SessionId::new(&format!("00000000-0000-0000-0000-{number:012}")).unwrap();
            let node_checks = Some([CheckId::new(LIVENESS_CHECK).unwrap()].into());
            let session = Session { ttl, node_checks, ..Session::new(id.clone(), node().name) };
            self.apply(&Command::Session(Box::new(SessionChange::Create(session))));
            id
        }

        fn lock(&mut self, number: u8, ttl: Option<Duration>) -> SessionId {
            let id = self.create_session(number, ttl);
            let key = KvKey::new(id.as_str()).unwrap();
            let put = KvPut { key, value: Default::default(), flags: 0, mode: KvPutMode::Acquire(id.clone()) };
            self.apply(&Command::Kv(Box::new(KvChange::Put(put))));
            id
        }

        /// Returns the status of the liveness check and of `web` after a round, and the number of locks.
        fn round(&mut self, liveness: Liveness, seconds: u64) -> (HealthStatus, HealthStatus, usize) {
            let mut members = [Member { node: node(), liveness, server: None }];
            let view = self.state.view(&Authority::Unrestricted);
            let mut commands = self.holders.keep_locks(&mut members, view, Duration::from_secs(seconds)).unwrap();
            commands.extend(reconcile_members(&members, UnknownNodes::Keep, view).unwrap());
            for command in &commands {
                self.apply(command);
            }

            let view = self.state.view(&Authority::Unrestricted);
            let node = view.node("host").unwrap();
            let liveness = node.check(LIVENESS_CHECK).unwrap().check.value.status;
            (liveness, node.instance("web").unwrap().status(), view.locks().count())
        }
    }

    #[test]
    fn a_failed_host_leaves_service_at_once_and_keeps_its_lock_until_the_ttl_ends() {
        let mut leader = LeaderOfHolder::new();
        let expiring = leader.lock(1, TTL);
        leader.lock(2, None);
        assert_eq!(leader.round(Liveness::Failed, 5), (Warning, Critical, 1));
        assert_eq!(leader.round(Liveness::Failed, 29), (Warning, Critical, 1));
        leader.apply(&Command::Session(Box::new(SessionChange::Expire { term: 0, sessions: vec![expiring] })));
        assert_eq!(leader.round(Liveness::Failed, 30), (Critical, Critical, 0));
        assert!(!leader.holders.is_waiting());
        assert_eq!(leader.round(Liveness::Alive, 31), (Passing, Passing, 0));
    }

    #[test]
    fn a_host_that_returns_keeps_its_lock_and_no_host_keeps_one_beyond_the_limit() {
        let mut leader = LeaderOfHolder::new();
        leader.lock(1, Some(Duration::from_secs(86_400)));
        assert_eq!(leader.round(Liveness::Failed, 0), (Warning, Critical, 1));
        assert_eq!(leader.round(Liveness::Alive, 10), (Passing, Passing, 1));
        assert_eq!(leader.round(Liveness::Failed, 100), (Warning, Critical, 1));
        assert_eq!(leader.round(Liveness::Failed, 219), (Warning, Critical, 1));
        assert_eq!(leader.round(Liveness::Failed, 220), (Critical, Critical, 0));
    }

    #[test]
    fn a_host_without_an_expiring_lock_fails_at_once() {
        let mut leader = LeaderOfHolder::new();
        leader.create_session(1, TTL);
        leader.lock(2, None);
        assert_eq!(leader.round(Liveness::Failed, 0), (Critical, Critical, 0));
    }
}
