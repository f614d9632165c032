//! One agent's part in a migration: it follows the leader's instructions and reports on them.
//!
//! An agent that has confirmed a pause holds requests until a leader ends it. On its own it cannot know which registry
//! is in charge, and guessing would split the writes.

mod bypass;
mod certificates;
mod continuous_handback;
mod handback;
mod omissions;
mod service_files;
mod unguided;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, info, warn};
use tribune_api::takeover::{CLEAN_UP_TAG, TakeoverRisk, TakeoverRoute};
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{CallError, DatacenterName};
use tribune_local::{FIRST_RESULT_WAIT, ImportedRegistrations, LocalAgent, RegistrationOrigin, SyncToken};
use tribune_net::{NodeClient, NodeEndpoint};
use tribune_rpc::RetryClass;

use crate::consul_api::ConsulApi;
use crate::consul_reload::ConsulReload;
use crate::coordinator::poll_wait;
use crate::data_dir::read_registrations;
use crate::gate::RequestGate;
use crate::messages::{AgentInstruction, AgentReport, AgentWarning, LeaderCall, LeaderReply, TakeoverRequest};
use crate::old_events::OldEvents;
use crate::registrations::NodeRegistrations;

pub(crate) use bypass::BYPASSED_INTERVAL;
pub use bypass::OWN_SOURCES;

/// How long a starting agent holds requests while it asks the leader whether it has missed a switch.
const STARTUP_HOLD: Duration = Duration::from_secs(2);

/// How long a pause waits for the writes in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a pause waits for the first results of the checks that were registered since the survey.
const PAUSE_PROBE_WAIT: Duration = Duration::from_millis(250);

/// Time by which a poll may exceed the leader's wait before another server is tried.
const POLL_GRACE: Duration = Duration::from_secs(2);

