//! Requests for an immediate full sync, which servers send after they record a maintenance request for a node.
//!
//! A request carries no data and no authority: the agent reads the catalog with its own tokens.

use std::time::Duration;

use tracing::debug;
use tribune_core::{FoldedName, NodeName};
use tribune_gossip::{GossipMember, MemberStatus};

use super::RunningNode;

/// Minimum interval between requested syncs, because any gossip member can request them. Those in between are merged.
const REQUESTED_SYNC_INTERVAL: Duration = Duration::from_millis(500);

impl RunningNode {
    /// Starts a full sync whenever another member requests one. Never returns.
    pub(crate) async fn follow_sync_requests(&self) {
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
        let name = node.folded();
        members.iter().find(|it| it.status != MemberStatus::Left && FoldedName::new(&it.name) == name).cloned()
    }
}
