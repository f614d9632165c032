//! The leader's part in a migration: it answers the agents' polls and runs one job at a time.
//!
//! Jobs are not replicated. A leader that finds a pause without a job ends it, in favor of the registry in charge.

mod attempt;
mod barrier;
mod callers;
mod coverage;
mod dependents;
mod findings;
mod global_acls;
mod operator_jobs;
mod refresh;
mod refresh_token;
mod remote_writes;
mod replicated_keys;
mod run;
mod sites;
mod undo;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::StatusCode;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};
use tribune_api::takeover::{TakeoverAction, TakeoverJob, TakeoverPlan, TakeoverRisk};
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_core::takeover::{ActiveRegistry, TakeoverState};
use tribune_core::{
    Authority, Authorizer, ChangeAuthor, CheckId, Command, CommandOutcome, DatacenterName, ServiceInstance, State,
};
use tribune_net::PeerRole;
use tribune_raft::{LeaderDuty, LeaderTerm, RaftRole, Replica};

use crate::consul_api::ConsulApi;
use crate::datacenters::ConsulDatacenters;
use crate::marker::TakeoverMarker;
use crate::messages::{
    AgentInstruction, AgentReport, LeaderCall, LeaderReply, OperatorCall, TakeoverMember, TakeoverRequest,
};
use crate::participant::TakeoverParticipant;
use attempt::TakeoverAttempt;
use callers::NameReservations;
use refresh::ConsulRefresher;
use sites::AnnouncedAddresses;
pub use sites::{TakeoverWan, announce_to_primary};

/// Maximum number of finished jobs that can still be read.
const JOBS_MAX: usize = 8;

/// Interval at which an idle leader looks for a pause that nobody will end, and refreshes Consul.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// How long Tribune still answers DNS queries after Consul has resumed. They are not held, and agents need a moment.
const DNS_GRACE: Duration = Duration::from_secs(1);

/// Timeout for checking an operator's token with Consul.
const AUTHORIZE_TIMEOUT: Duration = Duration::from_secs(8);

/// Why a job has failed, or is unknown.
const LEADER_CHANGED: &str = "the leader has changed";

const NEEDS_CONSUL_TOKEN: &str = "Permission denied: a management token of Consul is required, even for root, because \
    Consul has ACLs. Set CONSUL_HTTP_TOKEN or -token-file";

