//! What a server reports about the prefixes that its datacenter copies. `kv_replication` does the copying.

use tribune_api::kv_replication::{KvCopyBody, KvFreezeReason};
use tribune_core::kv_replication::KvCopy;

use super::RunningNode;

impl RunningNode {
    /// Describes the copies. Only the leader knows their lag and their failures.
    pub(super) fn describe_kv_copies(&self) -> Vec<KvCopyBody> {
        let Ok(server) = self.require_server() else { return Vec::new() };
        let state = server.replica.state();
        let is_leader = server.replica.cluster().is_leader;
        let known = self.kv_copies.lock().clone();
        let describe = |copy: &KvCopy| {
            let progress = is_leader.then(|| known.get(&copy.subscription.prefix).copied().unwrap_or_default());
            // The progress may still be that of a copy that this one has replaced.
            let lag = progress.filter(|_| copy.completed_at.is_some()).and_then(|progress| progress.lag(copy));
            KvCopyBody {
                prefix: copy.subscription.prefix.to_string(),
                from: copy.subscription.source.to_string(),
                bytes: copy.bytes,
                bytes_max: copy.subscription.bytes_max,
                is_complete: copy.completed_at.is_some(),
                // Zero means current, so this rounds up.
                lag_seconds: lag.map(|lag| lag.as_secs_f64().ceil() as u64),
                failure: progress.and_then(|progress| progress.failure).map(KvFreezeReason::Known),
            }
        };
        state.kv_copies().map(describe).collect()
    }
}
