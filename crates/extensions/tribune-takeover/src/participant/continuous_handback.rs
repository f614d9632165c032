//! Repeats the hand-back while Tribune is in charge, because datacenters and peers that run Consul read its catalog.
//!
//! Each round compares this agent's registrations with the files of Consul's agent, so it also repairs what a restart
//! of either agent has lost. Consul's agent runs the probes itself, and needs only the results of TTL checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use http::StatusCode;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};
use tribune_api::takeover::{HANDBACK_FAILING_TAG, TakeoverRoute};
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::ActiveRegistry;
use tribune_local::{AgentSnapshot, ImportedRegistrations, RegistrationOrigin, SyncToken};

use super::TakeoverParticipant;
use super::handback::{AGENT_TIMEOUT, AgentWrite, NO_RESPONSE, REQUESTS_MAX, WritePurpose, removals};
use crate::consul_api::ConsulFailure;

/// Minimum time between rounds, so that a burst of changes is compared once.
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// Interval between looks at whether Consul's agent responds, and whether its files have changed.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(10);

/// Delay after a first failure. It doubles for a write that Consul keeps rejecting.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Maximum time until a write that is still wanted is sent again.
const REPEAT_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Maximum number of registrations and removals in one round, so that a deployment does not delay the TTL renewals.
const CHANGES_MAX: usize = 256;

/// How long failures must last to be reported. A new token takes a moment to reach Consul.
const FAILURE_GRACE: Duration = Duration::from_secs(5);

/// What one round leaves for the next.
struct HandbackProgress {
    /// The registrations when the service files were last read.
    configured: Arc<AgentSnapshot>,
    /// The registrations in the last round.
    seen: Arc<AgentSnapshot>,
    /// When a round is needed even if they stay the same.
    next_round: Instant,
    /// The content of the files of Consul's agent.
    in_consul: ImportedRegistrations,
    next_inspection: Instant,
    /// The writes that were sent and are still wanted.
    sent: BTreeMap<AgentWriteKey, SentAgentWrite>,
    /// When to reload Consul's agent, if its service files are outdated.
    next_reload: Option<Instant>,
    reload_failure: Option<String>,
    round_failure: Option<String>,
}

/// Everything that makes a write differ from an earlier one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AgentWriteKey {
    target: String,
    body: String,
    token: Option<TokenSecret>,
    repeat_interval: Duration,
}

struct SentAgentWrite {
    at: Instant,
    /// The time from then until it is sent again.
    pause: Duration,
    rejection: Option<String>,
}

impl TakeoverParticipant {
    /// Keeps Consul's agent current whenever Tribune is in charge. Returns when the migration is finished.
    pub(super) async fn hand_back_continuously(&self) {
        while !self.route().finished {
            self.gate.wait_for(|route| route.finished || route.registry == ActiveRegistry::Tribune).await;
            self.hand_back_while_in_charge().await;
        }
    }

    async fn hand_back_while_in_charge(&self) {
        let gauge = metrics::gauge!("tribune.takeover.handback_failures");
        let mut progress = HandbackProgress::new(self.config.local_agent.snapshot());
        let mut last_success = Instant::now();
        let mut is_announced = false;
        while self.route().registry == ActiveRegistry::Tribune && !self.route().finished {
            if self.is_serving() {
                self.follow_reloads(&mut progress).await;
                self.run_round_if_needed(&mut progress).await;
            }

            let count = progress.failures().count();
            gauge.set(count as f64);
            if count == 0 {
                last_success = Instant::now();
            }
            let is_failing = last_success.elapsed() >= FAILURE_GRACE;
            if is_failing != is_announced {
                match progress.failures().next() {
                    Some(error) => {
                        warn!(count, %error, "failed to copy this agent's registrations to Consul's agent; retrying")
                    }
                    None => info!("Consul's agent is current again"),
                }
                self.config.host.announce(HANDBACK_FAILING_TAG, is_failing).await;
                is_announced = is_failing;
            }
            sleep(if progress.round_failure.is_some() { RETRY_PAUSE } else { ROUND_PAUSE }).await;
        }

        gauge.set(0.0);
        if is_announced {
            self.config.host.announce(HANDBACK_FAILING_TAG, false).await;
        }
    }

    fn is_serving(&self) -> bool {
        self.route() == TakeoverRoute::open(ActiveRegistry::Tribune)
    }

