//! Records the federation in the Raft log.

use futures::future::BoxFuture;
use tribune_core::federation::{ClusterId, FederationChange};
use tribune_core::{Authority, CallError, Command};
use tribune_federation::FederationLog;
use tribune_raft::Replica;

pub(super) struct ReplicaFederationLog {
    pub(super) replica: Replica,
}

impl FederationLog for ReplicaFederationLog {
    fn cluster_id(&self) -> Option<ClusterId> {
        self.replica.cluster_id().map(|id| ClusterId(id.into()))
    }

    fn is_leader(&self) -> bool {
        self.replica.cluster().is_leader
    }

    fn record(&self, change: FederationChange) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async move {
            if self.replica.cluster().leader.is_none() {
                return Err(CallError::NotSent("there is no leader that can record the federation".to_owned()));
            }
            self.replica.propose(&Authority::Unrestricted, Command::Federation(Box::new(change))).await?;
            Ok(())
        })
    }
}
