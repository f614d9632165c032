//! Runs the autopilot, which decides who takes part in Raft: each round checks members and servers, changes the Raft
//! configuration by at most one step, and keeps its health report for operators.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwapOption;
use tokio::time::sleep;
use tracing::{debug, info, warn};
use tribune_core::autopilot::{
    Autopilot, AutopilotCluster, AutopilotInput, AutopilotMember, AutopilotPeer, AutopilotReport, AutopilotStep,
    Config, RemovalReason,
};
use tribune_core::{Authority, Command, Timestamp};
use tribune_gossip::{GossipMember as Gossiped, MemberStatus};
use tribune_raft::{ClusterAdmin, ClusterAdminError, Replica, ReplicationProgress, ServerInfo};

use super::certified_servers::CertifiedServers;
use super::mass_failure_guard::MassFailureGuard;
use crate::membership;

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// The health report of the last round; `None` on a server that does not lead.
pub(crate) type SharedHealthReport = Arc<ArcSwapOption<AutopilotReport>>;

/// Runs the autopilot on a server that leads.
pub(crate) struct AutopilotLoop {
    pub(crate) replica: Replica,
    /// Failed servers are not removed while the guard applies.
    pub(super) mass_failure_guard: Arc<MassFailureGuard>,
    pub(crate) certified_servers: Arc<CertifiedServers>,
    /// How many servers the datacenter is meant to start with.
    pub(crate) bootstrap_expect: usize,
    /// The configuration that this server was started with; it holds until operators set another.
    pub(crate) initial_config: Config,
    pub(crate) health_report: SharedHealthReport,
}

impl AutopilotLoop {
    /// Runs rounds as the leader of `term` until it is dropped.
    pub(crate) async fn run(&self, term: u64) {
        let mut autopilot = Autopilot::default();
        self.write_initial_config(term).await;
        loop {
            match self.replica.admin().replication_progress().await {
                Ok(progress) => self.run_round(&mut autopilot, &progress).await,
                Err(error) => debug!(%error, "could not read the replication progress of the servers"),
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// The first leader of a datacenter writes its configuration to the log; it holds for all from then on.
    async fn write_initial_config(&self, term: u64) {
        if self.replica.state().autopilot().is_some() {
            return;
        }
        let command = Command::SetAutopilot { config: self.initial_config.clone(), expected: None };
        if let Err(error) = self.replica.propose_as_leader(term, &Authority::unrestricted(), command).await {
            warn!(%error, "the autopilot's configuration could not be written; this leader goes by its own until it is set");
        }
    }

    async fn run_round(&self, autopilot: &mut Autopilot, progress: &[ReplicationProgress]) {
        let view = self.replica.cluster();
        // One that leaves has itself removed from the Raft configuration; it must not be added again meanwhile.
        let stays = |member: &&Gossiped| {
            member.status != MemberStatus::Leaving || progress.iter().any(|peer| peer.server.id == member.id)
        };
        let servers = self.server_members();
        let members: Vec<AutopilotMember> = servers
            .iter()
            .filter(stays)
            .map(|member| autopilot_member(member, self.mass_failure_guard.is_off()))
            .collect();
        let cluster = AutopilotCluster {
            term: view.term,
            leader: view.leader.map(|leader| leader.id.into()).unwrap_or_default(),
            last_index: view.last_log,
            heartbeat_interval: view.heartbeat_interval,
            peers: progress.iter().map(autopilot_peer).collect(),
        };
        let state = self.replica.state();
        let config = state.autopilot().map_or(&self.initial_config, |stored| &stored.value);
        let input =
            AutopilotInput { members: &members, cluster: &cluster, config, bootstrap_expect: self.bootstrap_expect };
        let round = autopilot.run_round(current_timestamp(), input);
        self.health_report.store(Some(Arc::new(round.report)));
        self.replica.set_common_features(cluster.term, round.features);
        if let Some(step) = round.step
            && let Err(error) = self.take_step(&step).await
        {
            warn!(?step, %error, "could not change the raft configuration; the next round decides again");
        }
    }

    fn server_members(&self) -> Vec<Gossiped> {
        self.certified_servers.trusted_members().into_iter().filter(membership::is_server).collect()
    }

    async fn take_step(&self, step: &AutopilotStep) -> Result<(), ClusterAdminError> {
        let admin: ClusterAdmin = self.replica.admin();
        match step {
            AutopilotStep::AddLearner(id) => {
                let Some(server) = self.server_info(id) else { return Ok(()) };
                info!(server = %server.name, %id, address = %server.address, "a server joins; it gets the log first");
                admin.add_learner(server).await
            }
            AutopilotStep::Promote(id) => {
                info!(server = %id, "a server has caught up and gets a vote");
                admin.promote_learner(id).await
            }
            AutopilotStep::Demote(id) => {
                info!(server = %id, "a server loses its vote");
                admin.demote_voter(id).await
            }
            AutopilotStep::Remove(id, departure) => {
                info!(server = %id, reason = departure_reason(*departure), "Attempting removal of a server");
                admin.remove_server(id).await
            }
        }
    }

    fn server_info(&self, id: &str) -> Option<ServerInfo> {
        self.server_members().iter().find(|member| member.id == id).and_then(membership::server_info)
    }
}

fn departure_reason(departure: RemovalReason) -> &'static str {
    match departure {
        RemovalReason::Left => "it left",
        RemovalReason::Failed => "it failed and the others are enough",
        RemovalReason::NotAMember => "it is no member any more",
        RemovalReason::LostLog => "it came back without its log and is added again",
    }
}

fn autopilot_member(member: &Gossiped, is_confirmed: bool) -> AutopilotMember {
    let address = membership::rpc_address(member).map_or_else(String::new, |address| address.to_string());
    AutopilotMember {
        id: member.id.as_str().into(),
        name: member.name.as_str().into(),
        address: address.into(),
        version: member.tags.get("build").map_or("", String::as_str).into(),
        release: membership::release(member).into(),
        feature_level: membership::feature_level(member),
        liveness: membership::member_liveness(member.status, is_confirmed),
        read_replica: !membership::is_voter(member),
    }
}

fn autopilot_peer(progress: &ReplicationProgress) -> AutopilotPeer {
    AutopilotPeer {
        id: progress.server.id.as_str().into(),
        address: progress.server.address.to_string().into(),
        voter: progress.voter,
        matched: progress.last_index,
        last_contact: progress.last_contact,
        lost_log: progress.lost_log,
    }
}

pub(crate) fn current_timestamp() -> Timestamp {
    SystemTime::now().into()
}