    /// Reloads Consul's agent after this one has read new service files.
    async fn follow_reloads(&self, progress: &mut HandbackProgress) {
        if self.config.host.take_definitions_change() {
            progress.configured = self.config.local_agent.snapshot();
            progress.next_reload = Some(Instant::now());
        }
        if progress.next_reload.is_none_or(|at| at > Instant::now()) {
            return;
        }

        debug!("reloading Consul's agent, because the service files may have changed");
        let reload = async {
            self.config.consul.require_marker().await?;
            self.reload_idle_agent(ActiveRegistry::Tribune).await
        };
        let reloaded = timeout(AGENT_TIMEOUT, Box::pin(reload)).await;
        progress.reload_failure = match reloaded {
            Ok(Ok(None)) => None,
            Ok(Ok(Some(reason)) | Err(reason)) => Some(reason),
            Err(_) => Some(NO_RESPONSE.to_owned()),
        };
        if progress.reload_failure.is_some() {
            progress.next_reload = Some(Instant::now() + INSPECTION_INTERVAL);
        } else {
            progress.next_reload = None;
            progress.start_over();
        }
    }

    async fn run_round_if_needed(&self, progress: &mut HandbackProgress) {
        if Instant::now() < progress.next_round && Arc::ptr_eq(&progress.seen, &self.config.local_agent.snapshot()) {
            return;
        }
        progress.round_failure = self.run_round(progress).await.err();
        // Consul's agent may be restarting, and lose the results of TTL checks.
        if progress.round_failure.is_some() {
            progress.start_over();
        }
    }

