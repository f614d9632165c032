//! Keeps the idle Consul current for other sites, in everything that its agents do not own.
//!
//! The leader refreshes between jobs, so it never writes during `undo`. Most rounds send Tribune's changes since the
//! previous one. Some start from a snapshot of Consul, and so find and revert the writes of others. The exception is
//! the deletion of a token, which Tribune repeats, because a revoked token must not work again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};
use tribune_api::takeover::{CONSUL_IN_USE_TAG, LOST_WRITES_TAG, REFRESH_FAILING_TAG, UNCOVERED_HOSTS_TAG};
use tribune_core::acl::{AclObject, TokenSecret};
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{Authority, State};
use tribune_raft::LeaderTerm;
use tribune_snapshot::consul::{ConsulRefresh, RefreshAction, RefreshRequest, RefreshSubject};

use super::attempt::{KEY_INDEX_TARGET, compute};
use super::refresh_token::{has_other_sites, refresh_secret};
use super::run::ConsulCopy;
use super::{CoordinatorConfig, TakeoverCoordinator};
use crate::consul_api::ConsulFailure;
use crate::names::{list_first, list_names};

/// Interval between comparisons with a snapshot. A foreign write to a key causes one at once.
const COMPARE_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between looks for hosts whose clients reach Consul.
const COVERAGE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of those hosts that are named in a gossip tag.
const TAG_NAMES_MAX: usize = 3;

/// Delay before a failure is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Timeout for each step of a round, and so the longest time for which a job waits.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// How long lost writes are reported after the last one.
const REPORT_TIME: Duration = Duration::from_secs(3600);

/// The name of the session that holds all locks in Consul.
const LOCK_HOLDER: &str = "tribune-takeover";

/// What the operator should know about the refresh.
#[derive(Clone, Default, PartialEq)]
pub(super) struct RefreshHealth {
    is_in_use: bool,
    is_failing: bool,
    has_lost_writes: bool,
    uncovered_hosts: Option<String>,
}

/// The refresh in one term of the leader.
pub(super) struct ConsulRefresher<'a> {
    coordinator: &'a TakeoverCoordinator,
    config: &'a CoordinatorConfig,
    term: &'a LeaderTerm,
    /// Whether another site has been seen. One that is unreachable for a while still needs the data afterward.
    is_needed: bool,
    next_round: Instant,
    next_coverage_check: Instant,
    /// `None` if what Consul has is unknown.
    sent: Option<SentState>,
    /// The accessors of the tokens that both registries have had, and that this leader has not deleted in Consul.
    shared_tokens: BTreeSet<String>,
    last_lost_write: Option<Instant>,
    announced: RefreshHealth,
}

/// What Consul has, unless somebody else has written to it.
struct SentState {
    state: Arc<State>,
    refresh: Arc<ConsulRefresh>,
    /// The index of Consul's keys after the last round.
    key_index: u64,
    /// The records that may differ without a foreign write, because Consul has rejected or normalized them.
    uncertain: BTreeSet<RefreshSubject>,
    has_rejections: bool,
    compared: Instant,
}

impl<'a> ConsulRefresher<'a> {
    pub(super) fn new(
        coordinator: &'a TakeoverCoordinator,
        config: &'a CoordinatorConfig,
        term: &'a LeaderTerm,
    ) -> Self {
        Self {
            coordinator,
            config,
            term,
            is_needed: false,
            next_round: Instant::now(),
            next_coverage_check: Instant::now(),
            sent: None,
            shared_tokens: BTreeSet::new(),
            last_lost_write: None,
            announced: RefreshHealth::default(),
        }
    }

    /// Forgets what Consul has, because a job may restore a snapshot there.
    pub(super) fn reset(&mut self) {
        self.sent = None;
        self.shared_tokens.clear();
        self.next_round = Instant::now();
    }

    /// Runs a round, if one is due.
    pub(super) async fn refresh(&mut self) {
        if !is_source(&self.coordinator.replica.state()) {
            self.report(RefreshHealth::default()).await;
            return;
        }
        self.report_uncovered_hosts().await;
        if Instant::now() < self.next_round {
            return;
        }
        let result = self.run_round().await;
        if let Err(error) = &result {
            warn!(error, "failed to copy Tribune's changes to the idle Consul");
            metrics::counter!("tribune.takeover.refresh_failures").increment(1);
            self.next_round = Instant::now() + RETRY_PAUSE;
        }
        let has_rejections = self.sent.as_ref().is_some_and(|sent| sent.has_rejections);
        let has_lost_writes = self.last_lost_write.is_some_and(|found| found.elapsed() < REPORT_TIME);
        let is_in_use = self.is_needed || !self.config.datacenters.listed().is_empty();
        let is_failing = result.is_err() || has_rejections;
        self.report(RefreshHealth { is_in_use, is_failing, has_lost_writes, ..self.announced.clone() }).await;
    }

