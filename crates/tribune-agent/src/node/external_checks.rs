//! Runs the checks of nodes without an agent while this server leads. `ExternalMonitor` makes the decisions.

use std::time::{Duration, SystemTime};

use futures::future::join_all;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_api::diagnosis::AgentFinding;
use tribune_core::check::{ExternalMonitor, ExternalProbe, ExternalSummary};
use tribune_core::{Authority, Command, Timestamp};
use tribune_local::ExternalProber;
use tribune_raft::Replica;

use super::RunningNode;
use crate::leader::repeat_while_leading;

/// The time between two rounds, by which a probe or a write can be late. It is well below the shortest interval.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// The same with the feature off, when a round only looks for definitions that nobody runs.
const DISABLED_ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of concurrent proposals, which leaves room for those of clients.
const PROPOSALS_MAX: usize = 256;

impl RunningNode {
    /// Monitors the external checks in each term that this server leads. Returns on a client agent, in a rehearsal copy,
    /// and when Raft stops.
    pub(crate) async fn run_external_checks(&self) {
        let Ok(server) = self.require_server() else { return };
        if self.parts.security.is_rehearsal() {
            return;
        }
        let monitor = |term| self.monitor_until_reconfigured(&server.replica, term);
        repeat_while_leading(&server.replica, monitor, || self.publish_external_summary(ExternalSummary::default()))
            .await;
    }

    /// Returns what the leader tells the rest of its datacenter about external checks.
    pub(super) fn external_findings(&self) -> Vec<AgentFinding> {
        let summary = self.external_summary.lock().clone();
        let mut findings = Vec::new();
        for (reason, (count, node)) in summary.unchecked {
            findings.push(AgentFinding::checks_not_run(reason, count, node.as_str()));
        }
        if summary.running > 0 {
            findings.push(AgentFinding::ExternalChecksRun { count: summary.running });
        }
        findings
    }

    async fn monitor_until_reconfigured(&self, replica: &Replica, term: u64) {
        let settings = self.settings.load().external_checks.clone();
        let prober = ExternalProber::new(settings.networks.clone(), self.parts.security.probe_credentials.clone());
        let mut monitor = ExternalMonitor::new(settings.rules);
        let mut results = JoinSet::new();
        let mut running: Vec<(ExternalProbe, AbortHandle)> = Vec::new();
        let start = Instant::now();
        let start_time = Timestamp::from(SystemTime::now());

        while self.settings.load().external_checks == settings {
            let now = start_time.saturating_add(start.elapsed());
            while let Some(joined) = results.try_join_next() {
                if let Ok((probe, (seen, contact))) = joined {
                    monitor.record(&probe, seen, contact, now);
                }
            }

            // While Consul is in charge, this server's state is only a copy.
            if !self.parts.takeover.is_idle() {
                let round = monitor.plan(&replica.state(), now);
                // Otherwise replacing a check over and over would queue any number of probes.
                running.retain(|(_, task)| !task.is_finished());
                for (_, task) in running.iter().filter(|(probe, _)| !monitor.awaits(probe)) {
                    task.abort();
                }
                for probe in round.probes {
                    metrics::counter!("tribune.external_checks.probes").increment(1);
                    let probing = prober.probe(&probe);
                    running.push((probe.clone(), results.spawn(async move { (probe, probing.await) })));
                }
                self.publish_external_summary(monitor.summary());
                propose_all(replica, term, round.commands).await;
            }
            sleep(if settings.rules.is_enabled { ROUND_INTERVAL } else { DISABLED_ROUND_INTERVAL }).await;
        }
    }

    fn publish_external_summary(&self, summary: ExternalSummary) {
        let unchecked: usize = summary.unchecked.values().map(|(count, _)| count).sum();
        let mut published = self.external_summary.lock();
        if *published != summary {
            debug!(running = summary.running, unchecked = ?summary.unchecked, "the external checks have changed");
        } else if summary == ExternalSummary::default() {
            // A datacenter without such checks needs no gauges.
            return;
        }
        metrics::gauge!("tribune.external_checks.running").set(summary.running as f64);
        metrics::gauge!("tribune.external_checks.unchecked").set(unchecked as f64);
        *published = summary;
    }
}

/// Proposes the commands of one round. After an error it leaves the rest to the next round, which derives them again.
async fn propose_all(replica: &Replica, term: u64, commands: Vec<Command>) {
    for batch in commands.chunks(PROPOSALS_MAX) {
        let propose = |command: &Command| replica.propose_as_leader(term, &Authority::Unrestricted, command.clone());
        let outcomes = join_all(batch.iter().map(propose)).await;
        let changes = outcomes.iter().flatten().filter(|outcome| outcome.is_change()).count();
        debug!(proposed = batch.len(), changes, "writing the results of external checks");
        if let Some(Err(error)) = outcomes.iter().find(|outcome| outcome.is_err()) {
            debug!(%error, "cannot write the results of external checks");
            return;
        }
    }
}