/// What a coordinator needs to run jobs.
pub struct CoordinatorConfig {
    /// The name of this datacenter.
    pub datacenter: DatacenterName,
    /// The name of the primary datacenter.
    pub primary: DatacenterName,
    /// The other datacenters that are reached through Consul's API.
    pub datacenters: Arc<ConsulDatacenters>,
    /// `None` unless this server can federate, and so replicate ACLs.
    pub wan: Option<Arc<dyn TakeoverWan>>,
    /// Passes the calls of other datacenters on to the leader.
    pub participant: Arc<TakeoverParticipant>,
    /// Returns `acl.tokens.replication`.
    pub replication_token: Box<dyn Fn() -> Option<TokenSecret> + Send + Sync>,
    /// Returns the token that is most likely to have `node:read` on the Consul agent on this host.
    pub agent_secret: Box<dyn Fn() -> TokenSecret + Send + Sync>,
    /// Resolves Tribune's tokens.
    pub authorizer: Arc<dyn Authorizer>,
    /// Returns whether client agents with `auto_encrypt` get their HTTPS certificates from a CA other than Consul's.
    pub has_own_https_issuer: Box<dyn Fn() -> bool + Send + Sync>,
    /// The Consul agent on this host.
    pub consul: ConsulApi,
    /// Returns the names of the other datacenters that this server reaches through Tribune's federation.
    pub linked_datacenters: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Returns whether this server has `external_checks.networks`.
    pub runs_external_checks: Box<dyn Fn() -> bool + Send + Sync>,
    /// Returns the members of Tribune's gossip pool that have not left.
    pub members: Box<dyn Fn() -> Vec<TakeoverMember> + Send + Sync>,
    /// Sets or removes a gossip tag of this server.
    pub announce: Box<dyn Fn(&'static str, Option<String>) -> BoxFuture<'static, ()> + Send + Sync>,
}

/// Coordinates the migration while this server is the leader.
pub struct TakeoverCoordinator {
    replica: Replica,
    /// `None` without a `takeover` block.
    config: Option<CoordinatorConfig>,
    /// The running survey. Also notified after each change of the recorded state.
    survey: watch::Sender<Option<u64>>,
    /// The last report of each agent that the running job waits for.
    reports: watch::Sender<BTreeMap<String, Option<ReceivedReport>>>,
    jobs: Mutex<JobQueue>,
    job_added: Notify,
    find_member: MemberFinder,
    names: Mutex<NameReservations>,
    announced: Mutex<AnnouncedAddresses>,
}

type MemberFinder = Box<dyn Fn(&str) -> Option<TakeoverMember> + Send + Sync>;

/// A report with the instruction that it is for.
type ReceivedReport = (AgentInstruction, Arc<AgentReport>);

#[derive(Default)]
struct JobQueue {
    /// The most recent jobs, newest first. Only that one can be unfinished.
    recent: VecDeque<TakeoverJob>,
    /// The parameters of the newest job, until it is started.
    waiting: Option<JobRequest>,
    /// The token with which the newest job was requested.
    requester: Option<TokenSecret>,
    /// When the command has last asked about a job.
    last_read: Option<Instant>,
}

struct JobRequest {
    action: TakeoverAction,
    accepted: Vec<TakeoverRisk>,
    token: TokenSecret,
    /// The secret of a server's operator, if that has requested the job. `token` is then the anonymous one.
    operator: Option<TokenSecret>,
    plan: TakeoverPlan,
}

/// Returns how long the leader holds a poll. It is short in a pause, so that agents notice a silent leader.
pub(crate) fn poll_wait(followed: Option<AgentInstruction>) -> Duration {
    match followed {
        None => Duration::ZERO,
        Some(instruction) if instruction.state.is_paused => Duration::from_secs(1),
        Some(_) => Duration::from_secs(10),
    }
}

impl LeaderDuty for TakeoverCoordinator {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        // A job whose token was still being checked when an earlier term ended must not start now.
        self.finish_job(Err(LEADER_CHANGED.to_owned()));
        Box::pin(async move {
            tokio::join!(Box::pin(self.run_jobs(term)), self.keep_announcing(), Box::pin(self.watch_key_sources(term)));
        })
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.finish_job(Err(LEADER_CHANGED.to_owned()));
            if let Some(config) = &self.config {
                refresh::announce(config, &Default::default()).await;
            }
        })
    }
}

impl TakeoverCoordinator {
    /// Creates a coordinator, which does nothing until it runs as a [`LeaderDuty`]. `find_member` looks up a name in gossip.
    pub fn new(
        replica: Replica,
        config: Option<CoordinatorConfig>,
        find_member: impl Fn(&str) -> Option<TakeoverMember> + Send + Sync + 'static,
    ) -> Self {
        let (survey, reports, jobs, job_added) = Default::default();
        Self {
            replica,
            config,
            survey,
            reports,
            jobs,
            job_added,
            find_member: Box::new(find_member),
            names: Mutex::default(),
            announced: Mutex::default(),
        }
    }

    /// Runs the jobs of one term. Never returns.
    async fn run_jobs(&self, term: &LeaderTerm) {
        let mut is_recovered = false;
        let mut has_record = false;
        let mut refresher = self.config.as_ref().map(|config| ConsulRefresher::new(self, config, term));
        loop {
            // A restore can bring the first record, and does not wake the polls.
            if !has_record && self.replica.takeover().version > 0 {
                has_record = true;
                self.survey.send_replace(None);
            }
            is_recovered = is_recovered || self.recover_state(term).await;
            self.end_pause(term).await;
            self.retire_copy(term).await;
            let waiting = self.jobs.lock().waiting.take();
            let Some((request, config)) = waiting.zip(self.config.as_ref()) else {
                if let Some(refresher) = &mut refresher {
                    Box::pin(refresher.refresh()).await;
                }
                let _ = timeout(IDLE_INTERVAL, self.job_added.notified()).await;
                continue;
            };
            if let Some(refresher) = &mut refresher {
                refresher.reset();
            }
            self.jobs.lock().requester = Some(request.operator.as_ref().unwrap_or(&request.token).clone());
            let result = Box::pin(TakeoverAttempt::new(self, config, term, request).execute()).await;
            self.retire_copy(term).await;
            self.finish_job(result);
        }
    }