    /// Sends the writes that are new or due. Fails if Consul's agent does not respond, or Consul is in charge.
    async fn run_round(&self, progress: &mut HandbackProgress) -> Result<(), String> {
        let now = Instant::now();
        if now >= progress.next_inspection {
            self.config.consul.require_marker().await?;
            progress.in_consul = self.read_consul_files().await?;
            progress.next_inspection = now + INSPECTION_INTERVAL;
        }

        let _turn = self.handback_turn.lock().await;
        progress.seen = self.config.local_agent.snapshot();
        // Consul's files do not list what it has from service files, which the API can deregister too.
        let mut stages = Vec::from(removals(&progress.seen, &self.defined_in_files(&progress.configured)));
        stages.extend(self.plan_handback(&progress.seen, &progress.in_consul));

        let due = progress.select_due(stages, now);
        // An agent that is cut off from the leader does not learn of an undo.
        if due.iter().any(|writes| !writes.is_empty()) {
            self.config.consul.require_marker().await?;
        }

        for writes in due {
            let mut calls = Vec::new();
            for write in writes {
                calls.push(async move {
                    // A pause waits for the requests in flight, but not for the rest of the round.
                    let result = if self.is_serving() { Some(self.send_or_bypass(&write).await) } else { None };
                    (result, write)
                });
            }
            let mut results = stream::iter(calls).buffer_unordered(REQUESTS_MAX);
            while let Some((result, write)) = results.next().await {
                match result {
                    Some(Err(failure)) if failure.status.is_none() => return Err(failure.text),
                    Some(result) => progress.record(&write, result.err().map(String::from), now),
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Sends a write. A token is often revoked right after its service is deregistered, so such a removal goes to the
    /// catalog with the agent token. Consul's agent cannot register the entry again with the revoked one.
    async fn send_or_bypass(&self, write: &AgentWrite) -> Result<(), ConsulFailure> {
        let result = self.send_write(write).await;
        let is_denied = result.as_ref().is_err_and(|failure| failure.status == Some(StatusCode::FORBIDDEN));
        let WritePurpose::Removal { field, id } = &write.purpose else { return result };
        if !is_denied {
            return result;
        }

        debug!(%id, "removing an entry from Consul's catalog, because its token no longer works");
        let mut body = json!({"Node": self.config.node});
        body[*field] = json!(id);
        let token = self.config.host.secret_of(&SyncToken::Agent);
        let target = "/v1/catalog/deregister".to_owned();
        self.send_write(&AgentWrite { target, token, body, purpose: write.purpose.clone() }).await
    }

    fn defined_in_files(&self, snapshot: &AgentSnapshot) -> ImportedRegistrations {
        let host = &self.config.host;
        let mut defined = ImportedRegistrations::default();
        for service in snapshot.services().filter(|service| service.origin() == RegistrationOrigin::File) {
            defined.services.push((service.instance.clone(), host.secret_of(&service.sync_token())));
        }
        for check in snapshot.checks().filter(|check| check.origin() == RegistrationOrigin::File) {
            defined.checks.push(((*check.spec).clone(), host.secret_of(&snapshot.check_token(check))));
        }
        defined
    }
}

impl HandbackProgress {
    fn new(own: Arc<AgentSnapshot>) -> Self {
        Self {
            configured: own.clone(),
            seen: own,
            next_round: Instant::now(),
            in_consul: ImportedRegistrations::default(),
            next_inspection: Instant::now(),
            sent: BTreeMap::new(),
            next_reload: None,
            reload_failure: None,
            round_failure: None,
        }
    }

    /// Forgets what Consul's agent is known to have.
    fn start_over(&mut self) {
        self.sent.clear();
        self.next_inspection = Instant::now();
        self.next_round = Instant::now();
    }

    fn failures(&self) -> impl Iterator<Item = &String> {
        let rejections = self.sent.values().filter_map(|sent| sent.rejection.as_ref());
        self.round_failure.iter().chain(&self.reload_failure).chain(rejections)
    }

    /// Reduces the wanted writes to those to send now, and schedules the next round. Forgets all other writes, so that
    /// one that is wanted again later counts as new.
    fn select_due(&mut self, mut stages: Vec<Vec<AgentWrite>>, now: Instant) -> Vec<Vec<AgentWrite>> {
        let mut earlier = std::mem::take(&mut self.sent);
        let mut changes = 0;
        self.next_round = self.next_inspection;
        for writes in &mut stages {
            writes.retain(|write| {
                let key = AgentWriteKey::of(write);
                self.sent.extend(earlier.remove_entry(&key));
                let due = self.sent.get(&key).map_or(now, |sent| sent.at + sent.pause);
                self.next_round = self.next_round.min(due);
                if due > now {
                    return false;
                }
                if matches!(write.purpose, WritePurpose::Renewal(_)) {
                    return true;
                }
                changes += 1;
                changes <= CHANGES_MAX
            });
        }
        stages
    }

    fn record(&mut self, write: &AgentWrite, rejection: Option<String>, at: Instant) {
        let key = AgentWriteKey::of(write);
        let mut pause = key.repeat_interval;
        if rejection.is_some() {
            let last = self.sent.get(&key).filter(|sent| sent.rejection.is_some());
            pause = pause.min(last.map_or(RETRY_PAUSE, |sent| sent.pause * 2));
        } else if !matches!(write.purpose, WritePurpose::Renewal(_)) {
            self.next_inspection = at;
        }
        self.sent.insert(key, SentAgentWrite { at, pause, rejection });
    }
}

impl AgentWriteKey {
    fn of(write: &AgentWrite) -> Self {
        let repeat_interval = match write.purpose {
            // The check survives one lost renewal.
            WritePurpose::Renewal(ttl) => REPEAT_INTERVAL_MAX.min(ttl / 3),
            WritePurpose::Registration | WritePurpose::Removal { .. } => REPEAT_INTERVAL_MAX,
        };
        Self { target: write.target.clone(), body: write.body.to_string(), token: write.token.clone(), repeat_interval }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RENEWAL: WritePurpose = WritePurpose::Renewal(Duration::from_secs(30));

    fn write(purpose: WritePurpose, body: usize) -> AgentWrite {
        AgentWrite { target: String::new(), token: None, body: json!(body), purpose }
    }

    /// Runs a round every second, and returns the second of each write that is sent.
    fn sent_at(seconds: u64, rejection: Option<&str>, wanted: impl Fn(u64) -> Vec<AgentWrite>) -> Vec<u64> {
        let mut progress = HandbackProgress::new(Arc::default());
        let start = Instant::now();
        let mut times = Vec::new();
        for second in 0..seconds {
            let now = start + Duration::from_secs(second);
            for write in progress.select_due(vec![wanted(second)], now).into_iter().flatten() {
                progress.record(&write, rejection.map(str::to_owned), now);
                times.push(second);
            }
        }
        times
    }

    #[test]
    fn a_ttl_result_is_sent_on_each_change_and_before_it_expires() {
        let times = sent_at(25, None, |second| vec![write(RENEWAL, usize::from(second == 12))]);
        assert_eq!(times, [0, 10, 12, 13, 23]);
    }

    #[test]
    fn a_rejected_write_is_retried_with_backoff() {
        let times = sent_at(62, Some("denied"), |_| vec![write(WritePurpose::Registration, 0)]);
        assert_eq!(times, [0, 1, 3, 7, 15, 31, 61]);
    }

    #[test]
    fn many_registrations_do_not_delay_a_renewal() {
        let times = sent_at(3, None, |_| {
            let registrations = (0..=CHANGES_MAX).map(|id| write(WritePurpose::Registration, id));
            registrations.chain([write(RENEWAL, 0)]).collect()
        });
        assert_eq!(times[CHANGES_MAX..], [0, 1]);
    }
}
