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
            // While Consul is in charge, this server's state describes nothing.
            let status =
                if self.takeover.is_idle() { None } else { Some(ClusterStatus::from(self.facts.read_facts().await)) };
            let tag = count_problems(status, &mut counts, jiff::Timestamp::now());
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

/// Sets `counts` to the problems in `status`, and returns the tag with this server's findings.
fn count_problems(
    status: Option<ClusterStatus>,
    counts: &mut BTreeMap<(ProblemKind, ProblemSeverity), u32>,
    now: jiff::Timestamp,
) -> Option<String> {
    // A series would keep its last value until it expires.
    counts.values_mut().for_each(|count| *count = 0);
    let mut status = status?;
    // Each server reports its own, so that an alert names the right host, and no finding is passed around.
    status.findings.retain(|agent, _| *agent == status.node);
    let problems = diagnose(&status, now);
    for problem in &problems {
        *counts.entry((problem.kind, problem.severity)).or_default() += 1;
    }
    AgentFinding::to_tag(&status.findings.remove(&status.node).unwrap_or_default(), &problems)
}

/// Returns the name that a kind or a severity has in JSON.
pub(super) fn label(value: impl Serialize) -> String {
    serde_json::json!(value).as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: jiff::Timestamp = jiff::Timestamp::UNIX_EPOCH;

    fn status_with(has_leader: bool) -> ClusterStatus {
        ClusterStatus { datacenter: "dc1".to_owned(), node: "n1".to_owned(), has_leader, ..ClusterStatus::default() }
    }

    #[test]
    fn a_series_stays_at_zero_after_its_problem_or_without_a_status() {
        let mut counts = BTreeMap::new();
        let series = (ProblemKind::NoLeader, ProblemSeverity::Critical);
        for (has_leader, expected) in [(Some(false), 1), (Some(false), 1), (Some(true), 0), (Some(false), 1), (None, 0)]
        {
            count_problems(has_leader.map(status_with), &mut counts, NOW);
            assert_eq!(counts.get(&series), Some(&expected), "{has_leader:?}");
        }
    }

    #[test]
    fn findings_of_other_agents_are_neither_counted_nor_announced() {
        let finding = AgentFinding::DnsClientLimited { client: [192, 0, 2, 1].into() };
        for (agent, expected) in [("n1", 1), ("n2", 0)] {
            let mut status = status_with(true);
            status.findings.insert(agent.to_owned(), vec![finding.clone()]);
            let mut counts = BTreeMap::new();
            let tag = count_problems(Some(status), &mut counts, NOW);
            let announced: Vec<AgentFinding> = serde_json::from_str(tag.as_deref().unwrap_or("[]")).unwrap();
            assert_eq!(announced.contains(&finding), expected == 1, "{agent}");
            let counted = counts.get(&(ProblemKind::DnsClientLimited, ProblemSeverity::Warning));
            assert_eq!(counted.copied().unwrap_or(0), expected, "{agent}");
        }
    }
}
