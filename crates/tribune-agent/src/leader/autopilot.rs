//! The autopilot loop, which manages Raft membership. Each round checks members and servers, changes the Raft
//! configuration by at most one step, and stores a health report for operators.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::time::sleep;
use tracing::{debug, info, warn};
use tribune_core::autopilot::{
    Autopilot, AutopilotCluster, AutopilotInput, AutopilotMember, AutopilotPeer, AutopilotReport, AutopilotStep,
    Config, RemovalReason,
};
use tribune_core::membership::Liveness;
use tribune_core::{Command, Timestamp};
use tribune_gossip::{GossipMember as Gossiped, MemberStatus};
use tribune_raft::{ClusterAdmin, ClusterAdminError, LeaderTerm, Replica, ReplicationProgress, ServerInfo};

use super::certified_servers::CertifiedServers;
use super::mass_failure_guard::MassFailureGuard;
use crate::membership;

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// The health report of the last round. `None` unless this server is the leader.
pub(crate) type SharedHealthReport = Arc<ArcSwapOption<AutopilotReport>>;

/// Runs autopilot on the leader.
pub(crate) struct AutopilotLoop {
    pub(crate) replica: Replica,
    /// Failed servers are not removed while the guard applies.
    pub(super) mass_failure_guard: Arc<MassFailureGuard>,
    pub(crate) certified_servers: Arc<CertifiedServers>,
    /// The number of servers that the datacenter is expected to start with.
    pub(crate) bootstrap_expect: usize,
    /// The configuration that this server started with. It applies until operators set another.
    pub(crate) initial_config: Config,
    pub(crate) health_report: SharedHealthReport,
    /// Whether only enrolled servers are added. With the built-in CA, a former server can sign its own certificate.
    pub(super) requires_enrollment: bool,
}

impl AutopilotLoop {
    /// Runs rounds as the leader of `term` until it is dropped.
    pub(crate) async fn run(&self, term: &LeaderTerm) {
        let mut autopilot = Autopilot::default();
        self.write_initial_config(term).await;
        let admin = term.admin();
        loop {
            match admin.replication_progress().await {
                Ok(progress) => self.run_round(&admin, &mut autopilot, &progress).await,
                Err(error) => debug!(%error, "failed to read the replication progress of the servers"),
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Writes this server's configuration to the log if none is stored yet. It then applies to all servers.
    async fn write_initial_config(&self, term: &LeaderTerm) {
        if self.replica.state().autopilot().is_some() {
            return;
        }
        let command = Command::SetAutopilot { config: self.initial_config.clone(), expected: None };
        if let Err(error) = term.propose(command).await {
            warn!(%error, "failed to write the autopilot configuration; using the local configuration until one is set");
        }
    }

    async fn run_round(&self, admin: &ClusterAdmin, autopilot: &mut Autopilot, progress: &[ReplicationProgress]) {
        let view = self.replica.cluster();
        let mut members = Vec::new();
        for member in self.server_members() {
            let has_vote = progress.iter().any(|peer| peer.voter && peer.server.id == member.id);
            let status = effective_status(member.status, has_vote);
            let liveness = membership::member_liveness(status, self.mass_failure_guard.is_off());
            members.push(autopilot_member(&member, liveness));
        }

        let cluster = AutopilotCluster {
            term: view.term,
            leader: view.leader.map(|leader| leader.id.into()).unwrap_or_default(),
            last_index: view.last_log,
            election_timeout: view.election_timeout,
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
            && let Err(error) = self.take_step(admin, &step).await
        {
            warn!(?step, %error, "failed to change the Raft configuration; re-evaluating in the next round");
        }
    }

    fn server_members(&self) -> Vec<Gossiped> {
        // An expelled server has a valid certificate until the CA has been rotated.
        let state = self.replica.state();
        let mut servers = self.certified_servers.trusted_servers();
        servers.retain(|server| !state.acl().is_expelled_server(&server.name));
        if self.requires_enrollment {
            // Current peers stay, because a new leader may not have applied their enrollments yet.
            let peers = self.replica.cluster().servers;
            servers.retain(|server| {
                state.acl().host_named(&server.name).is_some_and(|host| host.is_server)
                    || peers.iter().any(|peer| peer.server.id == server.id && peer.server.name.as_str() == server.name)
            });
        }
        servers
    }

    async fn take_step(&self, admin: &ClusterAdmin, step: &AutopilotStep) -> Result<(), ClusterAdminError> {
        match step {
            AutopilotStep::AddLearner(id) => {
                let Some(server) = self.server_info(id) else { return Ok(()) };
                info!(server = %server.name, %id, address = %server.address, "adding server as a learner");
                admin.add_learner(server).await
            }
            AutopilotStep::Promote(id) => {
                info!(server = %id, "promoting caught-up server to voter");
                admin.promote_learner(id).await
            }
            AutopilotStep::Demote(id) => {
                info!(server = %id, "demoting server to non-voter");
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
        RemovalReason::Failed => "it failed and enough servers remain",
        RemovalReason::NotAMember => "it is no longer a member",
        RemovalReason::LostLog => "it lost its log and will be re-added",
    }
}

/// Treats a leaving server without a vote as having left, so that it is neither added nor promoted.
///
/// A leaving server requests its own removal. If that arrives before its gossip, the leader adds it as a learner again.
/// Promoting it just before it stops would leave a single remaining voter without a quorum.
fn effective_status(status: MemberStatus, has_vote: bool) -> MemberStatus {
    if status == MemberStatus::Leaving && !has_vote { MemberStatus::Left } else { status }
}

fn autopilot_member(member: &Gossiped, liveness: Liveness) -> AutopilotMember {
    let address = membership::rpc_address(member).map_or_else(String::new, |address| address.to_string());
    AutopilotMember {
        id: member.id.as_str().into(),
        name: member.name.as_str().into(),
        address: address.into(),
        version: membership::consul_version(member).unwrap_or_default().into(),
        release: membership::release(member).into(),
        feature_level: membership::feature_level(member),
        liveness,
        read_replica: !membership::is_voter(member),
        tie_breaker: membership::is_tie_breaker(member),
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
        is_stale: progress.is_stale,
        vitals: progress.vitals,
    }
}

pub(crate) fn current_timestamp() -> Timestamp {
    tribune_clock::now().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leaving_server_counts_as_alive_only_while_it_votes() {
        let liveness = |status, has_vote| membership::member_liveness(effective_status(status, has_vote), true);
        assert_eq!(liveness(MemberStatus::Leaving, true), Liveness::Alive);
        assert_eq!(liveness(MemberStatus::Leaving, false), Liveness::Left);
        assert_eq!(liveness(MemberStatus::Alive, false), Liveness::Alive);
    }
}
