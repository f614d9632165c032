//! The gossip tags that describe a server's log: its cluster, its last restore and its recovery.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tribune_gossip::CLUSTER_TAG;
use tribune_raft::LogRecoveryStage;

use crate::local_server::LocalServer;
use crate::membership::{AWAITS_LOG, AWAITS_VOTERS, RECOVERY_TAG, RESTORED_TAG};

/// Interval between checks for a restore.
const RESTORE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Maintains the tags. Never returns.
pub(crate) async fn announce_log_tags(server: LocalServer) {
    announce_cluster_id(&server).await;
    tokio::join!(announce_log_recovery(&server, server.replica.watch_log_recovery()), announce_restores(&server));
}

/// Puts the id of this server's cluster into its tags, as soon as it belongs to one.
pub(super) async fn announce_cluster_id(server: &LocalServer) {
    let cluster = server.replica.wait_joined().await.to_owned();
    server.announce_tag(CLUSTER_TAG, Some(cluster)).await;
}

/// Maintains the tag that makes agents sync after a restore. Never returns.
async fn announce_restores(server: &LocalServer) {
    let mut announced = 0;
    loop {
        let restored = server.replica.state().restored().at.0;
        if restored != announced {
            server.announce_tag(RESTORED_TAG, Some(restored.to_string())).await;
            announced = restored;
        }
        sleep(RESTORE_CHECK_INTERVAL).await;
    }
}

/// Maintains the tag that shows whether this server is recovering its log, for `tribune status`.
async fn announce_log_recovery(server: &LocalServer, mut stages: watch::Receiver<LogRecoveryStage>) {
    loop {
        let stage = *stages.borrow_and_update();
        let awaited = match stage {
            LogRecoveryStage::Complete => None,
            LogRecoveryStage::AwaitingLog => Some(AWAITS_LOG.to_owned()),
            LogRecoveryStage::AwaitingVoters => Some(AWAITS_VOTERS.to_owned()),
        };
        server.announce_tag(RECOVERY_TAG, awaited).await;
        if stages.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_server::fixtures::start_local_server;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, start_empty_replica, tag_of, while_running};

    #[tokio::test(start_paused = true)]
    async fn a_server_without_a_cluster_announces_nothing() {
        let replica = start_empty_replica().await;
        let mut lan = TestLan::default();
        let server = start_local_server(&replica, &mut lan).await;
        while_running(announce_log_tags(server.clone()), sleep(RESTORE_CHECK_INTERVAL * 4)).await;
        assert_eq!(
            [CLUSTER_TAG, RECOVERY_TAG, RESTORED_TAG].map(|tag| tag_of(&server.pool, 1, tag)),
            [None, None, None]
        );
        Box::pin(replica.kill()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_announces_its_cluster_and_each_restore() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let server = start_local_server(&leader.replica, &mut lan).await;
        let tag = |name: &str| tag_of(&server.pool, 1, name);
        while_running(announce_log_tags(server.clone()), async {
            sleep(RESTORE_CHECK_INTERVAL * 2).await;
            assert_eq!(tag(CLUSTER_TAG).unwrap(), leader.replica.cluster_id().unwrap());
            assert_eq!(tag(RESTORED_TAG), None);
            for _ in 0..2 {
                let previous = tag(RESTORED_TAG);
                let records = leader.replica.state().records().collect();
                Box::pin(leader.replica.admin().restore_state(records)).await.unwrap();
                eventually("the restore is announced", || tag(RESTORED_TAG) != previous).await;
                assert_eq!(tag(RESTORED_TAG), Some(leader.replica.state().restored().at.0.to_string()));
            }
        })
        .await;
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_recovery_tag_follows_the_stages() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let server = start_local_server(&leader.replica, &mut lan).await;
        let stages = watch::Sender::new(LogRecoveryStage::AwaitingLog);
        let announces = |value: Option<&str>| tag_of(&server.pool, 1, RECOVERY_TAG).as_deref() == value;
        while_running(announce_log_recovery(&server, stages.subscribe()), async {
            eventually("the first stage is announced", || announces(Some(AWAITS_LOG))).await;
            stages.send_replace(LogRecoveryStage::AwaitingVoters);
            eventually("the second stage is announced", || announces(Some(AWAITS_VOTERS))).await;
            stages.send_replace(LogRecoveryStage::Complete);
            eventually("the tag is removed", || announces(None)).await;
        })
        .await;
        leader.stop().await;
    }
}