    /// Records a switch that only Consul's marker knows of, because the servers have lost their log. Returns
    /// `false` if the marker must be read again.
    async fn recover_state(&self, term: &LeaderTerm) -> bool {
        let Some(config) = &self.config else { return true };
        let Ok(state) = self.replica.confirmed_state().await.map(|state| state.takeover()) else { return false };
        if state.version > 0 {
            return true;
        }
        match config.consul.read_marker().await {
            Ok(TakeoverMarker::Absent) => true,
            Ok(TakeoverMarker::Switching) | Err(_) => false,
            Ok(TakeoverMarker::Switched) => {
                warn!("Tribune has taken over from Consul, but its servers have lost their data: restore a backup");
                self.commit(term, state.resumed_on(ActiveRegistry::Tribune)).await.is_ok()
            }
        }
    }

    /// Stops discovery from Tribune's copy, if Consul has resumed.
    async fn retire_copy(&self, term: &LeaderTerm) {
        let state = self.replica.takeover();
        if state.is_consul_in_charge() && !state.is_paused && !state.is_idle {
            sleep(DNS_GRACE).await;
            if let Err(error) = self.commit(term, state.idle()).await {
                warn!(
                    error,
                    "failed to stop serving Tribune's copy of the catalog now that Consul is in charge; retrying"
                );
            }
        }
    }

    /// Lets agents resume on the registry in charge, if they are paused.
    async fn end_pause(&self, term: &LeaderTerm) {
        let state = self.replica.state().takeover();
        if state.is_paused
            && let Err(error) = self.commit(term, state.resumed_on(state.registry)).await
        {
            warn!(error, "failed to end the pause of a takeover; retrying");
        }
    }

    /// Records the successor of the current state, and wakes the agents' polls.
    async fn commit(&self, term: &LeaderTerm, next: TakeoverState) -> Result<(), String> {
        let outcome = term.propose_by(self.job_author(), Command::SetTakeover(next)).await;
        self.survey.send_replace(None);
        match outcome.map_err(|error| error.to_string())? {
            CommandOutcome::Applied => Ok(()),
            _ => Err("the state of the takeover has changed in the meantime".to_owned()),
        }
    }

    /// Returns the operator of the running job. Their token is unknown until it has been copied from Consul.
    fn job_author(&self) -> Option<ChangeAuthor> {
        let jobs = self.jobs.lock();
        if jobs.recent.front()?.done || jobs.waiting.is_some() {
            return None;
        }
        let accessor = self.replica.state().acl().token_by_secret(jobs.requester.as_ref()?)?.accessor.clone();
        Some(ChangeAuthor { accessor: Some(accessor), ..ChangeAuthor::default() })
    }

    fn update_job(&self, update: impl FnOnce(&mut TakeoverJob)) {
        self.jobs.lock().recent.front_mut().filter(|job| !job.done).map(update);
    }

    fn finish_job(&self, result: Result<(), String>) {
        self.jobs.lock().waiting = None;
        self.survey.send_replace(None);
        self.reports.send_replace(BTreeMap::new());
        self.update_job(|job| {
            result.as_ref().err().into_iter().for_each(|error| warn!(error, "takeover job failed"));
            job.done = true;
            job.waits_at = None;
            job.error = result.err();
        });
    }

