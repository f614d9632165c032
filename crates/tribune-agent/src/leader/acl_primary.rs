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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::{pending, ready};
    use std::rc::Rc;

    use tribune_core::federation::{FederationChange, Promotion};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, dc, eventually, while_running};

    async fn promote(leader: &LoneLeader, generation: u64, name: &str) {
        leader.write(FederationChange::Promote(Promotion { generation, datacenter: dc(name) }).into()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_finished_task_is_repeated_only_for_another_primary() {
        let leader = LoneLeader::start().await;
        let started = RefCell::new(Vec::new());
        let task = |primary: DatacenterName| {
            started.borrow_mut().push(primary);
            ready(())
        };
        while_running(run_for_each_primary(&leader.replica, &dc("dc1"), task), async {
            promote(&leader, 1, "dc1").await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            promote(&leader, 2, "dc2").await;
            eventually("a second task starts", || started.borrow().len() >= 2).await;
        })
        .await;
        assert_eq!(started.take(), [dc("dc1"), dc("dc2")]);
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_promotion_cancels_the_running_task() {
        let leader = LoneLeader::start().await;
        let held = RefCell::new(Vec::new());
        let task = |_: DatacenterName| {
            let guard = Rc::new(());
            held.borrow_mut().push(Rc::downgrade(&guard));
            async move {
                let _guard = guard;
                pending::<()>().await;
            }
        };
        while_running(run_for_each_primary(&leader.replica, &dc("dc1"), task), async {
            promote(&leader, 2, "dc2").await;
            eventually("a second task starts", || held.borrow().len() >= 2).await;
            let running: Vec<usize> = held.take().iter().map(|guard| guard.strong_count()).collect();
            assert_eq!(running, [0, 1]);
        })
        .await;
        leader.stop().await;
    }
}
