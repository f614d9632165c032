//! Runs the checks of nodes without an agent while this server leads. `ExternalMonitor` makes the decisions.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_api::diagnosis::AgentFinding;
use tribune_core::check::{
    ExternalMonitor, ExternalProbe, ExternalSummary, ProbeContact, ProbeObservation, SecondOpinion,
    writes_check_definition,
};
use tribune_core::{CatalogOp, Command, State, Timestamp, TxnOp};
use tribune_local::{ExternalProber, has_recent_shortage};
use tribune_net::NodeClient;
use tribune_raft::{LeaderDuty, LeaderTerm};

use super::{ConfiguredExternalChecks, SecondOpinionSources};
use crate::local_server::LocalServer;
use crate::takeover_status::TakeoverStatus;

/// The time between two rounds, by which a probe or a write can be late. It is well below the shortest interval.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// The same with the feature off, when a round only looks for definitions that nobody runs.
const DISABLED_ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of concurrent proposals, which leaves room for those of clients.
const PROPOSALS_MAX: usize = 256;

/// The leader's duty to run the external checks.
pub(crate) struct ExternalChecks {
    pub(crate) server: LocalServer,
    /// Replaced when a reload changes `external_checks`.
    pub(crate) configured: watch::Receiver<Option<Arc<ConfiguredExternalChecks>>>,
    /// Asks for second opinions. Hundreds of those calls can be open, so they do not share a connection with Raft.
    pub(crate) client: NodeClient,
    pub(crate) takeover: TakeoverStatus,
    /// Empty unless this server leads.
    pub(crate) summary: watch::Sender<ExternalSummary>,
}

/// The probes that a leader has started.
#[derive(Default)]
struct StartedProbes {
    results: JoinSet<EndedProbe>,
    running: Vec<(ExternalProbe, AbortHandle)>,
}

struct EndedProbe {
    probe: ExternalProbe,
    seen: ProbeObservation,
    contact: ProbeContact,
    opinions: Option<Vec<SecondOpinion>>,
}

impl LeaderDuty for ExternalChecks {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut configured = self.configured.clone();
            loop {
                let Ok(Some(checks)) = configured.wait_for(Option::is_some).await.map(|it| it.clone()) else { return };
                tokio::select! {
                    () = self.monitor_external_checks(&checks, term) => {}
                    changed = configured.changed() => if changed.is_err() { return },
                }
                debug!("restarting the external checks because their settings have changed");
                self.publish_external_summary(ExternalSummary::default());
            }
        })
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let configured = self.configured.borrow().clone();
            if let Some(checks) = configured {
                *checks.monitor.lock() = ExternalMonitor::new(checks.rules);
            }
            self.publish_external_summary(ExternalSummary::default());
        })
    }
}

impl ExternalChecks {
    /// Returns a client's command without its effect on the status of the checks that this leader runs.
    pub(crate) fn keep_check_results(&self, state: &State, command: &Command) -> Option<Command> {
        if !writes_check_definition(command) || self.takeover.is_idle() {
            return None;
        }
        let checks = self.configured.borrow().clone()?;
        let edited = checks.monitor.lock().keep_results(state, command);
        (edited != *command).then_some(edited)
    }

    /// Never returns.
    async fn monitor_external_checks(&self, checks: &ConfiguredExternalChecks, term: &LeaderTerm) {
        let mut probes = StartedProbes::default();
        let start = Instant::now();
        let start_time = Timestamp::from(SystemTime::now());

        loop {
            // While Consul is in charge, this server's state is only a copy. Results from before would be outdated at
            // the next switch, and an old failure would deregister a service that has recovered since.
            if self.takeover.is_idle() || self.server.replica.takeover().is_consul_in_charge() {
                probes = StartedProbes::default();
                *checks.monitor.lock() = ExternalMonitor::new(checks.rules);
                self.publish_external_summary(ExternalSummary::default());
            } else {
                let now = start_time.saturating_add(start.elapsed());
                let (mut round, summary) = {
                    let mut monitor = checks.monitor.lock();
                    probes.record_ended(&mut monitor, now);
                    let round = monitor.plan(&self.server.replica.state(), now);
                    probes.abort_outdated(&monitor);
                    (round, monitor.summary())
                };
                if !round.probes.is_empty() {
                    let others = Arc::new(SecondOpinionSources::new(&self.server, self.client.clone()));
                    for probe in round.probes {
                        probes.start(probe, &checks.prober, others.clone());
                    }
                }
                self.publish_external_summary(summary);
                // A target may have recovered while this server could not probe it. The monitor repeats a removal.
                if has_recent_shortage() {
                    round.commands.retain(|command| !deregisters_service(command));
                }
                propose_all(term, round.commands).await;
            }
            sleep(if checks.rules.is_enabled { ROUND_INTERVAL } else { DISABLED_ROUND_INTERVAL }).await;
        }
    }

