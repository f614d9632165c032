//! Keeps a new leader from acting on a departure that is no longer true, because it has missed the member's return.
//!
//! Gossip and the log travel separately, so every server notes the index of its log at which it saw each member leave
//! or fail. A node that was created or marked as alive after that has returned. The leader leaves it as it is, and asks
//! its agent directly. Departures during its own term need no such doubt, because no other leader has seen more.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::membership::{Liveness, Member, is_failed_host, is_marked_alive};
use tribune_core::state::{LIVENESS_CHECK, NodeView, View};
use tribune_core::{FoldedName, Index};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_raft::Replica;

/// How long a leader waits for gossip to confirm a return that the log shows: the interval of push-pull exchanges.
/// The host may have died again unnoticed, so the wait must end.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How long it waits for an answer from any other departed member that is in service in the catalog. One that left and
/// returned during the election has left no trace in the log.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum interval between scans of the members. An agent needs longer to leave, start and register.
const SCAN_PAUSE: Duration = Duration::from_millis(200);

/// When this server saw members depart, across its roles and terms.
#[derive(Default)]
pub(super) struct InheritedDepartures(Mutex<BTreeMap<FoldedName, SeenDeparture>>);

#[derive(Clone, Copy)]
struct SeenDeparture {
    since: Instant,
    /// The last entry of the log that this server had applied then.
    index: Index,
    address: SocketAddr,
}

impl InheritedDepartures {
    /// Notes the departures that gossip reports. Never returns.
    pub(super) async fn follow_gossip(&self, pool: &GossipPool, replica: &Replica) {
        let mut changes = pool.changes();
        loop {
            changes.borrow_and_update();
            self.observe(pool.members().iter(), replica.state().index());
            sleep(SCAN_PAUSE).await;
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Marks the members that may have returned before this server was `elected` as [`Liveness::Unconfirmed`], and
    /// returns their gossip addresses.
    pub(super) fn doubt(
        &self,
        members: &mut [Member],
        view: View<'_>,
        elected: Instant,
        now: Instant,
    ) -> Vec<SocketAddr> {
        let departures = self.0.lock();
        let mut addresses = Vec::new();
        for member in members.iter_mut().filter(|it| matches!(it.liveness, Liveness::Left | Liveness::Failed)) {
            let Some(departure) = departures.get(&member.node.name.folded()) else { continue };
            let Some(node) = view.node(member.node.name.as_str()) else { continue };
            let is_in_service =
                node.node().value.id == member.node.id && !node.checks().any(|it| is_failed_host(it.check));
            let timeout = if last_arrival(&node) > departure.index { CONFIRMATION_TIMEOUT } else { QUESTION_TIMEOUT };
            if is_in_service && departure.since <= elected && now.duration_since(elected) < timeout {
                debug!(node = %member.node.name, "keeping a node whose return this server may have missed");
                member.liveness = Liveness::Unconfirmed;
                addresses.push(departure.address);
            }
        }
        addresses
    }

    fn observe<'a>(&self, members: impl Iterator<Item = &'a GossipMember>, index: Index) {
        let mut departures = self.0.lock();
        let before = std::mem::take(&mut *departures);
        for member in members.filter(|member| matches!(member.status, MemberStatus::Left | MemberStatus::Failed)) {
            let name = FoldedName::new(&member.name);
            let departure = match before.get(&name) {
                Some(known) if known.since == member.since => *known,
                _ => SeenDeparture { since: member.since, index, address: member.address },
            };
            departures.insert(name, departure);
        }
    }
}

/// Returns the index at which a node was created, or a leader last saw it come alive.
fn last_arrival(node: &NodeView<'_>) -> Index {
    match node.check(LIVENESS_CHECK) {
        Some(liveness) if is_marked_alive(node) => liveness.check.modified,
        _ => node.node().created,
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::membership::{UnknownNodes, reconcile_members};
    use tribune_core::{Authority, DatacenterName, Node, NodeName, State};

    use super::*;

    fn member(liveness: Liveness) -> Member {
        let node = Node { id: "id".into(), ..Node::new(NodeName::new("web").unwrap(), "10.0.0.1") };
        Member { node, liveness, server: None }
    }

    fn gossiped(status: MemberStatus) -> GossipMember {
        GossipMember {
            name: "web".to_owned(),
            id: "id".to_owned(),
            datacenter: DatacenterName::new("dc1").unwrap(),
            address: ([10, 0, 0, 1], 8301).into(),
            tags: Default::default(),
            status,
            since: Instant::now(),
            round_trip: None,
        }
    }

    fn reconcile(state: &mut State, liveness: Liveness) {
        let view = state.view(&Authority::Unrestricted);
        for command in reconcile_members(&[member(liveness)], UnknownNodes::Keep, view).unwrap() {
            state.apply(Index(state.index().0 + 1), &command);
        }
    }

    /// Returns for how many seconds a new leader doubts a departure, after its predecessor has seen these stages.
    async fn seconds_of_doubt(status: MemberStatus, liveness: Liveness, seen_by_predecessor: &[Liveness]) -> u64 {
        let mut state = State::default();
        reconcile(&mut state, Liveness::Alive);
        let departures = InheritedDepartures::default();
        let departed = [gossiped(status)];
        departures.observe(departed.iter(), state.index());
        for stage in seen_by_predecessor {
            reconcile(&mut state, *stage);
            departures.observe(departed.iter(), state.index());
        }

        let elected = Instant::now();
        let view = state.view(&Authority::Unrestricted);
        while !departures.doubt(&mut [member(liveness)], view, elected, Instant::now()).is_empty() {
            sleep(Duration::from_secs(1)).await;
        }
        elected.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_waits_longest_for_a_return_that_the_log_shows() {
        for (status, liveness) in [(MemberStatus::Left, Liveness::Left), (MemberStatus::Failed, Liveness::Failed)] {
            assert_eq!(seconds_of_doubt(status, liveness, &[liveness, Liveness::Alive]).await, 30);
            assert_eq!(seconds_of_doubt(status, liveness, &[]).await, 1);
            assert_eq!(seconds_of_doubt(status, liveness, &[liveness]).await, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_departure_during_the_term_is_not_doubted() {
        let elected = Instant::now();
        sleep(SCAN_PAUSE).await;
        let mut state = State::default();
        let departures = InheritedDepartures::default();
        departures.observe([gossiped(MemberStatus::Left)].iter(), state.index());
        // The leader's own write was under way.
        reconcile(&mut state, Liveness::Alive);
        let view = state.view(&Authority::Unrestricted);
        assert_eq!(departures.doubt(&mut [member(Liveness::Left)], view, elected, Instant::now()), []);
    }
}
