//! What a server reports about the prefixes that its datacenter copies.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tribune_api::kv_replication::{KvCopyBody, KvFreezeReason};
use tribune_core::kv_replication::KvCopy;
use tribune_raft::Replica;

use super::KvCopiesProgress;

/// Reads the copies from the state, and their progress from [`super::KeyReplication`].
#[derive(Clone)]
pub(crate) struct KvCopyStatus {
    pub(crate) replica: Replica,
    pub(crate) progress: watch::Receiver<KvCopiesProgress>,
}

impl KvCopyStatus {
    /// Describes the copies. Only the leader knows their lag and their failures.
    pub(crate) fn describe_kv_copies(&self) -> Vec<KvCopyBody> {
        let state = self.replica.state();
        let is_leader = self.replica.cluster().is_leader;
        let known = self.progress.borrow().clone();
        let describe = |copy: &KvCopy| {
            let progress = is_leader.then(|| known.get(&copy.subscription.prefix).cloned().unwrap_or_default());
            let progress = progress.as_ref();
            let freeze = progress.and_then(|progress| progress.freeze.as_ref());
            // The progress may still be that of a copy that this one has replaced.
            let lag = match progress {
                Some(progress) if copy.completed_at.is_some() => progress.lag(copy),
                _ => None,
            };
            KvCopyBody {
                prefix: copy.subscription.prefix.to_string(),
                from: copy.subscription.source.to_string(),
                bytes: copy.bytes,
                bytes_max: copy.subscription.bytes_max,
                is_complete: copy.completed_at.is_some(),
                // Zero means current, so this rounds up.
                lag_seconds: lag.map(|lag| lag.as_secs_f64().ceil() as u64),
                is_behind: progress.is_some_and(|progress| progress.is_behind(copy)),
                failure: freeze.map(|freeze| KvFreezeReason::Known(freeze.reason)),
                failure_detail: freeze.and_then(|freeze| freeze.detail.clone()),
                session_keys: (!copy.session_keys.is_empty()).then(|| copy.session_keys.len()),
            }
        };
        state.kv_copies().map(describe).collect()
    }

    /// Sets the gauges. `lags` keeps the series by source and prefix from one call to the next.
    pub(crate) fn export_kv_copies(&self, lags: &mut BTreeMap<(String, String), u64>) {
        let copies = self.describe_kv_copies();
        let frozen = copies.iter().filter(|copy| copy.failure.is_some()).count();
        metrics::gauge!("tribune.kv_replication.frozen").set(frozen as f64);

        // After an election or a removal, a series would keep its last value until it expires.
        lags.values_mut().for_each(|lag| *lag = 0);
        lags.extend(copies.into_iter().filter_map(|copy| Some(((copy.from, copy.prefix), copy.lag_seconds?))));
        for ((source, prefix), lag) in lags.iter() {
            metrics::gauge!("tribune.kv_replication.lag", "source" => source.clone(), "prefix" => prefix.clone())
                .set(*lag as f64);
        }
        lags.retain(|_, lag| *lag > 0);
    }
}
