//! Runs a leader's ACL task again whenever the leadership or the primary datacenter changes.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tribune_core::{DatacenterName, Topic};
use tribune_raft::{RaftRole, Replica};

/// Maximum length of one wait for a promotion. A change ends the wait at once.
const PROMOTION_WAIT: Duration = Duration::from_secs(3600);

/// Pause after a wait that brought no new primary, in case it returned immediately.
const PROMOTION_PAUSE: Duration = Duration::from_millis(50);

/// Runs `task` with this server's role and the effective primary until `stop`. Cancels it and starts another when
/// either changes. A task that finishes is not repeated until then.
pub(super) async fn run_for_each_primary<F: Future<Output = ()>>(
    replica: &Replica,
    configured: &DatacenterName,
    stop: CancellationToken,
    task: impl Fn(RaftRole, DatacenterName) -> F,
) {
    let mut leadership = replica.watch_leadership();
    let mut role = leadership.next_role().await;
    while let Some(current) = role {
        let primary = replica.state().federation().primary(configured).clone();
        let running = async {
            task(current, primary.clone()).await;
            std::future::pending::<()>().await;
        };
        role = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            next = leadership.next_role() => next,
            () = wait_for_other_primary(replica, configured, &primary) => role,
            () = running => role,
        };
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
