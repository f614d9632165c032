//! Tests that commands which older servers cannot decode are not written until all servers are upgraded.
//!
//! No server can decode [`FeatureLevel::UNRELEASED`], so it is proposed on the leader and never replicated.

use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, Command, CommandOutcome, CommonFeatureLevel, FeatureLevel};
use tribune_raft::{Error, Replica, ReplicaStorage};

use crate::harness::cluster::Cluster;
use crate::harness::{propose, register, start};

async fn propose_new_command(leader: &Replica) -> Result<CommandOutcome, Error> {
    leader.propose(&Authority::unrestricted(), Command::RaiseFeatureLevel(FeatureLevel::UNRELEASED)).await
}

#[tokio::test(start_paused = true)]
async fn older_server_holds_back_new_commands_and_restores() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.get(cluster.leader().await);
    let unknown = propose_new_command(leader).await;
    assert!(matches!(unknown, Err(Error::NoLeader(_))), "the leader does not know the levels yet: {unknown:?}");

    let common = CommonFeatureLevel { level: FeatureLevel::CURRENT, held_back_by: vec!["old".into()] };
    leader.set_common_features(leader.cluster().term, common);
    let expected =
        format!("needs feature level {}, which these servers do not support yet: old", FeatureLevel::UNRELEASED);
    let error = propose_new_command(leader).await.unwrap_err().to_string();
    assert!(error.contains(&expected), "{error}");

    let mut records: Vec<_> = leader.state().records().collect();
    records.insert(1, SnapshotRecord::FeatureLevel(FeatureLevel::UNRELEASED));
    let error = leader.admin().restore_state(records).await.unwrap_err().to_string();
    assert!(error.contains(&expected), "{error}");

    propose(leader, register(1, "web")).await;
    assert_eq!(leader.state().feature_level(), FeatureLevel::FIRST);
    cluster.end().await;
}

#[tokio::test]
async fn new_command_is_applied_once_all_servers_support_it() {
    let leader = start(&ReplicaStorage::Memory).await;
    propose(&leader, register(1, "web")).await;
    let common = CommonFeatureLevel::of([("n1".into(), FeatureLevel::UNRELEASED)]);
    leader.set_common_features(leader.cluster().term, common);

    assert_eq!(propose_new_command(&leader).await, Ok(CommandOutcome::Applied));
    assert_eq!(propose_new_command(&leader).await, Ok(CommandOutcome::Unchanged));
    assert_eq!(leader.state().feature_level(), FeatureLevel::UNRELEASED);
    leader.shutdown().await;
}