    /// Handles a call from an agent, given the role in its certificate and the address of its connection.
    pub fn handle(
        &self,
        TakeoverRequest(call): TakeoverRequest,
        role: PeerRole,
        address: IpAddr,
    ) -> BoxFuture<'_, impl Serialize + use<>> {
        Box::pin(async move {
            let is_own_name = self.is_own_name(&call, role, address);
            if !self.is_leader() {
                return LeaderReply::NotLeader;
            }
            match call {
                // A poll without a report is always answered, so that no agent misses an instruction.
                LeaderCall::Poll { report: Some(_), .. } | LeaderCall::FindOutdated { .. } if !is_own_name => {
                    LeaderReply::Refused(403, "the caller cannot speak for this node".to_owned())
                }
                LeaderCall::FindOutdated { .. } if self.config.is_none() && self.replica.takeover().version == 0 => {
                    LeaderReply::Refused(409, "the leader has no takeover block".to_owned())
                }
                LeaderCall::Poll { node, followed, report } => {
                    if let Some(report) = followed.zip(report.map(Arc::new)) {
                        self.reports
                            .send_if_modified(|reports| reports.get_mut(&node).map(|it| *it = Some(report)).is_some());
                    }
                    self.wait_for_instruction(followed).await.map_or(LeaderReply::NotLeader, LeaderReply::Instruction)
                }
                LeaderCall::Start { action, accepted, token } => {
                    let call = OperatorCall::Start { action, accepted, token, plan: TakeoverPlan::default() };
                    self.operate(call, role, false).await
                }
                LeaderCall::FindOutdated { node, instances, checks } => match self.replica.confirmed_state().await {
                    Ok(state) => find_outdated(&state, &node, instances, checks),
                    Err(_) => LeaderReply::NotLeader,
                },
                LeaderCall::ReadJob { id } => self.read_job(&id),
                LeaderCall::CancelJob { id } => self.operate(OperatorCall::CancelJob { id }, role, false).await,
                LeaderCall::ToSite { datacenter, call } => Box::pin(self.operate_in(datacenter, call, role)).await,
                LeaderCall::FromSite { datacenter, call } if role == PeerRole::Server => {
                    Box::pin(self.serve_site(datacenter, call)).await
                }
                LeaderCall::FromSite { .. } => {
                    LeaderReply::Refused(403, "only a server can speak for another datacenter".to_owned())
                }
            }
        })
    }

    /// Returns whether the caller may use the node name in its call. No job waits for a node that is not a member.
    fn is_own_name(&self, call: &LeaderCall, role: PeerRole, address: IpAddr) -> bool {
        let (LeaderCall::Poll { node, .. } | LeaderCall::FindOutdated { node, .. }) = call else { return true };
        (self.find_member)(node).is_none_or(|member| self.names.lock().admit(&member, role, address, Instant::now()))
    }

    fn read_job(&self, id: &str) -> LeaderReply {
        let mut jobs = self.jobs.lock();
        let job = jobs.recent.iter().find(|job| job.id == id).cloned();
        if job.as_ref().is_some_and(|job| !job.done) {
            jobs.last_read = Some(Instant::now());
        }
        job.map_or_else(|| LeaderReply::Refused(404, LEADER_CHANGED.to_owned()), LeaderReply::Job)
    }

    fn is_leader(&self) -> bool {
        self.replica.watch_leadership().current_role() != RaftRole::Other
    }

    /// Returns the instruction once it differs from `followed`, or when the poll's time is up.
    async fn wait_for_instruction(&self, followed: Option<AgentInstruction>) -> Option<AgentInstruction> {
        let deadline = Instant::now() + poll_wait(followed);
        let mut surveys = self.survey.subscribe();
        loop {
            let survey = *surveys.borrow_and_update();
            let state = match self.replica.confirmed_state().await {
                Ok(confirmed) if self.is_leader() => confirmed.takeover(),
                _ => return None,
            };
            let instruction = AgentInstruction { state, survey: if state.is_paused { None } else { survey } };
            if Some(instruction) != followed || timeout_at(deadline, surveys.changed()).await.is_err() {
                return Some(instruction);
            }
        }
    }

    async fn start_job(&self, request: JobRequest, is_authorized: bool) -> Result<TakeoverJob, (StatusCode, String)> {
        let Some(config) = &self.config else {
            return Err((StatusCode::CONFLICT, "the leader has no takeover block".to_owned()));
        };
        let state = self.replica.takeover();
        require_possible(request.action, state).map_err(|reason| (StatusCode::CONFLICT, reason))?;
        if !is_authorized {
            self.authorize(config, &request).await?;
        }

        let mut jobs = self.jobs.lock();
        if jobs.recent.front().is_some_and(|job| !job.done) {
            return Err((StatusCode::CONFLICT, "another takeover command is running".to_owned()));
        }

        info!(action = request.action.as_str(), accepted = ?request.accepted, "starting a takeover job");
        let job = TakeoverJob { id: uuid::Uuid::new_v4().to_string(), ..TakeoverJob::default() };
        jobs.recent.push_front(job.clone());
        jobs.recent.truncate(JOBS_MAX);
        jobs.waiting = Some(request);
        jobs.last_read = Some(Instant::now());
        self.job_added.notify_one();
        Ok(job)
    }

    /// Checks an operator's token with the registry in charge.
    async fn authorize(&self, config: &CoordinatorConfig, request: &JobRequest) -> Result<(), (StatusCode, String)> {
        let token = &request.token;
        match self.replica.takeover().registry {
            ActiveRegistry::Tribune if let Some(secret) = &request.operator => config.authorize_operator(secret).await,
            ActiveRegistry::Tribune => config.authorize_in_tribune(token).await,
            ActiveRegistry::Consul => config.authorize_in_consul(token).await,
        }
    }
}

