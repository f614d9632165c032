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
