//! The steps that all jobs share: surveying the agents, and switching within a pause.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::info;
use tribune_api::takeover::{FindingSeverity, TakeoverAction, TakeoverBarrier, TakeoverFinding, TakeoverRisk};
use tribune_core::State;
use tribune_core::takeover::{ActiveRegistry, MARKER_QUERY, TakeoverState};
use tribune_raft::LeaderTerm;

use super::findings;
use super::{CoordinatorConfig, JobRequest, TakeoverCoordinator, require_possible};
use crate::marker::TakeoverMarker;
use crate::messages::{AgentInstruction, AgentReport};
use crate::names::list_names;

/// Maximum duration of a pause. A session with the shortest TTL survives it.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long agents have to confirm a pause. They wait two seconds for their writes.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(4);

/// How long agents have to respond to a survey. They wait ten seconds for their probes.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(20);

/// A read whose index is that of the last change to any key.
pub(super) const KEY_INDEX_TARGET: &str = "/v1/kv/tribune-takeover-probe?consistent";

/// The agents' reports by node name.
pub(super) type AgentReports = BTreeMap<String, Arc<AgentReport>>;

/// One job, in one term of the leader.
pub(super) struct TakeoverAttempt<'a> {
    pub(super) coordinator: &'a TakeoverCoordinator,
    pub(super) config: &'a CoordinatorConfig,
    pub(super) term: &'a LeaderTerm,
    pub(super) request: JobRequest,
}

impl<'a> TakeoverAttempt<'a> {
    pub(super) fn new(
        coordinator: &'a TakeoverCoordinator,
        config: &'a CoordinatorConfig,
        term: &'a LeaderTerm,
        request: JobRequest,
    ) -> Self {
        Self { coordinator, config, term, request }
    }

    pub(super) async fn execute(self) -> Result<(), String> {
        let state = self.confirmed_state().await?.takeover();
        require_possible(self.request.action, state)?;
        if state.is_paused {
            return Err("the state of the takeover has changed in the meantime".to_owned());
        }
        if state.version == 0 && self.config.consul.read_marker().await? != TakeoverMarker::Absent {
            return Err(format!(
                "the servers have no record of a switch that Consul knows of: restore a backup of Tribune, or delete \
                 the prepared query {MARKER_QUERY} in Consul if that was in charge"
            ));
        }
        if self.request.action != TakeoverAction::Finish {
            self.note(findings::of_members(&(self.config.members)()));
        }

        let result = match self.request.action {
            TakeoverAction::Check => {
                self.remove_leftover_marker().await?;
                return self.check().await;
            }
            TakeoverAction::Finish => return self.finish(state).await,
            TakeoverAction::Run => self.run().await,
            TakeoverAction::Undo => self.undo().await,
        };
        self.coordinator.end_pause(self.term).await;
        if let Err(reason) = self.mark_outcome().await {
            let text = format!("An agent that starts may hold requests until it reaches Tribune's leader: {reason}");
            self.note([findings::finding(FindingSeverity::Note, text)]);
        }
        self.retire_refresh_token().await;
        result
    }

    /// Ends the migration, unless another site still needs Consul. That may be stopped when the command is repeated.
    async fn finish(&self, state: TakeoverState) -> Result<(), String> {
        if self.confirmed_state().await?.restored().at.0 == 0 {
            return Err(
                "Tribune has lost its data, and Consul may have the only copy: restore a snapshot first".to_owned()
            );
        }
        if !state.is_finished {
            if let Err(reason) = self.note_uncovered_hosts().await {
                let text =
                    format!("Cannot tell whether hosts still use Consul: {reason}. Start it on the leader's host.");
                self.note([findings::finding(FindingSeverity::Warning(TakeoverRisk::MissingAgents), text)]);
            }
            Box::pin(self.note_dependents()).await;
            self.require_no_obstacle()?;
        }
        self.wait_at(TakeoverBarrier::Prepared).await?;
        let failed = (self.config.members)().into_iter().filter(|member| member.is_proxy && !member.is_alive);
        let failed: Vec<_> = failed.map(|member| member.name).collect();
        let advice = "One that has missed the switch needs Consul's data directory when it returns.";
        self.note(findings::about(FindingSeverity::Note, "Tribune agents that have failed", &failed, advice));
        self.coordinator.commit(self.term, state.finished()).await?;
        if !state.is_finished {
            Box::pin(self.publish_finish()).await;
        }
        self.retire_refresh_token().await;
        Ok(())
    }

    /// Keeps agents that start from trusting Consul's view of the registry in charge.
    pub(super) async fn mark_switching(&self) -> Result<(), String> {
        self.config.consul.write_marker(TakeoverMarker::Switching, &self.request.token).await
    }

    /// Tells Consul which registry is in charge. The log decides that, because a failed commit may have taken effect.
    pub(super) async fn mark_outcome(&self) -> Result<(), String> {
        let state = self.confirmed_state().await?.takeover();
        if state.is_paused {
            return Err("the pause has not ended".to_owned());
        }
        let marker = match state.registry {
            ActiveRegistry::Consul => TakeoverMarker::Absent,
            ActiveRegistry::Tribune => TakeoverMarker::Switched,
        };
        self.config.consul.write_marker(marker, &self.request.token).await
    }

    pub(super) async fn confirmed_state(&self) -> Result<Arc<State>, String> {
        self.coordinator.replica.confirmed_state().await.map_err(|error| error.to_string())
    }

    pub(super) fn begin_step(&self, step: &str) {
        info!(step, "takeover in progress");
        self.coordinator.update_job(|job| job.steps.push(step.to_owned()));
    }

