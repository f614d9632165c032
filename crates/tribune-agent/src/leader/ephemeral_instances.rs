//! Removes the ephemeral instances of agents that have failed.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use tracing::{info, warn};
use tribune_core::ephemeral::{FAILOVER_GRACE, removal_commands};
use tribune_core::{Authority, Command, CommandOutcome};
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_raft::{LeaderTerm, Replica};

/// Interval between rounds that find nothing to remove.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of removals per round. The next round checks again that their agent has not returned.
const REMOVALS_MAX: usize = 256;

/// Runs for as long as this server leads. Applications get the whole grace period in this term, because without a
/// leader their new registrations could not reach the log.
pub(super) async fn remove_from_failed_nodes(replica: &Replica, pool: &GossipPool, term: &LeaderTerm) {
    let authority = Authority::unrestricted();
    sleep(FAILOVER_GRACE).await;
    loop {
        let commands = due_removals(replica, pool, &authority);
        let outcomes = join_all(commands.into_iter().map(|it| term.propose(it))).await;
        let removed = outcomes.iter().flatten().filter(|it| !matches!(it, CommandOutcome::Refused(_))).count();
        if removed > 0 {
            info!(count = removed, "removed ephemeral instances of failed agents");
        }
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            warn!(%error, "failed to remove ephemeral instances of failed agents");
        }
        if removed < REMOVALS_MAX {
            sleep(ROUND_INTERVAL).await;
        }
    }
}

fn due_removals(replica: &Replica, pool: &GossipPool, authority: &Authority) -> Vec<Command> {
    let members = pool.members();
    let state = replica.state();
    let failed = members.iter().filter(|it| it.status == MemberStatus::Failed && it.since.elapsed() >= FAILOVER_GRACE);
    let catalog = state.view(authority);
    let nodes = failed.filter_map(|member| Some((catalog.node_by_id(&member.id)?, member.since.elapsed())));
    nodes.flat_map(|(node, failed_for)| removal_commands(catalog, node, failed_for)).take(REMOVALS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use tribune_core::ephemeral::EPHEMERAL_KEY;
    use tribune_core::state::LIVENESS_CHECK;
    use tribune_core::{Check, CheckId, HealthStatus, InstanceId, Registration, ServiceInstance, ServiceName};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, node, status_of, while_running};

    /// Registers an ephemeral instance on a node that the catalog marks as failed.
    async fn register_on_failed_node(leader: &LoneLeader, number: u8) {
        let mut instance = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        instance.meta = [(EPHEMERAL_KEY.into(), "true".into())].into_iter().collect();
        let checks = vec![Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "Liveness", HealthStatus::Critical)];
        leader.write(Registration { service: Some(instance), checks, ..Registration::new(node(number)) }.into()).await;
    }

    fn has_instance(leader: &LoneLeader, name: &str) -> bool {
        let state = leader.replica.state();
        state.view(&Authority::Unrestricted).node(name).is_some_and(|node| node.instance("web").is_some())
    }

    #[tokio::test(start_paused = true)]
    async fn instances_of_a_failed_agent_get_the_whole_grace_of_a_new_term() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        lan.join(2, &[]).await;
        lan.crash(2);
        eventually("gossip detects the failure", || status_of(&pool, 2) == Some(MemberStatus::Failed)).await;
        sleep(ROUND_INTERVAL * 3).await;

        let leader = LoneLeader::start().await;
        register_on_failed_node(&leader, 1).await;
        register_on_failed_node(&leader, 2).await;
        while_running(remove_from_failed_nodes(&leader.replica, &pool, &leader.term), async {
            sleep(FAILOVER_GRACE - ROUND_INTERVAL).await;
            assert!(has_instance(&leader, "n2"));
            eventually("the instance is removed", || !has_instance(&leader, "n2")).await;
            assert!(has_instance(&leader, "n1"), "its agent is alive in gossip");
        })
        .await;
        leader.stop().await;
    }
}
