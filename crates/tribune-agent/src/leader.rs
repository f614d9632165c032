//! The leader loop, which reconciles the catalog with the datacenter's members and the Raft configuration with its
//! servers.
//!
//! Each round compares the current state with the current members, so a leader change loses nothing and no command is
//! resent blindly.

mod acl;
mod acl_primary;
mod acl_replication;
mod announcements;
mod autopilot;
mod certified_servers;
mod config_entries;
mod datacenter_links;
mod ephemeral_instances;
mod gossip_quorum;
mod inherited_departures;
#[cfg(test)]
mod isolated_leader;
mod kubernetes_access;
mod mass_failure_guard;
mod member_restriction;
mod member_round;
mod node_batches;
mod node_expiry;
mod restored_nodes;
pub(crate) mod session_expiry;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};
use tribune_core::config_entry::ConfigEntry;
use tribune_core::membership::{Member, SyncLag};
use tribune_core::{Authority, Command, CommandOutcome, FoldedName, Index, Node, State, Topic};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus, Suspicions};
use tribune_net::NodeClient;
use tribune_raft::{LeaderDuty, LeaderTerm, Replica, ServerInfo};

use crate::config::settings::Settings;
use crate::identity::hosts::reaping::reap_hosts;
use crate::local_server::LocalServer;
use crate::membership;

pub(crate) use acl::{AclDuties, AclDutiesConfig, read_bootstrap_reset, remove_bootstrap_reset};
pub(crate) use acl_primary::follow_primary;
pub(crate) use acl_replication::{
    AclReplicator, ConsulAclSource, MigratingAclSource, ReplicaAdmissionWriter, ReplicationToken,
    SharedReplicationStatus, record_replication_gauges,
};
pub(crate) use announcements::announce_leaders;
pub(crate) use autopilot::{SharedHealthReport, current_timestamp};
pub(crate) use datacenter_links::{LinkHistory, log_primary_disagreements};

use autopilot::AutopilotLoop;
use certified_servers::CertifiedServers;
use inherited_departures::InheritedDepartures;
use mass_failure_guard::MassFailureGuard;
use member_restriction::MemberRestriction;
pub(crate) use member_restriction::share_registered_addresses;
use member_round::{MemberFacts, MemberRound, MemberTrackers, NextMemberRound};
use node_batches::propose_by_node;

/// Interval between rounds when nothing changes.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum time between rounds. A busy node can change 1,000 times per second, and each round compares all nodes.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of agents that one round asks to register their node.
const SYNC_REQUESTS_MAX: usize = 32;

/// Interval at which they are asked again. A request can be lost, or the agent can sync with servers that are outdated.
const SYNC_REQUEST_INTERVAL: Duration = Duration::from_secs(5);

/// The leader's periodic reconciliation.
pub(crate) struct LeaderLoop {
    replica: Replica,
    pool: GossipPool,
    /// This server's own record.
    own_record: Node,
    certified_servers: Arc<CertifiedServers>,
    autopilot: AutopilotLoop,
    /// How long nodes of a restored state wait for their agents.
    restored_node_timeout: Duration,
    /// How long an absent host keeps its name.
    reconnect_timeout: Duration,
    /// Whether this server stands in front of a Consul agent.
    is_migrating: bool,
    /// Whether ACLs are enabled, in which case changing a node's record requires its token.
    has_access_control: bool,
    /// The configuration entries to create at the start of each term, unless they exist.
    bootstrap_entries: Vec<ConfigEntry>,
    /// The members that had left or failed before this server was elected.
    inherited: Arc<InheritedDepartures>,
    authority: Authority,
}

