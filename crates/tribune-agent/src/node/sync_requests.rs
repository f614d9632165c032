//! Requests for a full sync. Servers send one after they record a maintenance request for a node, and their gossip tags
//! ask all agents for one when the state is replaced. A tag also reaches an agent that was cut off at the time.
//!
//! A request carries no data and no authority: the agent reads the catalog with its own tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use tribune_core::NodeName;
use tribune_core::membership::{SYNC_STAGGER_PER_MEMBER, SyncLag};
use tribune_gossip::{CLUSTER_TAG, GossipMember, MemberStatus};

use super::RunningNode;
use crate::membership::{RESTORED_TAG, sync_lag};

/// Minimum interval between requested syncs, because any gossip member can request them. Those in between are merged.
const REQUESTED_SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum interval between scans of the members for stalled agents.
const STALL_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum interval between the tests that one agent's stalls cause. An agent that flaps then adds about as much load
/// as the periodic sync in the largest datacenters, and less in others.
const RETEST_INTERVAL: Duration = Duration::from_secs(600);

/// The stalls that this agent has seen.
#[derive(Default)]
struct StallHistory {
    /// The members that were stalled at the last scan.
    stalled: BTreeSet<String>,
    /// When each member last caused a test of this agent's connection.
    tested_at: BTreeMap<String, Instant>,
}

impl StallHistory {
    /// Records a scan, and returns whether this agent must test its connection.
    fn note_scan(&mut self, stalled: BTreeSet<String>, is_self_stalled: bool, now: Instant) -> bool {
        self.tested_at.retain(|_, tested_at| now.duration_since(*tested_at) < RETEST_INTERVAL);
        let mut needs_test = false;
        for name in stalled.difference(&self.stalled) {
            if !self.tested_at.contains_key(name) {
                self.tested_at.insert(name.clone(), now);
                needs_test = true;
            }
        }
        // The fault was shared, and any of these members may be the first to notice its return.
        if is_self_stalled {
            self.tested_at.clear();
        }
        self.stalled = stalled;
        needs_test
    }
}

impl RunningNode {
    /// Starts a full sync whenever another member requests one, and tells them when the sync lags. Never returns.
    pub(crate) async fn follow_sync_requests(&self) {
        tokio::join!(
            self.follow_direct_requests(),
            self.follow_replaced_states(),
            self.follow_stalled_agents(),
            self.announce_sync_lag()
        );
    }

    /// Tests this agent's own connection when another one stalls. The leader must learn whether most agents share
    /// the fault before it acts, and an idle agent would not notice for minutes.
    async fn follow_stalled_agents(&self) {
        let pool = &self.parts.lan_pool;
        let mut changes = pool.changes();
        let mut history = StallHistory::default();
        loop {
            changes.borrow_and_update();
            let is_self_stalled = self.parts.local_agent.sync_progress().is_stalled();
            if history.note_scan(self.stalled_members(), is_self_stalled, Instant::now()) {
                self.request_staggered_sync("an agent has stalled").await;
            }
            tokio::time::sleep(STALL_SCAN_INTERVAL).await;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn stalled_members(&self) -> BTreeSet<String> {
        let members = self.parts.lan_pool.members();
        let stalled = members.iter().filter(|member| sync_lag(member) == Some(SyncLag::Stalled));
        stalled.map(|member| member.name.clone()).collect()
    }

    /// Starts a full sync after a random delay, because all agents have the same reason for one.
    async fn request_staggered_sync(&self, reason: &str) {
        let members = self.parts.lan_pool.members().len();
        let delay = SYNC_STAGGER_PER_MEMBER.mul_f64(members as f64 * rand::random::<f64>());
        debug!(?delay, reason, "scheduling a full sync");
        tokio::time::sleep(delay).await;
        self.parts.local_agent.request_full_sync();
    }

    async fn follow_replaced_states(&self) {
        let pool = &self.parts.lan_pool;
        let mut changes = pool.changes();
        let mut known = BTreeMap::new();
        loop {
            changes.borrow_and_update();
            let announced = announced_states(pool.members().servers());
            let is_replaced = announced.iter().any(|(cluster, restored)| known.get(cluster) != Some(restored));
            // The sync at startup covers the first state.
            if !known.is_empty() && is_replaced {
                self.request_staggered_sync("the servers' state was replaced").await;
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

    async fn follow_direct_requests(&self) {
        loop {
            self.parts.lan_pool.catalog_sync_requested().await;
            self.parts.local_agent.request_full_sync();
            tokio::time::sleep(REQUESTED_SYNC_INTERVAL).await;
        }
    }

    /// Asks the agent of a node, which may be this one, to start a full sync.
    pub(super) async fn send_sync_request(&self, node: &NodeName) {
        if node.folded() == self.record.name.folded() {
            return self.parts.local_agent.request_full_sync();
        }
        let Some(member) = self.member_of_node(node) else { return };
        if let Err(error) = self.parts.lan_pool.request_catalog_sync(&member).await {
            debug!(%node, error, "failed to request a full sync from an agent");
        }
    }

    /// Returns the member with a node's name, unless it has left.
    pub(super) fn member_of_node(&self, node: &NodeName) -> Option<GossipMember> {
        let members = self.parts.lan_pool.members();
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
    use super::*;

    /// Each scan has its time in seconds, the stalled members, and whether a test follows. This agent is `self`.
    fn check(scans: &[(u64, &str, bool)]) {
        let start = Instant::now();
        let mut history = StallHistory::default();
        for &(seconds, names, expected) in scans {
            let stalled = names.split_whitespace().map(str::to_owned).collect();
            let now = start + Duration::from_secs(seconds);
            assert_eq!(history.note_scan(stalled, names.contains("self"), now), expected, "at {seconds} s");
        }
    }

    #[test]
    fn a_flapping_agent_causes_one_sync_per_interval() {
        check(&[(0, "a", true), (2, "", false), (4, "a", false), (6, "", false), (600, "a", true), (1800, "a", false)]);
    }

    #[test]
    fn a_flapping_agent_does_not_hide_another_stall() {
        check(&[(0, "a", true), (2, "", false), (4, "a b", true)]);
    }

    #[test]
    fn a_shared_fault_is_detected_again() {
        check(&[(0, "a", true), (12, "a self", true), (30, "a", false), (32, "", false), (60, "a", true)]);
    }
}