    async fn report_uncovered_hosts(&mut self) {
        if Instant::now() < self.next_coverage_check {
            return;
        }
        let token = refresh_secret(&self.coordinator.replica.state()).cloned();
        let found = self.config.uncovered_hosts(&token.unwrap_or_else(&self.config.agent_secret)).await;
        self.next_coverage_check = Instant::now() + COVERAGE_INTERVAL;
        let names: Vec<_> = match found {
            Ok(found) => found.into_keys().collect(),
            // The last result stays, and what the agents have announced needs no Consul.
            Err(_) if self.announced.uncovered_hosts.is_some() => return,
            Err(error) => {
                debug!(error, "failed to list Consul's members");
                (self.config.members)()
                    .into_iter()
                    .filter(|it| it.is_alive && it.is_bypassed)
                    .map(|it| it.name)
                    .collect()
            }
        };
        let uncovered_hosts = (!names.is_empty()).then(|| list_first(&names, TAG_NAMES_MAX));
        self.report(RefreshHealth { uncovered_hosts, ..self.announced.clone() }).await;
    }

    async fn report(&mut self, health: RefreshHealth) {
        if self.announced != health {
            announce(self.config, &health).await;
            self.announced = health;
        }
    }

    async fn run_round(&mut self) -> Result<(), String> {
        let state = self.coordinator.replica.confirmed_state().await.map_err(|error| error.to_string())?;
        let secret = refresh_secret(&state).cloned();
        self.is_needed |= secret.is_some();
        let token = secret.unwrap_or(TokenSecret::ANONYMOUS);
        if !self.is_needed {
            // Consul retries a denied list of peerings for many seconds, for which no job should wait.
            self.is_needed = tokio::select! {
                found = in_time(has_other_sites(&self.config.consul, &token)) => found == Ok(true),
                () = self.coordinator.job_added.notified() => return Ok(()),
            };
        }
        if !self.is_needed || !is_source(&state) {
            self.next_round = Instant::now() + COMPARE_INTERVAL;
            return Ok(());
        }

        let started = Instant::now();
        let (sent, requests) = in_time(Box::pin(self.plan(&state, &token))).await?;
        // Planning takes longer with a large state, and gets at most a quarter of the leader's time.
        self.next_round = started + (started.elapsed() * 4).min(COMPARE_INTERVAL);
        if !requests.is_empty() {
            debug!(requests = requests.len(), "refreshing the idle Consul");
        }
        self.send_requests(requests, sent, &state, &token).await
    }

    /// Sends the requests of a round, and records `sent` as Consul's state unless a job or a revocation intervenes.
    async fn send_requests(
        &mut self,
        requests: Vec<RefreshRequest>,
        mut sent: SentState,
        planned: &State,
        token: &TokenSecret,
    ) -> Result<(), String> {
        let mut has_written_keys = false;
        let mut has_revoked = false;
        for request in requests {
            if self.coordinator.jobs.lock().waiting.is_some() {
                return Ok(());
            }
            self.require_no_switch_since(planned).await?;
            let created = request.created_token().map(str::to_owned);
            if let Some(accessor) = &created
                && in_time(Box::pin(self.follow_revocation(accessor, token))).await?
            {
                has_revoked = true;
                continue;
            }

            let RefreshRequest { subject, target, action } = request;
            if let RefreshSubject::Token(accessor) = &subject
                && matches!(action, RefreshAction::Delete)
            {
                self.shared_tokens.remove(accessor);
            }
            let rejection = in_time(Box::pin(self.send(&target, action, token))).await?;
            if let Some(error) = &rejection {
                metrics::counter!("tribune.takeover.refresh_failures").increment(1);
                if !std::mem::replace(&mut sent.has_rejections, true) {
                    warn!(?subject, error, "the idle Consul rejected a record");
                }
            } else {
                self.shared_tokens.extend(created);
            }
            let is_key = matches!(subject, RefreshSubject::Key(_));
            has_written_keys |= is_key;
            if rejection.is_some() || !is_key {
                sent.uncertain.insert(subject);
            }
        }
        if has_written_keys {
            sent.key_index = in_time(self.config.consul.index_of(KEY_INDEX_TARGET, token)).await?;
        }
        self.sent = (!has_revoked).then_some(sent);
        Ok(())
    }