impl CoordinatorConfig {
    async fn authorize_in_tribune(&self, token: &TokenSecret) -> Result<(), (StatusCode, String)> {
        // The token was decoded from the body of a call, for which no certificate vouches.
        let token = TokenSecret::new(token.expose_secret());
        let authority = self.authorizer.authorize(&token).await.map_err(|error| error.to_string());
        let allowed =
            authority.and_then(|it| it.require(Resource::Acl, "", Access::Write).map_err(|reason| reason.to_string()));
        allowed.map_err(|reason| (StatusCode::FORBIDDEN, reason))
    }

    /// Rejects most callers before they occupy the leader. Consul checks the token fully when it is asked for a
    /// snapshot, which every job starts with.
    async fn authorize_in_consul(&self, token: &TokenSecret) -> Result<(), (StatusCode, String)> {
        let Ok(response) = timeout(AUTHORIZE_TIMEOUT, self.consul.get("/v1/acl/policies", token)).await else {
            return Err((StatusCode::INTERNAL_SERVER_ERROR, "Consul did not respond in time".to_owned()));
        };
        match response {
            Ok(_) => Ok(()),
            Err(failure) => match failure.status {
                // ACLs are disabled.
                Some(StatusCode::UNAUTHORIZED) => Ok(()),
                Some(StatusCode::FORBIDDEN) => Err((StatusCode::FORBIDDEN, NEEDS_CONSUL_TOKEN.to_owned())),
                _ => Err((StatusCode::INTERNAL_SERVER_ERROR, failure.text)),
            },
        }
    }
}

/// Fails if `action` cannot start from `state`.
fn require_possible(action: TakeoverAction, state: TakeoverState) -> Result<(), String> {
    let is_applicable = action.starts_from() == state.registry;
    match action {
        TakeoverAction::Finish if is_applicable => Ok(()),
        TakeoverAction::Finish => Err("Consul is in charge and has the current data: run tribune takeover run".into()),
        _ if state.is_finished => Err("the takeover is finished; the way back is a snapshot".into()),
        _ if is_applicable => Ok(()),
        _ => Err(format!("{} is already in charge", state.registry)),
    }
}

fn find_outdated(
    state: &State,
    node: &str,
    mut instances: Vec<ServiceInstance>,
    mut checks: Vec<CheckId>,
) -> LeaderReply {
    let everything = Authority::unrestricted();
    if let Some(node) = state.view(&everything).node(node) {
        // Consul's agent fills in other fields without saving them.
        let is_same = |old: &ServiceInstance, new: &ServiceInstance| {
            (&old.name, &old.address, old.port, &old.meta) == (&new.name, &new.address, new.port, &new.meta)
                && (old.enable_tag_override || old.tags == new.tags)
        };
        instances.retain(|old| !node.instance(old.id.as_str()).is_some_and(|new| is_same(old, &new.service.value)));
        checks.retain(|id| node.check(id.as_str()).is_none());
    }
    LeaderReply::Outdated(instances.into_iter().map(|instance| instance.id).collect(), checks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_poll_no_more_often_before_the_first_check_than_after_it() {
        let wait = |state| poll_wait(Some(AgentInstruction { state, survey: None }));
        let first = TakeoverState::default();
        assert_eq!(wait(first), wait(first.idle()));
        assert!(wait(first.paused()) < wait(first));
    }
}