/// Delay between attempts to find the leader, while requests are held and otherwise.
const HELD_RETRY_PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// What a participant needs from the rest of its agent.
pub trait TakeoverHost: Send + Sync + 'static {
    /// Returns Tribune's servers.
    fn servers(&self) -> Vec<NodeEndpoint>;

    /// Returns why other nodes will reject this agent's certificate, with the remedy.
    fn certificate_problem(&self) -> Option<String>;

    /// Sends DNS queries to `registry`. With `None`, those that depend on the catalog fail.
    fn route_dns(&self, registry: Option<ActiveRegistry>);

    /// Empties Tribune's list of user events, which a watch would deliver again after the next switch.
    fn forget_events(&self);

    /// Stores the route durably, for [`ParticipantConfig::saved_route`].
    fn save_route(&self, route: TakeoverRoute) -> BoxFuture<'_, Result<(), String>>;

    /// Adopts the tokens that Consul's agent has persisted. Returns a warning if this agent needs one and has none.
    fn adopt_tokens(&self) -> BoxFuture<'_, Result<Option<String>, String>>;

    /// Discards cached permissions, because the ACLs have been replaced. Returns whether DNS is authorized.
    fn refresh_permissions(&self) -> BoxFuture<'_, bool>;

    /// Reloads this agent's configuration.
    fn reload(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Returns false if the configured services, checks and node metadata are still those of the last [`Self::reload`].
    fn may_have_new_definitions(&self) -> bool;

    /// Returns whether they may have changed since the last call or [`Self::reload`].
    fn take_definitions_change(&self) -> bool;

    /// Describes each configured feature of this agent that stops while Consul is in charge, in a sentence.
    fn features_without_equivalent(&self) -> Vec<&'static str>;

    /// Sets or removes a gossip tag of this agent.
    fn announce(&self, tag: &'static str, is_set: bool) -> BoxFuture<'_, ()>;

    /// Returns the agent's own tokens that are likely to have `service:read` and `node:read`.
    fn reading_secrets(&self) -> Vec<TokenSecret>;

    /// Returns the token that is most likely to have `agent:write` on Consul's agent.
    fn agent_secret(&self) -> TokenSecret;

    /// Returns the secret that a registration is written with in Consul, or `None` for the default token.
    fn secret_of(&self, token: &SyncToken) -> Option<TokenSecret>;
}

/// The inputs of a participant.
pub struct ParticipantConfig {
    /// This node's name.
    pub node: String,
    /// This node's ID.
    pub node_id: String,
    /// The name of this datacenter.
    pub datacenter: DatacenterName,
    /// The datacenter to which Consul forwards changes to global ACL objects.
    pub primary: DatacenterName,
    /// Whether this host was set up by `init` or `join`. Only then can its commands span datacenters.
    pub has_enrollment: bool,
    /// The Consul agent on this host.
    pub consul: ConsulApi,
    /// Its data directory.
    pub consul_data_dir: PathBuf,
    /// The ports on which this agent serves clients.
    pub own_ports: Vec<u16>,
    /// Maximum size of a request body other than a snapshot, in bytes.
    pub body_bytes_max: usize,
    /// Whether this agent has watches in its configuration.
    pub has_watches: bool,
    /// The last route that this agent saved, or `None` if it is new or has lost its disk.
    pub saved_route: Option<TakeoverRoute>,
    /// This node's registrations. Their sync must be suspended.
    pub local_agent: LocalAgent,
    /// The client for Tribune's servers.
    pub rpc_client: NodeClient,
    /// The rest of the agent.
    pub host: Arc<dyn TakeoverHost>,
}

/// An agent that stands in front of a Consul agent.
pub struct TakeoverParticipant {
    pub(crate) config: ParticipantConfig,
    pub(crate) gate: RequestGate,
    pub(crate) consul_reload: ConsulReload,
    pub(crate) old_events: OldEvents,
    /// The position among the servers of the one to call first.
    leader: AtomicUsize,
    /// Whether a leader responded to the last poll.
    has_leader: AtomicBool,
    /// Held while registrations are sent to Consul's agent, so that an older write cannot overtake a newer one.
    handback_turn: Mutex<()>,
    /// Whether nobody knows which registry is in charge. A backup records that, so its restore is not held.
    pub(crate) awaits_backup: watch::Sender<bool>,
}

/// How far the participant has followed the leader.
struct FollowerState {
    saved_route: TakeoverRoute,
    /// The version of the pause in which the registrations were copied.
    copied_in: Option<u64>,
    /// Whether the agent has never saved a route.
    is_new: bool,
    /// Until when only a leader can end the hold at startup.
    hold_end: Instant,
}

impl TakeoverParticipant {
    /// Creates a participant that holds requests until [`Self::run`] has started.
    pub fn new(config: ParticipantConfig) -> Self {
        let saved = config.saved_route.unwrap_or_default();
        config.host.route_dns(Some(saved.registry).filter(|registry| *registry == ActiveRegistry::Tribune));
        let gate = RequestGate::new(TakeoverRoute { paused: true, ..saved });
        let (consul_reload, old_events, leader, has_leader, handback_turn, awaits_backup) = Default::default();
        Self { config, gate, consul_reload, old_events, leader, has_leader, handback_turn, awaits_backup }
    }

    /// Returns where requests go.
    pub fn route(&self) -> TakeoverRoute {
        self.gate.route()
    }

    /// Follows the leader, and keeps an idle Consul agent current, until the migration is finished.
    pub fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            tokio::join!(
                self.follow_leader(),
                Box::pin(self.hand_back_continuously()),
                Box::pin(self.watch_for_bypass())
            );
        })
    }

    fn follow_leader(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut state = FollowerState {
                saved_route: self.config.saved_route.unwrap_or_default(),
                copied_in: None,
                is_new: self.config.saved_route.is_none(),
                hold_end: Instant::now() + STARTUP_HOLD,
            };
            let mut followed = None;
            let mut report = None;
            while !state.saved_route.finished {
                tokio::select! {
                    biased;
                    instruction = self.next_instruction(followed, report.take()) => {
                        self.awaits_backup.send_replace(false);
                        followed = Some(instruction);
                        report = Box::pin(self.follow(instruction, &mut state)).await;
                    }
                    registry = self.decide_alone(&state) => {
                        self.awaits_backup.send_replace(false);
                        followed = None;
                        if let Some(registry) = registry {
                            self.resume(TakeoverRoute::open(registry), &mut state).await;
                        }
                    }
                }
            }
            self.resume(state.saved_route, &mut state).await;
            self.config.host.announce(CLEAN_UP_TAG, true).await;
        })
    }

    async fn next_instruction(
        &self,
        followed: Option<AgentInstruction>,
        mut report: Option<AgentReport>,
    ) -> AgentInstruction {
        loop {
            self.follow_agent_tokens().await;
            let call = LeaderCall::Poll { node: self.config.node.clone(), followed, report: report.clone() };
            let reply = self.call_leader(call, poll_wait(followed) + POLL_GRACE).await;
            self.has_leader.store(reply.is_ok(), Ordering::Relaxed);
            match reply {
                Ok(LeaderReply::Instruction(next)) if Some(next) != followed => return next,
                Ok(LeaderReply::Instruction(_)) => report = None,
                Ok(LeaderReply::Refused(_, reason)) if report.is_some() => {
                    warn!(reason, "the leader rejected the report on the takeover");
                    report = None;
                }
                failure => {
                    debug!(?failure, "failed to poll the leader for the state of the takeover");
                    sleep(if self.gate.route().paused { HELD_RETRY_PAUSE } else { RETRY_PAUSE }).await;
                }
            }
        }
    }

    /// Calls each server in turn, for at most `limit` each, until one is the leader.
    pub(crate) async fn call_leader(&self, call: LeaderCall, limit: Duration) -> Result<LeaderReply, String> {
        let servers = self.config.host.servers();
        let request = TakeoverRequest(call);
        let spec = request.node_call().spec();
        let first = self.leader.load(Ordering::Relaxed);
        let mut failure = String::new();
        for at in (0..servers.len()).map(|offset| (first + offset) % servers.len()) {
            match self.config.rpc_client.call(&servers[at], spec.path, &request, Instant::now() + limit).await {
                Ok(LeaderReply::NotLeader) => {}
                Ok(reply) => {
                    self.leader.store(at, Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(CallError::Unknown(reason)) if spec.retry == RetryClass::Write => {
                    return Err(format!("the response was lost, and the request may still take effect: {reason}"));
                }
                Err(error) => failure = format!(" (last error: {})", error.reason()),
            }
        }
        failure.extend(self.config.host.certificate_problem().map(|problem| format!("; {problem}")));
        Err(format!("none of the {} known Tribune servers is a leader{failure}", servers.len()))
    }

    async fn follow(&self, instruction: AgentInstruction, state: &mut FollowerState) -> Option<AgentReport> {
        let AgentInstruction { state: recorded, survey } = instruction;
        // Servers that have lost their data do not know of an earlier switch, and will never end an earlier pause.
        if recorded.version == 0 && survey.is_none() {
            state.saved_route.paused = false;
            state.hold_end = Instant::now();
            return None;
        }
        let has_switched = recorded.version > 1 || recorded.registry == ActiveRegistry::Tribune;
        let registry = if has_switched { recorded.registry } else { state.saved_route.registry };
        if registry != state.saved_route.registry {
            self.switch_to(registry, state, recorded.version).await;
        }
        if recorded.is_paused {
            self.config.host.route_dns(Some(registry));
            let copied = self.pause(state).await;
            state.copied_in = copied.is_ok().then_some(recorded.version);
            return Some(self.build_report(copied, true));
        }

        self.resume(TakeoverRoute { registry, paused: false, finished: recorded.is_finished }, state).await;
        survey?;
        if registry != recorded.registry {
            let reason = format!(
                "{registry} is in charge here, but the servers have no record of that; remove the takeover block"
            );
            return Some(self.build_report(Err(reason), false));
        }

        let not_reloaded = match self.reload_idle_agent(registry).await {
            Ok(warning) => warning.map(|text| (TakeoverRisk::ServiceFiles, text)),
            Err(reason) => return Some(self.build_report(Err(reason), false)),
        };
        let copied = self.copy_registrations(registry, FIRST_RESULT_WAIT).await;
        if registry == ActiveRegistry::Tribune {
            // Consul lacks the new tokens until the pause, which repeats the other warnings if they still apply.
            return Some(self.build_report(copied.map(|_| Vec::from_iter(not_reloaded)), true));
        }

        let mut report = self.build_report(copied, self.config.host.refresh_permissions().await);
        report.warnings.extend(self.warning_about_watches().await.map(|text| (TakeoverRisk::Watches, text)));
        report.warnings.extend(self.config.host.certificate_problem().map(|text| (TakeoverRisk::Certificates, text)));
        // The gossip tag can be a few seconds behind.
        report.warnings.extend(self.find_bypass().await.map(|text| (TakeoverRisk::BypassedProxy, format!("{text}."))));
        Some(report)
    }

    /// Consul's own watches would keep running after a switch, and report its checks and sessions as they expire.
    async fn warning_about_watches(&self) -> Option<String> {
        let response = self.config.consul.get("/v1/agent/self", &self.config.host.agent_secret()).await.ok();
        let agent = response.and_then(|it| serde_json::from_slice::<serde_json::Value>(it.body()).ok());
        let has = match agent.as_ref().and_then(|it| it["DebugConfig"]["Watches"].as_array()) {
            Some(watches) if !watches.is_empty() => "has watches",
            None if self.config.has_watches => "may have watches (no token of this agent has agent:read)",
            _ => return None,
        };
        Some(format!("Consul's agent {has}, which would report outdated data. Only Tribune's agent should have them."))
    }

    /// Holds requests, and copies the registrations to the other registry's agent.
    async fn pause(&self, state: &mut FollowerState) -> Result<Vec<AgentWarning>, String> {
        let route = TakeoverRoute { paused: true, ..state.saved_route };
        let drained = timeout_at(Instant::now() + DRAIN_TIMEOUT, self.gate.pause());
        // After a restart, the agent must still hold requests.
        let (drained, saved) = tokio::join!(drained, self.config.host.save_route(route));
        state.saved_route = route;
        state.is_new = false;
        drained.map_err(|_| format!("a write had no response after {} s", DRAIN_TIMEOUT.as_secs()))?;
        saved?;
        self.copy_registrations(route.registry, PAUSE_PROBE_WAIT).await
    }

    /// Completes a switch. An agent that was down during the pause copies its registrations now.
    async fn switch_to(&self, registry: ActiveRegistry, state: &mut FollowerState, version: u64) {
        self.config.host.route_dns(Some(registry));
        // A host that was set up after the switch has nothing to copy.
        let has_consul = self.config.consul_data_dir.try_exists().unwrap_or(true);
        if has_consul && !state.copied_in.is_some_and(|paused| is_last_pause(paused, version)) {
            let _ = timeout(DRAIN_TIMEOUT, self.gate.pause()).await;
            if let Err(error) | Ok(Some(error)) = self.reload_idle_agent(state.saved_route.registry).await {
                warn!(error, "failed to reload the idle agent after a takeover that this agent has missed");
            }
            while let Err(error) = self.catch_up(state).await {
                warn!(error, "failed to copy this agent's registrations after a takeover that it has missed");
                // Without them, Tribune's agent would deregister its services.
                if registry == ActiveRegistry::Consul {
                    break;
                }
                sleep(FIRST_RESULT_WAIT).await;
            }
            self.config.host.refresh_permissions().await;
        }
        self.save_or_warn(TakeoverRoute::open(registry), state).await;
        info!("{registry} now serves this agent's requests");
    }

    /// Copies the registrations after a missed switch. If this agent has lost its disk, Consul's files may be
    /// outdated, so one without a saved route takes only what the catalog still has.
    async fn catch_up(&self, state: &FollowerState) -> Result<(), String> {
        // An enrolled host cannot start without its disk. If it is new, its clients have used Consul's agent until now.
        if !state.is_new || self.config.has_enrollment {
            return self.copy_registrations(state.saved_route.registry, FIRST_RESULT_WAIT).await.map(drop);
        }

        // An agent that has run without a takeover block has newer registrations of its own.
        let agent = &self.config.local_agent;
        let own = agent.snapshot();
        if own.services().any(|service| service.origin() == RegistrationOrigin::Api)
            || own.checks().any(|check| check.origin() == RegistrationOrigin::Api)
        {
            return Ok(());
        }

        let mut found = self.read_consul_files().await?;
        let call = LeaderCall::FindOutdated {
            node: self.config.node.clone(),
            instances: found.services.iter().map(|(instance, _)| instance.clone()).collect(),
            checks: found.checks.iter().map(|(spec, _)| spec.id.clone()).collect(),
        };
        let LeaderReply::Outdated(instances, checks) = self.call_leader(call, FIRST_RESULT_WAIT).await? else {
            return Err("the leader did not compare the registrations with the catalog".to_owned());
        };
        if !instances.is_empty() || !checks.is_empty() {
            warn!(?instances, ?checks, "skipped registrations of Consul's agent that the catalog no longer has");
        }
        found.services.retain(|(instance, _)| !instances.contains(&instance.id));
        found.checks.retain(|(spec, _)| {
            !checks.contains(&spec.id) && spec.service_id.as_ref().is_none_or(|id| !instances.contains(id))
        });
        agent.import_registrations(found).await.map_err(|error| error.to_string())?;
        agent.wait_for_first_results(FIRST_RESULT_WAIT).await;
        Ok(())
    }

    async fn save_or_warn(&self, route: TakeoverRoute, state: &mut FollowerState) {
        let is_first = std::mem::take(&mut state.is_new);
        if (std::mem::replace(&mut state.saved_route, route) != route || is_first)
            && let Err(error) = self.config.host.save_route(route).await
        {
            warn!(error, "failed to save the state of the takeover");
        }
    }

    async fn resume(&self, route: TakeoverRoute, state: &mut FollowerState) {
        self.save_or_warn(route, state).await;
        if self.gate.route() != route {
            self.config.local_agent.set_sync_suspended(route.registry == ActiveRegistry::Consul);
            self.config.host.route_dns(Some(route.registry));
            self.gate.set_route(route);
            if route.registry == ActiveRegistry::Consul {
                self.config.host.forget_events();
            }
        }
    }

    /// Copies the registrations from the agent of the registry in charge to the other. Returns warnings.
    async fn copy_registrations(
        &self,
        from: ActiveRegistry,
        probe_wait: Duration,
    ) -> Result<Vec<AgentWarning>, String> {
        if from == ActiveRegistry::Tribune {
            let rejected = self.hand_back().await?;
            let mut warnings: Vec<_> = rejected.into_iter().map(|text| (TakeoverRisk::Registrations, text)).collect();
            warnings.extend(self.compare_with_consul_agent(probe_wait).await?);
            warnings.extend(self.describe_omissions().into_iter().map(|text| (TakeoverRisk::SkippedRecords, text)));
            return Ok(warnings);
        }
        let mut in_consul = self.read_consul_files().await?;
        self.restore_omissions(&mut in_consul);
        let agent = &self.config.local_agent;
        let warning = self.config.host.adopt_tokens().await?;
        agent.import_registrations(in_consul).await.map_err(|error| error.to_string())?;
        agent.wait_for_first_results(probe_wait).await;
        Ok(warning.into_iter().map(|text| (TakeoverRisk::AgentToken, text)).collect())
    }

    async fn read_consul_files(&self) -> Result<ImportedRegistrations, String> {
        let directory = self.config.consul_data_dir.clone();
        tokio::task::spawn_blocking(move || read_registrations(&directory)).await.map_err(|error| error.to_string())?
    }

    fn build_report(&self, copied: Result<Vec<AgentWarning>, String>, serves_dns: bool) -> AgentReport {
        AgentReport {
            error: copied.as_ref().err().cloned(),
            warnings: copied.unwrap_or_default(),
            serves_dns,
            node_id: self.config.node_id.clone(),
            registrations: NodeRegistrations::of(&self.config.local_agent.snapshot()),
        }
    }
}

/// Returns whether no switch up to `version` can have followed the pause at the version `paused`, apart from its own.
/// A slow agent skips the record that ends the pause, and another switch takes two more.
fn is_last_pause(paused: u64, version: u64) -> bool {
    matches!(version.checked_sub(paused), Some(1 | 2))
}

#[cfg(test)]
mod tests {
    use tribune_core::takeover::TakeoverState;

    use super::*;

    #[test]
    fn an_agent_that_hears_late_of_an_undo_has_not_missed_it() {
        let paused = TakeoverState::default().resumed_on(ActiveRegistry::Tribune).paused();
        let undone = paused.resumed_on(ActiveRegistry::Consul);
        let retried = paused.resumed_on(ActiveRegistry::Tribune).paused().resumed_on(ActiveRegistry::Consul);
        let results = [undone, undone.idle(), retried].map(|state| is_last_pause(paused.version, state.version));
        assert_eq!(results, [true, true, false]);
    }
}
