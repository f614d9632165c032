//! Requests for a full sync. Servers send one after they record a maintenance request for a node, and their gossip tags
//! ask all agents for one when the state is replaced. A tag also reaches an agent that was cut off at the time.
//!
//! A request carries no data and no authority: the agent reads the catalog with its own tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use tracing::debug;
use tribune_core::NodeName;
use tribune_gossip::{CLUSTER_TAG, GossipMember, GossipPool, MemberStatus};
use tribune_local::LocalAgent;

use crate::membership::RESTORED_TAG;

/// Minimum interval between requested syncs, because any gossip member can request them. Those in between are merged.
const REQUESTED_SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// The time over which full syncs of all agents are spread, per member: 200 agents sync per second.
const SYNC_STAGGER_PER_MEMBER: Duration = Duration::from_millis(5);

/// Sends and follows requests for a full sync.
#[derive(Clone)]
pub(crate) struct SyncRequests {
    pub(crate) node: NodeName,
    pub(crate) lan_pool: GossipPool,
    pub(crate) local_agent: LocalAgent,
}

impl SyncRequests {
    /// Starts a full sync after a random delay, because all agents have the same reason for one.
    async fn request_staggered_sync(&self) {
        let members = self.lan_pool.members().len();
        let delay = SYNC_STAGGER_PER_MEMBER.mul_f64(members as f64 * rand::random::<f64>());
        debug!(?delay, "scheduling a full sync because the servers' state was replaced");
        tokio::time::sleep(delay).await;
        self.local_agent.request_full_sync();
    }

    /// Starts a full sync whenever the servers announce another state, until the pool ends.
    pub(crate) async fn follow_replaced_states(self) {
        let pool = &self.lan_pool;
        let mut changes = pool.changes();
        let mut known = BTreeMap::new();
        loop {
            changes.borrow_and_update();
            let announced = announced_states(pool.members().servers());
            let is_replaced = announced.iter().any(|(cluster, restored)| known.get(cluster) != Some(restored));
            // The sync at startup covers the first state.
            if !known.is_empty() && is_replaced {
                self.request_staggered_sync().await;
            }
            if !announced.is_empty() {
                known = announced;
            }
            tokio::time::sleep(REQUESTED_SYNC_INTERVAL).await;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Starts a full sync whenever another member requests one. Never returns.
    pub(crate) async fn follow_direct_requests(self) {
        loop {
            self.lan_pool.catalog_sync_requested().await;
            self.local_agent.request_full_sync();
            tokio::time::sleep(REQUESTED_SYNC_INTERVAL).await;
        }
    }

    /// Asks the agent of a node, which may be this one, to start a full sync.
    pub(crate) async fn send_sync_request(&self, node: &NodeName) {
        if node.folded() == self.node.folded() {
            return self.local_agent.request_full_sync();
        }
        let Some(member) = self.member_of_node(node) else { return };
        if let Err(error) = self.lan_pool.request_catalog_sync(&member).await {
            debug!(%node, error, "failed to request a full sync from an agent");
        }
    }

    /// Returns the member with a node's name, unless it has left.
    pub(crate) fn member_of_node(&self, node: &NodeName) -> Option<GossipMember> {
        let members = self.lan_pool.members();
        members.get(node.as_str()).filter(|member| member.status != MemberStatus::Left).cloned()
    }
}

/// Returns the index of the last restore by cluster ID, which a quorum recovery or a rebuild changes. The highest index
/// counts, because a server that has just started announces none.
fn announced_states(servers: &[GossipMember]) -> BTreeMap<String, u64> {
    let mut states = BTreeMap::<String, u64>::new();
    for server in servers {
        let Some(cluster) = server.tags.get(CLUSTER_TAG) else { continue };
        let restored: u64 = server.tags.get(RESTORED_TAG).and_then(|index| index.parse().ok()).unwrap_or(0);
        let latest = states.entry(cluster.clone()).or_default();
        *latest = restored.max(*latest);
    }
    states
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;
    use tribune_gossip::{ROLE_TAG, SERVER_ROLE};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, member, node, while_running};

    #[tokio::test(start_paused = true)]
    async fn a_sync_request_reaches_the_agent_of_its_node() {
        let leader = LoneLeader::start().await;
        let (local_agent, _tasks) = leader.start_agent().await;
        let mut lan = TestLan::default();
        let requests = SyncRequests { node: node(1).name, lan_pool: lan.start(1, &[]).await, local_agent };
        let other = lan.join(2, &[]).await;
        while_running(requests.clone().follow_direct_requests(), async {
            leader.lose_agent_node().await;
            requests.send_sync_request(&node(2).name).await;
            sleep(REQUESTED_SYNC_INTERVAL * 2).await;
            assert!(!leader.has_node(1));

            other.request_catalog_sync(&member(1, MemberStatus::Alive, &[])).await.unwrap();
            eventually("the request of another node is served", || leader.has_node(1)).await;
            leader.lose_agent_node().await;
            requests.send_sync_request(&node(1).name).await;
            eventually("the node's own request is served", || leader.has_node(1)).await;
        })
        .await;
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_restore_starts_a_sync_but_the_first_state_does_not() {
        let leader = LoneLeader::start().await;
        let (local_agent, _tasks) = leader.start_agent().await;
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[(ROLE_TAG, SERVER_ROLE)]).await;
        let requests = SyncRequests { node: node(1).name, lan_pool: pool.clone(), local_agent };
        while_running(requests.follow_replaced_states(), async {
            leader.lose_agent_node().await;
            for tag in [CLUSTER_TAG, "unrelated"] {
                pool.set_tag(tag, Some("a".to_owned())).await.unwrap();
                sleep(REQUESTED_SYNC_INTERVAL * 2).await;
                assert!(!leader.has_node(1), "{tag}");
            }

            pool.set_tag(RESTORED_TAG, Some("7".to_owned())).await.unwrap();
            eventually("the agent syncs", || leader.has_node(1)).await;
        })
        .await;
        leader.stop().await;
    }

    #[test]
    fn a_starting_server_does_not_hide_the_last_restore() {
        let servers = [
            member(1, MemberStatus::Alive, &[(CLUSTER_TAG, "a"), (RESTORED_TAG, "7")]),
            member(2, MemberStatus::Alive, &[(CLUSTER_TAG, "a")]),
            member(3, MemberStatus::Alive, &[(RESTORED_TAG, "9")]),
        ];
        assert_eq!(announced_states(&servers), BTreeMap::from([("a".to_owned(), 7)]));
    }
}