    fn publish_external_summary(&self, summary: ExternalSummary) {
        let unchecked: usize = summary.unchecked.values().map(|(count, _)| count).sum();
        if *self.summary.borrow() != summary {
            debug!(running = summary.running, unchecked = ?summary.unchecked, "the external checks have changed");
        } else if summary == ExternalSummary::default() {
            // A datacenter without such checks needs no gauges.
            return;
        }
        metrics::gauge!("tribune.external_checks.running").set(summary.running as f64);
        metrics::gauge!("tribune.external_checks.unchecked").set(unchecked as f64);
        self.summary.send_replace(summary);
    }
}

impl StartedProbes {
    fn start(&mut self, probe: ExternalProbe, prober: &ExternalProber, others: Arc<SecondOpinionSources>) {
        metrics::counter!("tribune.external_checks.probes").increment(1);
        let asked = probe.clone();
        let probing = prober.probe_with_opinions(&probe, Box::pin(async move { others.ask(&asked).await }));
        let running = probe.clone();
        let task = self.results.spawn(async move {
            let (seen, contact, opinions) = probing.await;
            EndedProbe { probe, seen, contact, opinions }
        });
        self.running.push((running, task));
    }

    fn record_ended(&mut self, monitor: &mut ExternalMonitor, now: Timestamp) {
        while let Some(joined) = self.results.try_join_next() {
            if let Ok(EndedProbe { probe, seen, contact, opinions }) = joined {
                monitor.record(&probe, seen, contact, opinions.as_deref(), now);
            }
        }
    }

    /// Otherwise replacing a check over and over would queue any number of probes.
    fn abort_outdated(&mut self, monitor: &ExternalMonitor) {
        self.running.retain(|(_, task)| !task.is_finished());
        for (_, task) in self.running.iter().filter(|(probe, _)| !monitor.awaits(probe)) {
            task.abort();
        }
    }
}

/// Returns what the leader tells the rest of its datacenter about external checks.
pub(crate) fn external_findings(summary: &ExternalSummary) -> Vec<AgentFinding> {
    let mut findings = Vec::new();
    for (reason, (count, node)) in &summary.unchecked {
        findings.push(AgentFinding::checks_not_run(*reason, *count, node.as_str()));
    }
    if summary.running > 0 {
        findings.push(AgentFinding::ExternalChecksRun { count: summary.running });
    }
    findings
}

fn deregisters_service(command: &Command) -> bool {
    let Command::Transaction(transaction) = command else { return false };
    transaction.0.iter().any(|operation| matches!(operation, TxnOp::Service(_, CatalogOp::DeleteAt(..))))
}

