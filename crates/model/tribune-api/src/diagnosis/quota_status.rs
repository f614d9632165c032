//! How much of its quota the state of a datacenter takes.

use serde::Serialize;
use tribune_core::quota::{DatacenterQuota, QuotaSource, ServerQuota};

use crate::operator::AutopilotState;
use crate::state_size::StateSizeBody;

/// The percentage of the quota from which the state is reported.
const HIGH_PERCENT: u64 = 80;

/// The size of the state, and its quota.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct QuotaStatus {
    /// The size of the leader's state.
    pub state_bytes: u64,
    /// The smallest quota among the servers.
    pub quota_bytes: u64,
    /// The server that has it.
    pub server: String,
    /// What limits it there.
    pub source: QuotaSource,
    /// What the state consists of. It costs a scan, so it is read only if the state is reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contents: Option<StateSizeBody>,
}

impl QuotaStatus {
    /// Returns `None` if the leader enforces no quota.
    pub(super) fn of(report: &AutopilotState) -> Option<Self> {
        let leader = report.servers.get(&report.leader)?;
        let with_quota = report.servers.values().filter(|server| server.vitals.quota_bytes > 0);
        let smallest = with_quota.min_by_key(|server| server.vitals.quota_bytes)?;
        Some(Self {
            state_bytes: leader.vitals.state_bytes,
            quota_bytes: smallest.vitals.quota_bytes,
            server: smallest.name.clone(),
            source: smallest.vitals.quota_source,
            contents: None,
        })
    }

    /// Returns the share of the quota that the state takes, rounded to a whole percentage.
    pub fn percent(&self) -> u64 {
        (self.state_bytes as f64 * 100.0 / self.quota_bytes as f64).round() as u64
    }

    /// Returns the quota, which can describe itself.
    pub fn quota(&self) -> DatacenterQuota {
        let quota = ServerQuota { bytes: self.quota_bytes, source: self.source };
        DatacenterQuota { server: self.server.as_str().into(), quota }
    }

    pub(super) fn is_high(&self) -> bool {
        self.percent() >= HIGH_PERCENT
    }
}
