//! The check scheduler: one loop over a heap of deadlines. Probes run as separate tasks and return their results to the
//! loop.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use tribune_core::check::ProbeObservation;
use tribune_core::{FoldedName, HealthStatus, InstanceId};

use crate::agent_state::AgentState;
use crate::probe::Prober;
use crate::registry::{DueAction, LocalRegistry, STATUS_REFRESH_INTERVAL};

/// Interval between saves of TTL renewals.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between updates of the check count gauges.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Sleep duration when no check is scheduled. A new check wakes the loop.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

/// The result of a spawned task: a probe's check key, generation and observation, or `None` for other work.
type FinishedWork = Option<(FoldedName, u64, ProbeObservation)>;

/// Runs the checks until stopped, then aborts running probes.
pub(crate) async fn run_checks(state: Arc<AgentState>, prober: Arc<Prober>, stop: CancellationToken) {
    let mut work: JoinSet<FinishedWork> = JoinSet::new();
    let mut saving = interval(SAVE_INTERVAL);
    saving.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reporting = interval(REPORT_INTERVAL);
    reporting.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut refreshing = interval(STATUS_REFRESH_INTERVAL);
    refreshing.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (due, next) =
            state.update_registry(|registry, now| (registry.take_due_actions(now), registry.next_deadline()));
        for due in due {
            start_action(&state, &prober, &mut work, due);
        }
        if state.update_registry(|registry, _| registry.has_unsaved_status) {
            state.save_states(LocalRegistry::take_unsaved_states).await;
        }

        let next = next.map_or_else(|| Instant::now() + IDLE_SLEEP, |next| state.clock.instant_of(next));
        tokio::select! {
            () = stop.cancelled() => break,
            () = state.timers_changed.notified() => {}
            () = sleep_until(next) => {}
            Some(done) = work.join_next() => match done {
                Ok(Some((key, generation, seen))) => {
                    state.update_registry(|registry, now| registry.apply_probe_result(&key, generation, seen, now));
                }
                Ok(None) => {}
                Err(ended) if ended.is_cancelled() => {}
                Err(ended) => error!(%ended, "probe task panicked"),
            },
            _ = saving.tick() => state.save_states(LocalRegistry::take_unsaved_states).await,
            _ = refreshing.tick() => state.update_registry(|registry, _| registry.refresh_saved_states()),
            _ = reporting.tick() => {
                report_gauges(&state);
                state.retry_unsaved().await;
            }
        }
    }
    work.shutdown().await;
}

fn start_action(state: &Arc<AgentState>, prober: &Arc<Prober>, work: &mut JoinSet<FinishedWork>, due: DueAction) {
    match due {
        DueAction::Probe { key, generation, check } => {
            let prober = prober.clone();
            let name = key.clone();
            let task = work.spawn(async move { Some((name, generation, prober.probe(&check).await)) });
            state.update_registry(|registry, _| registry.set_running_probe(&key, generation, task));
        }
        DueAction::Remove { service, check } => {
            let state = state.clone();
            work.spawn(async move {
                deregister_critical_service(&state, &service, &check).await;
                None
            });
        }
    }
}

async fn deregister_critical_service(state: &AgentState, service: &FoldedName, check: &FoldedName) {
    let Ok(id) = InstanceId::new(service.as_str()) else { return };
    match state.remove_service(&id).await {
        Ok(()) => info!(%service, %check, "Deregistered service that was critical for too long"),
        Err(error) => warn!(%service, %check, %error, "failed to deregister critical service"),
    }
}

fn report_gauges(state: &AgentState) {
    let snapshot = state.snapshot();
    metrics::gauge!("agent.services").set(snapshot.services().len() as f64);
    for status in [HealthStatus::Passing, HealthStatus::Warning, HealthStatus::Critical] {
        let count = snapshot.checks().filter(|check| check.status == status).count();
        metrics::gauge!("agent.checks", "status" => status.to_string()).set(count as f64);
    }
}
