//! A server's own diagnosis, which it exports as the gauge `tribune.problems`, and from which it announces its findings.

use std::collections::BTreeMap;

use serde::Serialize;
use tokio::time::sleep;
use tribune_api::diagnosis::{AgentFinding, ClusterStatus, DISK_HUNG_MS, ProblemKind, ProblemSeverity, diagnose};
use tribune_core::Index;
use tribune_raft::{DISK_STALL_MAX, Replica};

use super::facts::FactReader;
use crate::federation::kv_replication::status::KvCopyStatus;
use crate::local_server::LocalServer;
use crate::takeover_status::TakeoverStatus;
use crate::telemetry::{self, INTERVAL};

const _: () = assert!(DISK_STALL_MAX.as_millis() == DISK_HUNG_MS as u128);

/// The series that exist from the start, one for each shipped alert, so that health differs from missing data.
const INITIAL_SERIES: [(ProblemKind, ProblemSeverity); 4] = [
    (ProblemKind::DiskFull, ProblemSeverity::Critical),
    (ProblemKind::SlowDisk, ProblemSeverity::Warning),
    (ProblemKind::BackupFailed, ProblemSeverity::Warning),
    (ProblemKind::NodesUnreachable, ProblemSeverity::Warning),
];

/// The service that diagnoses a server.
pub(crate) struct ProblemExporter {
    pub(crate) server: LocalServer,
    pub(crate) facts: FactReader,
    pub(crate) kv_copies: KvCopyStatus,
    pub(crate) takeover: TakeoverStatus,
}

impl ProblemExporter {
    /// Keeps the gauge and the tag with the findings current. Never returns.
    pub(crate) async fn run(self) {
        let mut counts = BTreeMap::from(INITIAL_SERIES.map(|series| (series, 0_u32)));
        let mut lags = BTreeMap::new();
        loop {
            sleep(INTERVAL).await;
            self.export_service_counts(&self.server.replica);
            self.kv_copies.export_kv_copies(&mut lags);
            // A series would keep its last value until it expires.
            counts.values_mut().for_each(|count| *count = 0);
            let mut tag = None;
            // While Consul is in charge, this server's state describes nothing.
            if !self.takeover.is_idle() {
                let mut status = ClusterStatus::from(self.facts.read_facts().await);
                // Each server reports its own, so that an alert names the right host, and no finding is passed around.
                status.findings.retain(|agent, _| *agent == status.node);
                let problems = diagnose(&status, jiff::Timestamp::now());
                for problem in &problems {
                    *counts.entry((problem.kind, problem.severity)).or_default() += 1;
                }
                tag = AgentFinding::to_tag(&status.findings.remove(&status.node).unwrap_or_default(), &problems);
            }
            for ((kind, severity), count) in &counts {
                metrics::gauge!("tribune.problems", "kind" => label(kind), "severity" => label(severity)).set(*count);
            }
            self.server.announce_tag(AgentFinding::TAG, tag).await;
        }
    }

    /// Exports the instances by service and status on the leader, and withdraws them on any other server.
    fn export_service_counts(&self, replica: &Replica) {
        // A leader that has lost its quorum knows no leader.
        let is_leading = replica.cluster().is_leader && replica.leader_status().known_leader;
        let mut services = Vec::new();
        if is_leading && !self.takeover.is_idle() {
            services = replica.state().summaries_after(Index(0), |_| true).unwrap_or_default().changed;
        }
        telemetry::metrics().replace_service_counts(services);
    }
}

/// Returns the name that a kind or a severity has in JSON.
pub(super) fn label(value: impl Serialize) -> String {
    serde_json::json!(value).as_str().unwrap_or_default().to_owned()
}