impl LeaderLoop {
    /// Creates the loop of a server.
    pub(crate) fn new(
        server: LocalServer,
        health_report: SharedHealthReport,
        own_record: Node,
        settings: &Settings,
    ) -> Self {
        let LocalServer { replica, pool, rpc_client, datacenter, .. } = server;
        let tls_client = Some(rpc_client).filter(NodeClient::uses_tls);
        let certified_servers = Arc::new(CertifiedServers::new(pool.clone(), replica.clone(), tls_client, datacenter));
        let autopilot = AutopilotLoop {
            replica: replica.clone(),
            mass_failure_guard: Arc::new(MassFailureGuard::new(settings.mass_failure_timeout)),
            certified_servers: certified_servers.clone(),
            bootstrap_expect: settings.cluster.bootstrap_expect(),
            initial_config: settings.autopilot.clone(),
            health_report,
            requires_enrollment: settings.acl.enabled && settings.tls.trust.has_ca_key(),
        };
        // A server that never leads reports these too.
        record_following();
        autopilot.mass_failure_guard.reset();
        Self {
            replica,
            pool,
            own_record,
            certified_servers,
            autopilot,
            restored_node_timeout: settings.restored_node_timeout,
            reconnect_timeout: settings.cluster.reconnect_timeout,
            is_migrating: settings.takeover.agent.is_some(),
            has_access_control: settings.acl.enabled,
            bootstrap_entries: settings.config_entries.clone(),
            inherited: Arc::default(),
            authority: Authority::unrestricted(),
        }
    }

    /// Returns the task that prepares a follower for its next term, by noting when members leave or fail.
    pub(crate) fn follow_departures(&self) -> impl Future<Output = ()> + use<> {
        let inherited = self.inherited.clone();
        let pool = self.pool.clone();
        let replica = self.replica.clone();
        async move { inherited.follow_gossip(&pool, &replica).await }
    }

    /// Returns the live members while Consul is in charge, during which no agent registers its node here.
    fn idle_members(&self) -> Vec<FoldedName> {
        let takeover = self.replica.takeover();
        // The log has no record before the first check.
        let is_idle = takeover.is_consul_in_charge() || (self.is_migrating && takeover.version == 0);
        if !is_idle {
            return Vec::new();
        }
        let members = self.pool.members();
        let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
        alive.map(|member| FoldedName::new(&member.name)).collect()
    }

    async fn watch_members(&self, term: &LeaderTerm) {
        let mut changes = self.pool.changes();
        let restriction = self.has_access_control.then(|| MemberRestriction::new(self.autopilot.requires_enrollment));
        let mut trackers =
            MemberTrackers::new(self.restored_node_timeout, restriction, self.inherited.clone(), Instant::now());
        loop {
            changes.borrow_and_update();
            let suspicions = self.pool.suspicions();
            let gossiped = self.certified_servers.trusted_members();
            let facts = self.observe_members(&gossiped, &suspicions);
            let state = self.replica.state();
            let mut round = trackers.start_round(facts, state.view(&self.authority), Instant::now());
            self.propose_round(term, &mut round, &state).await;

            let seen = state.index();
            let unregistered = unregistered_hosts(&gossiped, &state);
            // Do not hold on to an old state while idle.
            drop(state);
            let requests = unregistered.iter().map(|member| self.pool.request_catalog_sync(member));
            let doubted = round.doubted();
            let questions = async { tokio::join!(join_all(requests), self.pool.join(doubted)) };
            let ((), _unanswered) = tokio::join!(sleep(ROUND_PAUSE), timeout(ROUND_PAUSE, questions));

            if round.next_round(Instant::now()) == NextMemberRound::AfterPause {
                continue;
            }

            tokio::select! {
                () = self.wait_for_change(round.members(), seen) => {}
                () = sleep(SYNC_REQUEST_INTERVAL), if !unregistered.is_empty() => {}
                () = self.certified_servers.newly_certified.notified() => {}
                changed = changes.changed() => if changed.is_err() { return std::future::pending().await },
            }
        }
    }

    /// Collects the inputs of a round, and updates the mass-failure guard and the gauge of stalled agents.
    fn observe_members(&self, gossiped: &[GossipMember], suspicions: &Suspicions) -> MemberFacts {
        let guard = self.autopilot.mass_failure_guard.update(gossiped, suspicions, Instant::now());
        let members = self.catalog_members(gossiped);
        let lags = sync_lags(gossiped);
        record_stalled(lags.values().filter(|lag| **lag == SyncLag::Stalled).count());
        let cluster = self.replica.cluster();
        let voters = cluster.servers.iter().filter(|it| it.voter).map(|it| it.server.id.clone()).collect();
        let unix_seconds = tribune_clock::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        MemberFacts { members, lags, guard, voters, unix_seconds }
    }

    fn catalog_members(&self, gossiped: &[GossipMember]) -> Vec<Member> {
        let read = |member| {
            let read = membership::catalog_member(member, &self.own_record);
            read.inspect_err(
                |error| warn!(member = member.name, %error, "failed to map a gossip member to a catalog node"),
            )
        };
        gossiped.iter().filter_map(|member| read(member).ok()).collect()
    }

