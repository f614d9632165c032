//! Decides when a starting node is ready. [`crate::listeners::probes`] reports the result.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, Catalog as _, Index, NodeName, ReadConsistency, Topic};
use tribune_raft::{LogRecoveryStage, Replica};

use crate::acl::agent_tokens::AgentTokenStore;
use crate::listeners::probes::NodeReadiness;
use crate::role::RunningRole;
use crate::takeover_status::TakeoverStatus;

/// Interval between checks while the node is starting.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The service that waits for the node to be ready.
pub(crate) struct ReadinessCheck {
    pub(crate) node: NodeName,
    pub(crate) role: RunningRole,
    /// Whether this is a server that is meant to vote.
    pub(crate) should_vote: bool,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) takeover: TakeoverStatus,
    pub(crate) readiness: NodeReadiness,
}

impl ReadinessCheck {
    /// Updates the readiness until the node is ready.
    pub(crate) async fn run(self) {
        loop {
            let readiness = match &self.role {
                RunningRole::Server(server, _) => {
                    check_server(&server.replica, &server.local.own_info.id, self.should_vote).await
                }
                RunningRole::Client(_) if self.tokens.awaits_login() => Err("has not logged in yet"),
                RunningRole::Client(uplink) if uplink.servers().is_empty() => Err("knows no server yet"),
                RunningRole::Client(_) if self.takeover.is_proxying() => Ok(()),
                RunningRole::Client(uplink) => {
                    let topic = Topic::Node(self.node.folded());
                    let nobody = TokenSecret::ANONYMOUS;
                    let catalog = uplink.catalog();
                    let nobody = Authority::Bearer(nobody);
                    let read = catalog.wait_for_change(&topic, Index(0), Duration::ZERO, &nobody).await;
                    read.map(drop).or(Err("has not reached a server yet"))
                }
            };
            self.readiness.update(readiness);
            if readiness.is_ok() {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

async fn check_server(replica: &Replica, own_id: &str, should_vote: bool) -> Result<(), &'static str> {
    if !replica.leader_status().known_leader {
        return Err("has no leader yet");
    }
    if *replica.watch_log_recovery().borrow() != LogRecoveryStage::Complete {
        return Err("is recovering its Raft log");
    }

    replica.read(ReadConsistency::Default).await.or(Err("has not caught up with the leader yet"))?;
    if replica.discovery().read_state(ReadConsistency::Stale).await.is_err() {
        return Err("does not serve discovery yet");
    }
    let cluster = replica.cluster();
    match cluster.servers.iter().find(|it| it.server.id == own_id) {
        Some(own) if own.voter || !should_vote => Ok(()),
        _ => Err("is not a voter yet"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, start_empty_replica};

    #[tokio::test(start_paused = true)]
    async fn a_server_without_a_leader_is_not_ready() {
        let replica = start_empty_replica().await;
        assert_eq!(check_server(&replica, "id-1", true).await, Err("has no leader yet"));
        replica.kill().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_ready_only_as_a_member_of_the_raft_configuration() {
        let leader = LoneLeader::start().await;
        let ready = Box::pin(async {
            while check_server(&leader.replica, "id-1", true).await.is_err() {
                sleep(CHECK_INTERVAL).await;
            }
        });
        timeout(Duration::from_secs(60), ready).await.unwrap();
        assert_eq!(check_server(&leader.replica, "id-2", false).await, Err("is not a voter yet"));
        leader.stop().await;
    }
}