    /// Deletes a token in Tribune if somebody else has deleted it in Consul. Returns whether that is so.
    async fn follow_revocation(&mut self, accessor: &str, token: &TokenSecret) -> Result<bool, String> {
        if !self.shared_tokens.contains(accessor) {
            return Ok(false);
        }
        // The import of a snapshot also lacks the tokens that it has rejected.
        match self.config.consul.get(&format!("/v1/acl/token/{accessor}?consistent"), token).await {
            Ok(_) => return Ok(false),
            Err(failure) if failure.text.contains("token does not exist") => {}
            Err(failure) => return Err(failure.text),
        }
        warn!(accessor, "deleting a token because it was revoked in the idle Consul");
        self.coordinator.remove_token(self.term, accessor).await?;
        self.shared_tokens.remove(accessor);
        Ok(true)
    }

    /// Precedes every write. Consul cannot reject those of a former leader whose successor has run `undo`.
    async fn require_no_switch_since(&self, planned: &State) -> Result<(), String> {
        let current = self.coordinator.replica.confirmed_state().await.map_err(|error| error.to_string())?;
        if current.takeover() != planned.takeover() {
            return Err("the state of the takeover has changed in the meantime".to_owned());
        }
        Ok(())
    }

    /// Returns what Consul will have after the returned requests. Until they are sent, `self.sent` is `None`.
    async fn plan(
        &mut self,
        state: &Arc<State>,
        token: &TokenSecret,
    ) -> Result<(SentState, Vec<RefreshRequest>), String> {
        let key_index = self.config.consul.index_of(KEY_INDEX_TARGET, token).await?;
        let Some(sent) = self.sent.take() else { return self.compare(state, None, key_index, token).await };
        let interval = if sent.has_rejections { RETRY_PAUSE } else { COMPARE_INTERVAL };
        if sent.key_index == key_index && sent.compared.elapsed() < interval {
            if sent.state.index() == state.index() {
                return Ok((sent, Vec::new()));
            }
            let refresh = sent.refresh.clone();
            let old = sent.state.clone();
            let new = state.clone();
            if let Some(requests) = compute(move || Ok(refresh.advance(&old, &new, SystemTime::now().into()))).await? {
                return Ok((SentState { state: state.clone(), ..sent }, requests));
            }
        }
        self.compare(state, Some(sent), key_index, token).await
    }

    /// Plans from a snapshot, and reports where that differs from `previous`.
    async fn compare(
        &mut self,
        state: &Arc<State>,
        previous: Option<SentState>,
        key_index: u64,
        token: &TokenSecret,
    ) -> Result<(SentState, Vec<RefreshRequest>), String> {
        let config = self.config;
        config.consul.require_marker().await?;
        let archive = config.consul.snapshot(token).await?;
        let read = compute(move || {
            let ConsulCopy { records, origin, .. } = ConsulCopy::read(&archive)?;
            Ok((Arc::new(State::from_records(records).map_err(|error| error.to_string())?), origin.agents))
        });
        let (archived, agents) = read.await?;
        self.require_no_switch_since(state).await?;
        self.shared_tokens.extend(accessors(&archived));
        self.shared_tokens = accessors(state).filter(|accessor| self.shared_tokens.contains(accessor)).collect();
        let refresh = Arc::new(ConsulRefresh {
            datacenter: config.datacenter.as_str().to_owned(),
            agents: agents.iter().map(|(name, _)| name.folded()).collect(),
            lock_holder: self.lock_holder(&archived, token).await?,
            has_acls: refresh_secret(state).is_some(),
            // Consul does not follow a promotion. Its secondaries still get revocations only from this primary.
            is_primary: config.primary == config.datacenter,
        });
        let sent = SentState {
            state: state.clone(),
            refresh: refresh.clone(),
            key_index,
            uncertain: BTreeSet::new(),
            has_rejections: false,
            compared: Instant::now(),
        };

        let wanted = state.clone();
        let compared = compute(move || {
            let lost = previous.map(|previous| previous.foreign_changes(&archived, &refresh)).unwrap_or_default();
            Ok((refresh.repair(&archived, &wanted, SystemTime::now().into()), lost))
        });
        let (requests, lost) = compared.await?;
        if !lost.is_empty() {
            warn!(records = list_names(&lost), "reverting writes that reached the idle Consul");
            metrics::counter!("tribune.takeover.lost_writes").increment(lost.len() as u64);
            self.last_lost_write = Some(Instant::now());
        }
        Ok((sent, requests))
    }

