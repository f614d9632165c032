//! Records the federation in the Raft log.

use async_trait::async_trait;
use tribune_core::federation::{ClusterId, FederationChange};
use tribune_core::{Authority, CallError, Command, FeatureLevel};
use tribune_gossip::GossipPool;
use tribune_raft::Replica;
use tribune_remote::FederationLog;

use crate::membership;

pub(super) struct ReplicaFederationLog {
    pub(super) replica: Replica,
    pub(super) lan: GossipPool,
}

impl ReplicaFederationLog {
    /// Returns whether the leader can decode a change. It raises the feature level with the first one, which may come
    /// from a follower: other datacenters need not ever call the leader.
    fn is_understood(&self) -> bool {
        let leader = self.replica.cluster().leader;
        let members = self.lan.members();
        let member = members.iter().find(|member| leader.as_ref().is_some_and(|leader| leader.id == member.id));
        let announced = member.map(membership::feature_level).unwrap_or_default();
        self.replica.state().feature_level().max(announced) >= FeatureLevel::FEDERATION
    }
}

#[async_trait]
impl FederationLog for ReplicaFederationLog {
    fn cluster_id(&self) -> Option<ClusterId> {
        self.replica.cluster_id().map(|id| ClusterId(id.into()))
    }

    fn is_leader(&self) -> bool {
        self.replica.cluster().is_leader
    }

    async fn record(&self, change: FederationChange) -> Result<(), CallError> {
        if !self.is_understood() {
            return Err(CallError::NotSent("there is no leader that can record the federation".to_owned()));
        }
        self.replica.propose(&Authority::Unrestricted, Command::Federation(Box::new(change))).await?;
        Ok(())
    }
}
