//! Records the federation in the Raft log.

use async_trait::async_trait;
use tribune_core::federation::{ClusterId, FederationChange};
use tribune_core::{Authority, CallError, Command, FeatureLevel};
use tribune_raft::Replica;
use tribune_remote::FederationLog;

pub(super) struct ReplicaFederationLog(pub(super) Replica);

#[async_trait]
impl FederationLog for ReplicaFederationLog {
    fn cluster_id(&self) -> Option<ClusterId> {
        self.0.cluster_id().map(|id| ClusterId(id.into()))
    }

    fn is_leader(&self) -> bool {
        self.0.cluster().is_leader
    }

    async fn record(&self, change: FederationChange) -> Result<(), CallError> {
        // The leader raises the level with the first change. Until then it may be a version that cannot decode one.
        if !self.is_leader() && self.0.state().feature_level() < FeatureLevel::FEDERATION {
            return Err(CallError::NotSent("the leader has not recorded the federation yet".to_owned()));
        }
        self.0.propose(&Authority::Unrestricted, Command::Federation(Box::new(change))).await?;
        Ok(())
    }
}
