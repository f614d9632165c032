//! Follows the choice of the primary datacenter, on which the leader's ACL duties depend.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use tribune_core::{DatacenterName, Topic};
use tribune_raft::Replica;

use super::SharedReplicationStatus;

/// Maximum length of one wait for a promotion. A change ends the wait at once.
const PROMOTION_WAIT: Duration = Duration::from_secs(3600);

/// Pause after a wait that brought no new primary, in case it returned immediately.
const PROMOTION_PAUSE: Duration = Duration::from_millis(50);

/// Reports the effective primary on every server, whether it leads or not. Never returns.
pub(crate) async fn follow_primary(
    replica: Replica,
    configured: DatacenterName,
    replication: Option<SharedReplicationStatus>,
) {
    let report = |primary: DatacenterName| {
        if primary != configured {
            warn!(%primary, %configured, "the primary was changed with `tribune federation primary`, which overrides \
                                          primary_datacenter: update the configuration");
        }
        if let Some(status) = &replication {
            status.set_source(&primary);
        }
        std::future::ready(())
    };
    run_for_each_primary(&replica, &configured, report).await;
}

/// Runs `task` with the effective primary. Cancels it and starts another when that changes. A task that finishes is
/// not repeated until then. Never returns.
pub(super) async fn run_for_each_primary<F: Future<Output = ()>>(
    replica: &Replica,
    configured: &DatacenterName,
    task: impl Fn(DatacenterName) -> F,
) {
    loop {
        let primary = replica.state().federation().primary(configured).clone();
        let running = async {
            task(primary.clone()).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = wait_for_other_primary(replica, configured, &primary) => {}
            () = running => {}
        }
    }
}

async fn wait_for_other_primary(replica: &Replica, configured: &DatacenterName, known: &DatacenterName) {
    let mut state = replica.state();
    while state.federation().primary(configured) == known {
        let seen = state.index_of(&Topic::Federation);
        drop(state);
        state = replica.changed(&Topic::Federation, seen, Instant::now() + PROMOTION_WAIT).await;
        if state.index_of(&Topic::Federation) == seen {
            tokio::time::sleep(PROMOTION_PAUSE).await;
        }
    }
}