    fn raft_servers(&self) -> Vec<ServerInfo> {
        self.replica.cluster().servers.into_iter().map(|it| it.server).collect()
    }

    /// Proposes the batches of a round, one after another.
    async fn propose_round(&self, term: &LeaderTerm, round: &mut MemberRound<'_>, state: &State) {
        let view = state.view(&self.authority);
        while let Some(commands) = round.next_batch(view, || self.raft_servers(), Instant::now()) {
            self.propose_commands(term, commands).await;
        }

        let started = Instant::now();
        let commands = round.reconcile(view);
        self.propose_commands(term, commands).await;
        metrics::histogram!("leader.reconcile").record(started.elapsed().as_secs_f64() * 1e3);
    }

    async fn propose_commands(&self, term: &LeaderTerm, commands: Vec<Command>) {
        propose_by_node(commands, |command| self.propose_command(term, command)).await;
    }

    /// Proposes a command. On failure, the next round proposes it again if it is still needed.
    async fn propose_command(&self, term: &LeaderTerm, command: Command) {
        match term.propose(command).await {
            Ok(CommandOutcome::Refused(refusal)) => warn!(?refusal, "catalog rejected a member update"),
            Ok(_) => debug!("reconciled the catalog with the members"),
            Err(error) => warn!(%error, "failed to reconcile the catalog with the members"),
        }
    }

    /// Waits until one of the members' nodes changes in the catalog, or for the regular round.
    async fn wait_for_change(&self, members: &[Member], seen: Index) {
        let until = Instant::now() + ROUND_INTERVAL;
        let topics: Vec<Topic> = members.iter().map(|member| Topic::Node(member.node.name.folded())).collect();
        let waits: Vec<_> = topics.iter().map(|topic| Box::pin(self.replica.changed(topic, seen, until))).collect();
        if waits.is_empty() {
            return tokio::time::sleep_until(until).await;
        }
        futures::future::select_all(waits).await;
    }
}

impl LeaderDuty for LeaderLoop {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            info!(term = term.number(), "cluster leadership acquired");
            metrics::gauge!("server.isLeader").set(1.0);
            tokio::join!(
                self.watch_members(term),
                ephemeral_instances::remove_from_failed_nodes(&self.replica, &self.pool, term),
                self.autopilot.run(term),
                Box::pin(reap_hosts(&self.replica, term, self.reconnect_timeout, || self.idle_members())),
                config_entries::create_missing_entries(term, &self.bootstrap_entries),
                self.certified_servers.certify_servers()
            );
        })
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            info!("this server is not the leader");
            self.autopilot.health_report.store(None);
            self.autopilot.mass_failure_guard.reset();
            record_following();
        })
    }
}

/// Sets the gauges that only a leader raises.
fn record_following() {
    metrics::gauge!("server.isLeader").set(0.0);
    member_restriction::record_unverified(0);
    record_stalled(0);
}

/// Returns the live, enrolled members that have no node, as after a host was given up during a long suspend. Only their
/// agents can create one, and would not notice the need before their next periodic sync.
fn unregistered_hosts<'a>(members: &'a [GossipMember], state: &State) -> Vec<&'a GossipMember> {
    let view = state.view(&Authority::Unrestricted);
    let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
    let unregistered = alive.filter(|it| view.node(&it.name).is_none() && state.acl().host_named(&it.name).is_some());
    unregistered.take(SYNC_REQUESTS_MAX).collect()
}

fn sync_lags(members: &[GossipMember]) -> BTreeMap<FoldedName, SyncLag> {
    let named_lag =
        |member: &GossipMember| membership::sync_lag(member).map(|lag| (FoldedName::new(&member.name), lag));
    members.iter().filter_map(named_lag).collect()
}

fn record_stalled(count: usize) {
    metrics::gauge!("tribune.members.stalled").set(count as f64);
}

/// Runs a duty as the supervisor of an agent does.
#[cfg(test)]
fn spawn_duty(
    replica: &Replica,
    duty: Arc<dyn LeaderDuty>,
    stop: &tokio_util::sync::CancellationToken,
) -> tokio::task::JoinHandle<()> {
    let replica = replica.clone();
    let stop = stop.clone();
    tokio::spawn(async move { replica.run_duty(&*duty, &stop).await })
}