    pub(super) fn note(&self, findings: impl IntoIterator<Item = TakeoverFinding>) {
        self.coordinator.update_job(|job| {
            for finding in findings {
                if !job.findings.contains(&finding) {
                    job.findings.push(finding);
                }
            }
        });
    }

    /// Fails if the operator has canceled the job. Steps are never interrupted, because an abandoned restore could
    /// take effect during the next job.
    pub(super) fn require_not_canceled(&self) -> Result<(), String> {
        let mut is_canceled = false;
        self.coordinator.update_job(|job| is_canceled = job.canceled);
        if is_canceled { Err("the command was canceled".to_owned()) } else { Ok(()) }
    }

    /// Fails if a finding or the operator prevents the switch.
    pub(super) fn require_no_obstacle(&self) -> Result<(), String> {
        self.require_not_canceled()?;
        let mut verdict = Ok(());
        self.coordinator.update_job(|job| verdict = findings::require_accepted(job, &self.request.accepted));
        verdict
    }

    /// Takes a snapshot of Consul that includes every acknowledged write.
    pub(super) async fn fetch_snapshot(&self) -> Result<Bytes, String> {
        Ok(self.config.consul.snapshot(&self.request.token).await?)
    }

    /// Returns the indexes of the last changes to Consul's keys and sessions.
    pub(super) async fn consul_indexes(&self) -> Result<[u64; 2], String> {
        // The index of a missing key, and of the sessions of any node, is that of the whole table.
        let index_of = |target| self.config.consul.index_of(target, &self.request.token);
        let (keys, sessions) = tokio::join!(index_of(KEY_INDEX_TARGET), index_of("/v1/session/node/-?consistent"));
        Ok([keys?, sessions?])
    }

    /// Has all agents copy their registrations, without holding requests. Returns the reports and who sent none.
    pub(super) async fn survey(&self) -> Result<(AgentReports, Vec<String>), String> {
        let state = self.confirmed_state().await?.takeover();
        let survey = Some(rand::random());
        self.expect_reports();
        self.coordinator.survey.send_replace(survey);
        let (reports, missing) = self.collect_reports(AgentInstruction { state, survey }, SURVEY_TIMEOUT).await;

        // The first record makes the servers' data a mere copy, so no agent may be using it or know of a switch.
        let is_unused = reports.values().all(|report| report.error.is_none())
            && (self.config.members)().iter().all(|member| member.is_proxy);
        if state.version == 0 && is_unused {
            self.coordinator.commit(self.term, state.idle()).await?;
        }
        Ok((reports, missing))
    }

    /// Names the agents whose reports are stored.
    fn expect_reports(&self) {
        let members = (self.config.members)().into_iter().filter(|member| member.is_alive && member.is_proxy);
        self.coordinator.reports.send_replace(members.map(|member| (member.name, None)).collect());
    }

    async fn collect_reports(&self, instruction: AgentInstruction, limit: Duration) -> (AgentReports, Vec<String>) {
        let mut reports = self.coordinator.reports.subscribe();
        let current = |report: &Option<(_, Arc<AgentReport>)>| report.clone().filter(|(of, _)| *of == instruction);
        let _ = timeout(limit, reports.wait_for(|reports| reports.values().all(|it| current(it).is_some())))
            .await
            .map(drop);
        let mut received = AgentReports::new();
        let mut missing = Vec::new();
        for (node, report) in reports.borrow().iter() {
            match current(report) {
                Some((_, report)) => drop(received.insert(node.clone(), report)),
                None => missing.push(node.clone()),
            }
        }
        (received, missing)
    }

    /// Pauses all agents, runs `copy` on their reports, and resumes them on `target`. After an error, the caller must
    /// end the pause.
    pub(super) async fn switch<T, F>(
        &self,
        target: ActiveRegistry,
        copy: impl FnOnce(AgentReports) -> F,
    ) -> Result<T, String>
    where
        F: Future<Output = Result<T, String>>,
    {
        self.require_not_canceled()?;
        self.begin_step("Holding requests");
        let state = self.confirmed_state().await?.takeover().paused();
        let started = Instant::now();
        self.expect_reports();
        self.coordinator.commit(self.term, state).await?;

        let copying = async {
            let (reports, missing) =
                self.collect_reports(AgentInstruction { state, survey: None }, CONFIRM_TIMEOUT).await;
            self.note(findings::of_reports(&reports, &missing));
            self.require_no_obstacle()?;
            let confirmed: BTreeSet<String> = reports.keys().cloned().collect();
            Ok::<_, String>((copy(reports).await?, confirmed))
        };

        let too_long = |_| format!("the pause would have exceeded {} s", PAUSE_MAX.as_secs());
        let (copied, confirmed) = timeout_at(started + PAUSE_MAX, copying).await.map_err(too_long)??;
        let unconfirmed: Vec<_> =
            (self.config.members)().into_iter().filter(|it| !confirmed.contains(&it.name)).collect();
        self.note(findings::of_members(&unconfirmed));
        self.require_no_obstacle()?;

        let joined: Vec<_> = unconfirmed.into_iter().filter(|it| it.is_alive).map(|it| it.name).collect();
        if !joined.is_empty() {
            return Err(format!("these agents have not held their requests: {}", list_names(&joined)));
        }

        self.coordinator.commit(self.term, state.resumed_on(target)).await?;
        let pause = started.elapsed();
        metrics::histogram!("tribune.takeover.pause").record(pause.as_secs_f64() * 1e3);
        self.coordinator.update_job(|job| job.pause_millis = u64::try_from(pause.as_millis()).ok());
        Ok(copied)
    }
}

/// Runs a long computation without blocking the runtime.
pub(super) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}
