//! What the ACL replicator shares with the API: its status, and requests to compare with the primary at once.

use std::sync::Arc;

use tokio::sync::watch;
use tribune_core::DatacenterName;
use tribune_core::acl::AclReplicationStatus;

use crate::leader::current_timestamp;

/// The replication status, shared between clones.
#[derive(Clone)]
pub(crate) struct SharedReplicationStatus(Arc<watch::Sender<AclSyncProgress>>);

struct AclSyncProgress {
    status: AclReplicationStatus,
    /// The number of the latest request for a comparison.
    requested: u64,
    /// The number of the latest request that was made before a finished comparison began.
    served: u64,
}

impl SharedReplicationStatus {
    /// Creates the status of a replication that has not started.
    pub(crate) fn new(configured_primary: DatacenterName) -> Self {
        let status = AclReplicationStatus::new(configured_primary);
        Self(Arc::new(watch::Sender::new(AclSyncProgress { status, requested: 0, served: 0 })))
    }

    /// Returns the current status.
    pub(crate) fn load(&self) -> AclReplicationStatus {
        self.0.borrow().status.clone()
    }

    /// Waits until a comparison with the primary that begins after this call has been written or refused. Concurrent
    /// callers share one. Returns `false` if this server does not replicate, or stops doing so.
    pub(crate) async fn sync(&self) -> bool {
        let mut request = 0;
        self.0.send_modify(|progress| {
            progress.requested += 1;
            request = progress.requested;
        });
        let mut changes = self.0.subscribe();
        let ended = changes.wait_for(|progress| progress.served >= request || !progress.status.is_running).await;
        ended.is_ok_and(|progress| progress.served >= request)
    }

    /// Forgets the progress with another primary than `source`.
    pub(in crate::leader) fn set_source(&self, source: &DatacenterName) {
        self.update(|status| {
            if status.source != *source {
                *status =
                    AclReplicationStatus { is_running: status.is_running, ..AclReplicationStatus::new(source.clone()) };
            }
        });
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut AclReplicationStatus)) {
        self.0.send_modify(|progress| change(&mut progress.status));
    }

    pub(super) fn latest_request(&self) -> u64 {
        self.0.borrow().requested
    }

    pub(super) fn serve_requests_up_to(&self, request: u64) {
        self.0.send_modify(|progress| progress.served = request);
    }

    pub(super) async fn wait_for_request_after(&self, request: u64) {
        // `self` holds the sender, so the channel cannot close.
        let _ = self.0.subscribe().wait_for(|progress| progress.requested > request).await;
    }
}

/// Records the replication gauges. All kinds of objects are replicated together, but Consul has gauges for each.
pub(crate) fn record_replication_gauges(status: &AclReplicationStatus) {
    let is_healthy = status.last_success.is_some() && status.current_error().is_none();
    for kind in ["acl-policies", "acl-roles", "acl-tokens"] {
        metrics::gauge!(format!("leader.replication.{kind}.status")).set(f64::from(u8::from(is_healthy)));
        metrics::gauge!(format!("leader.replication.{kind}.index")).set(status.index.0 as f64);
    }
    let age = status.last_success.map(|success| current_timestamp().duration_since(success).as_secs_f64());
    metrics::gauge!("tribune.acl.replication_age_seconds").set(age.unwrap_or(f64::NAN));
}