    /// Finds or creates the session for the locks. It has no TTL and no checks, so that it outlasts this leader.
    async fn lock_holder(&self, archived: &State, token: &TokenSecret) -> Result<String, String> {
        let everything = Authority::unrestricted();
        let found = archived.view(&everything).sessions().find(|session| session.value.name == LOCK_HOLDER);
        if let Some(session) = found {
            return Ok(session.value.id.to_string());
        }
        let body = json!({"Name": LOCK_HOLDER, "NodeChecks": [], "LockDelay": "0s"}).to_string();
        let response = self.config.consul.call(Method::PUT, "/v1/session/create", Some(token), body).await?;
        let created: Value = serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        Ok(created["ID"].as_str().ok_or("Consul did not return the ID of a session")?.to_owned())
    }

    /// Returns the reason if Consul rejects the request, and fails if it does not respond.
    async fn send(&self, target: &str, action: RefreshAction, token: &TokenSecret) -> Result<Option<String>, String> {
        let consul = &self.config.consul;
        let is_deletion = matches!(action, RefreshAction::Delete);
        let result = match action {
            RefreshAction::Put(body) => consul.put_known_fields(target, Some(token), body).await,
            RefreshAction::PutRaw(value) => consul.call(Method::PUT, target, Some(token), value).await,
            RefreshAction::Post(body) => consul.call(Method::POST, target, Some(token), body.to_string()).await,
            RefreshAction::Delete => consul.call(Method::DELETE, target, Some(token), "").await,
        };
        match result {
            Ok(_) => Ok(None),
            Err(ConsulFailure { status: Some(StatusCode::NOT_FOUND), .. }) if is_deletion => Ok(None),
            Err(ConsulFailure { status: Some(_), text, .. }) => Ok(Some(text)),
            Err(failure) => Err(failure.text),
        }
    }
}

impl SentState {
    /// Names the records that somebody else has changed in Consul.
    fn foreign_changes(&self, archived: &State, refresh: &ConsulRefresh) -> Vec<String> {
        // The session ends if its Consul agent leaves, which releases all locks.
        if refresh.lock_holder != self.refresh.lock_holder {
            return Vec::new();
        }
        let requests = refresh.repair(archived, &self.state, SystemTime::now().into());
        let reverted = requests.into_iter().filter(|request| request.created_token().is_none());
        let changed: BTreeSet<_> = reverted.map(|request| request.subject).collect();
        let foreign = changed.difference(&self.uncertain).filter(|subject| !matches!(subject, RefreshSubject::Host(_)));
        foreign.map(|subject| format!("{subject:?}")).collect()
    }
}

fn accessors(state: &State) -> impl Iterator<Item = String> {
    state.acl().objects().filter_map(|object| {
        let AclObject::Token(token) = &object.value else { return None };
        Some(token.accessor.as_str().to_owned())
    })
}

/// Publishes the health for `tribune status`.
pub(super) async fn announce(config: &CoordinatorConfig, health: &RefreshHealth) {
    let flag = |is_set: bool| is_set.then(|| "1".to_owned());
    (config.announce)(CONSUL_IN_USE_TAG, flag(health.is_in_use)).await;
    (config.announce)(REFRESH_FAILING_TAG, flag(health.is_failing)).await;
    (config.announce)(LOST_WRITES_TAG, flag(health.has_lost_writes)).await;
    (config.announce)(UNCOVERED_HOSTS_TAG, health.uncovered_hosts.clone()).await;
}

/// Returns whether Consul should follow `state`. Servers that have lost their data would erase the only copy.
fn is_source(state: &State) -> bool {
    let takeover = state.takeover();
    takeover.registry == ActiveRegistry::Tribune
        && !takeover.is_paused
        && !takeover.is_finished
        && state.restored().at.0 > 0
}

pub(super) async fn in_time<T>(step: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(STEP_TIMEOUT, step).await.map_err(|_| "Consul did not respond in time".to_owned())?
}
