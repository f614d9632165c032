//! Node leases, timed by the leader. It deregisters the nodes whose leases are not renewed.
//!
//! As with sessions, leases elapse only while a quorum responds, and a new leader restarts them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::warn;
use tribune_api::GoDuration;
use tribune_api::node_lease::{NodeLeaseBody, NodeLeaseRequest};
use tribune_core::node_lease::{NodeLeaseTimer, NodeLeaseTimers};
use tribune_core::{Authority, CommandOutcome, FoldedName, Index, ReadConsistency, Topic};
use tribune_raft::{LeaderTerm, Replica};

/// Interval between checks for expired leases.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for a change of the nodes while there are no leases.
const IDLE_WAIT: Duration = Duration::from_secs(60);
/// Time without a quorum after which all leases restart.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(3);

/// The node leases of the datacenter, tracked while this server is the leader.
pub(super) struct NodeLeases {
    replica: Replica,
    clock_start: Instant,
    /// The timers, and the index of the nodes that they reflect.
    timers: Mutex<(NodeLeaseTimers, Option<Index>)>,
}

impl NodeLeases {
    pub(super) fn new(replica: Replica) -> Self {
        Self { replica, clock_start: Instant::now(), timers: Mutex::default() }
    }

    /// Expires leases as the leader of `term`. Never returns.
    pub(super) async fn run(&self, term: &LeaderTerm) {
        *self.timers.lock() = Default::default();
        let mut confirmed = Instant::now();
        loop {
            sleep(ROUND_INTERVAL).await;
            let seen = self.replica.state().index_of(&Topic::Nodes);
            if self.with_timers(|timers, _| timers.timers().next().is_none()) {
                self.replica.changed(&Topic::Nodes, seen, Instant::now() + IDLE_WAIT).await;
            } else if self.replica.read(ReadConsistency::Default).await.is_ok() {
                if std::mem::replace(&mut confirmed, Instant::now()).elapsed() > QUORUM_SILENCE_MAX {
                    self.with_timers(NodeLeaseTimers::restart_all);
                }
                // A node loses its lease when it gains the check of an agent, which does not raise the index.
                self.timers.lock().1 = None;
                for lease in self.with_timers(NodeLeaseTimers::expired) {
                    self.remove_node(term, &lease).await;
                    confirmed = Instant::now();
                }
            }
        }
    }

    /// Serves a request. A quorum has confirmed since it arrived that this server leads.
    pub(super) fn handle(&self, request: &NodeLeaseRequest) -> Vec<NodeLeaseBody> {
        self.with_timers(|timers, now| {
            let describe = |timer: &NodeLeaseTimer| NodeLeaseBody {
                node: timer.node.to_string(),
                ttl: GoDuration::from(timer.ttl).to_string(),
                idle_seconds: now.saturating_sub(timer.renewed).as_secs(),
            };
            match request {
                NodeLeaseRequest::RenewNodeLease(node) => {
                    timers.renew(&FoldedName::new(node), now).map(describe).into_iter().collect()
                }
                NodeLeaseRequest::ListNodeLeases => timers.timers().map(describe).collect(),
            }
        })
    }

    /// Runs `work` on timers that reflect the current state, with the current time.
    fn with_timers<T>(&self, work: impl FnOnce(&mut NodeLeaseTimers, Duration) -> T) -> T {
        let (timers, seen) = &mut *self.timers.lock();
        let state = self.replica.state();
        let now = self.clock_start.elapsed();
        let index = Some(state.index_of(&Topic::Nodes));
        if std::mem::replace(seen, index) != index {
            timers.follow_state(state.view(&Authority::Unrestricted), now);
        }
        work(timers, now)
    }

    async fn remove_node(&self, term: &LeaderTerm, lease: &NodeLeaseTimer) {
        let node = lease.node.as_str();
        match term.propose(lease.expiry_command()).await {
            // The node has changed since, which restarts its lease.
            Ok(CommandOutcome::Refused(_)) => {}
            Ok(_) => {
                metrics::counter!("tribune.node_lease.expired").increment(1);
                warn!(node, ttl = ?lease.ttl, "deregistered a node whose lease expired");
            }
            Err(error) => warn!(node, %error, "failed to deregister a node whose lease expired"),
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::node_lease::LEASE_TTL_KEY;
    use tribune_core::{Node, Registration};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, eventually, node, while_running};

    const TTL: Duration = Duration::from_secs(10);

    async fn register_leased(leader: &LoneLeader, number: u8) {
        let meta = [(LEASE_TTL_KEY.into(), GoDuration::from(TTL).to_string().into())].into_iter().collect();
        leader.write(Registration::new(Node { meta, ..node(number) }).into()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_whose_lease_is_not_renewed_is_deregistered() {
        let leader = LoneLeader::start().await;
        let leases = NodeLeases::new(leader.replica.clone());
        let renew = |name: &str| leases.handle(&NodeLeaseRequest::RenewNodeLease(name.to_owned())).len();
        while_running(leases.run(&leader.term), async {
            // The first lease has to end the wait of an idle leader.
            sleep(ROUND_INTERVAL * 2).await;
            leader.write(Registration::new(node(2)).into()).await;
            register_leased(&leader, 3).await;
            register_leased(&leader, 4).await;

            sleep(TTL - ROUND_INTERVAL).await;
            assert!(leader.has_node(3));
            assert_eq!(["n2", "n4"].map(renew), [0, 1]);
            sleep(TTL - ROUND_INTERVAL).await;
            assert_eq!([2, 3, 4].map(|number| leader.has_node(number)), [true, false, true]);

            eventually("the renewed lease expires", || !leader.has_node(4)).await;
            assert_eq!(renew("n4"), 0);
        })
        .await;
        leader.stop().await;
    }
}