/// Proposes the commands of one round. After an error it leaves the rest to the next round, which derives them again.
async fn propose_all(term: &LeaderTerm, commands: Vec<Command>) {
    for batch in commands.chunks(PROPOSALS_MAX) {
        let propose = |command: &Command| term.propose(command.clone());
        let outcomes = join_all(batch.iter().map(propose)).await;
        let changes = outcomes.iter().flatten().filter(|outcome| outcome.is_change()).count();
        debug!(proposed = batch.len(), changes, "writing the results of external checks");
        if let Some(Err(error)) = outcomes.iter().find(|outcome| outcome.is_err()) {
            debug!(%error, "cannot write the results of external checks");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener};

    use parking_lot::Mutex;
    use tribune_core::check::{EXTERNAL_NODE_KEY, ExternalCheckRules, UncheckedReason};
    use tribune_core::{Authority, Check, CheckDefinition, CheckId, HealthStatus, Node, Registration};
    use tribune_local::ProbeCredentials;

    use super::*;
    use crate::local_server::fixtures::start_local_server;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, node, while_running};

    const PROBE_INTERVAL: Duration = Duration::from_secs(5);

    fn configured_checks(is_enabled: bool) -> Option<Arc<ConfiguredExternalChecks>> {
        let rules = ExternalCheckRules {
            is_enabled,
            failures_before_critical: 1,
            success_before_passing: 1,
            discard_output: false,
        };
        Some(Arc::new(ConfiguredExternalChecks {
            rules,
            prober: ExternalProber::new(vec!["127.0.0.1/32".parse().unwrap()], ProbeCredentials::default()),
            monitor: Mutex::new(ExternalMonitor::new(rules)),
        }))
    }

    fn duty_of(
        server: LocalServer,
        configured: watch::Receiver<Option<Arc<ConfiguredExternalChecks>>>,
    ) -> ExternalChecks {
        let summary = watch::Sender::new(ExternalSummary::default());
        ExternalChecks { server, configured, client: NodeClient::plain(), takeover: TakeoverStatus::default(), summary }
    }

    /// Returns the registration of node 2, without an agent, and with a critical check of `target`.
    fn registration(target: SocketAddr) -> Command {
        let meta = [(EXTERNAL_NODE_KEY.into(), "true".into())].into_iter().collect();
        let definition = CheckDefinition {
            tcp: target.to_string().into(),
            interval: Some(PROBE_INTERVAL),
            ..CheckDefinition::default()
        };
        let check = Check::new(CheckId::new("port").unwrap(), "port", HealthStatus::Critical);
        let checks = vec![Check { definition: Some(Arc::new(definition)), ..check }];
        Registration { checks, ..Registration::new(Node { meta, ..node(2) }) }.into()
    }

    fn is_passing(leader: &LoneLeader) -> bool {
        let state = leader.replica.state();
        state.view(&Authority::Unrestricted).checks().any(|stored| stored.check.value.status == HealthStatus::Passing)
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_is_only_reported_until_a_reload_enables_the_probes() {
        let target = TcpListener::bind("127.0.0.1:0").unwrap();
        let leader = LoneLeader::start().await;
        leader.write(registration(target.local_addr().unwrap())).await;
        let mut lan = TestLan::default();
        let configured = watch::Sender::new(None);
        let duty = duty_of(start_local_server(&leader.replica, &mut lan).await, configured.subscribe());
        while_running(duty.lead(&leader.term), async {
            sleep(PROBE_INTERVAL).await;
            assert_eq!(*duty.summary.borrow(), ExternalSummary::default());

            configured.send_replace(configured_checks(false));
            sleep(PROBE_INTERVAL * 2).await;
            assert!(duty.summary.borrow().unchecked.contains_key(&UncheckedReason::Disabled));
            assert!(!is_passing(&leader));

            configured.send_replace(configured_checks(true));
            eventually("the result of a probe is written", || is_passing(&leader)).await;
            assert_eq!(*duty.summary.borrow(), ExternalSummary { running: 1, ..ExternalSummary::default() });
        })
        .await;
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_registration_keeps_the_result_and_stepping_down_clears_the_monitor() {
        let target = TcpListener::bind("127.0.0.1:0").unwrap();
        let command = registration(target.local_addr().unwrap());
        let leader = LoneLeader::start().await;
        leader.write(command.clone()).await;
        let mut lan = TestLan::default();
        let checks = configured_checks(true).unwrap();
        let configured = watch::Sender::new(Some(checks.clone()));
        let duty = duty_of(start_local_server(&leader.replica, &mut lan).await, configured.subscribe());
        while_running(duty.lead(&leader.term), eventually("the check passes", || is_passing(&leader))).await;

        let edited = duty.keep_check_results(&leader.replica.state(), &command).unwrap();
        leader.write(edited).await;
        assert!(is_passing(&leader));

        duty.step_down().await;
        assert_eq!(*duty.summary.borrow(), ExternalSummary::default());
        assert_eq!(checks.monitor.lock().summary(), ExternalSummary::default());
        leader.stop().await;
    }
}
