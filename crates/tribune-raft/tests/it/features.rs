//! Tests that commands which older servers cannot decode are not written until all servers are upgraded.

use crate::harness::cluster::{Cluster, until};
use crate::harness::{propose, register};
use tribune_core::{Authority, Command, CommandOutcome, CommonFeatureLevel, FeatureLevel};
use tribune_raft::{Error, Replica};

const NEW: Command = Command::RaiseFeatureLevel(FeatureLevel::CURRENT);

async fn use_something_new(server: &Replica) -> Result<CommandOutcome, Error> {
    server.propose(&Authority::unrestricted(), NEW).await
}

/// Reports the servers' feature level to the leader.
pub(crate) async fn tell(cluster: &Cluster, common: CommonFeatureLevel) {
    let leader = cluster.get(cluster.leader().await);
    leader.set_common_features(leader.cluster().term, common);
}

#[tokio::test(start_paused = true)]
async fn new_feature_requires_support_on_all_servers() {
    let cluster = Cluster::bootstrap(3).await;
    let follower = cluster.get(cluster.follower().await);
    let unknown = use_something_new(follower).await;
    assert!(matches!(unknown, Err(Error::NoLeader(_))), "the common level is still unknown: {unknown:?}");

    tell(&cluster, CommonFeatureLevel { level: FeatureLevel::FIRST, held_back_by: vec!["old".into()] }).await;
    let refused = use_something_new(follower).await.unwrap_err().to_string();
    let expected = format!(
        "the change needs feature level {}, which these servers do not support yet: old; nothing was written, upgrade \
         them first",
        FeatureLevel::CURRENT
    );
    assert_eq!(refused, expected);
    propose(follower, register(1, "web")).await;

    tell(&cluster, CommonFeatureLevel { level: FeatureLevel::CURRENT, held_back_by: vec![] }).await;
    assert_eq!(use_something_new(follower).await, Ok(CommandOutcome::Applied));
    assert_eq!(use_something_new(follower).await, Ok(CommandOutcome::Unchanged));
    for number in cluster.numbers() {
        let server = cluster.get(number);
        until("that the level is known", || server.state().feature_level() == FeatureLevel::CURRENT).await;
    }
    cluster.end().await;
}
