//! When servers start and end provisional catalogs, and who may write to them.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tribune_core::acl::{DefaultPolicy, Rights, TokenSecret};
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, CommandOutcome, FoldedName, ReadConsistency, Registration, SyncTarget,
    TokenAuthority, Topic,
};
use tribune_raft::{Config, Replica};

use crate::harness::cluster::{Cluster, id, until};
use crate::harness::{self, holds, instance, node, propose};

const MINUTE: Duration = Duration::from_secs(60);

pub(crate) async fn start(count: usize, provisional_catalog: bool) -> (Cluster, JoinSet<()>) {
    let cluster = Cluster::bootstrap_with(count, move |config| Config { provisional_catalog, ..config }).await;
    // A server that has never caught up has no state from which to start a provisional catalog.
    until("a state on all servers", || cluster.running.values().all(|server| server.stale_state().is_some())).await;
    let maintain = |replica: Replica| async move {
        replica.maintain_provisional(Vec::new).await;
    };
    let tasks = cluster.running.values().cloned().map(maintain).collect();
    (cluster, tasks)
}

pub(crate) fn cut_off(cluster: &Cluster, side: &[usize]) {
    for other in cluster.numbers().into_iter().filter(|other| !side.contains(other)) {
        side.iter().for_each(|server| cluster.network.cut_link(&id(*server), &id(other)));
    }
}

async fn register(replica: &Replica, authority: &Authority) -> Result<CommandOutcome, CallError> {
    let registration = Registration { service: Some(instance("web")), ..Registration::new(node(1)) };
    replica.discovery().write(AgentCommand::Register(Box::new(registration)), authority).await
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn the_follower_of_a_leader_without_a_quorum_has_no_leader() {
    let (cluster, _tasks) = start(5, true).await;
    let side = [cluster.leader().await, cluster.follower().await];
    cut_off(&cluster, &side);
    until("both catalogs", || side.iter().all(|it| cluster.get(*it).provisional_status().is_some())).await;
    for _ in 0..100 {
        assert!(!cluster.get(side[1]).leader_status().known_leader);
        sleep(MINUTE / 100).await;
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn none_starts_because_the_servers_were_paused() {
    let (cluster, _tasks) = start(3, true).await;
    sleep(MINUTE).await;
    cut_off(&cluster, &[cluster.leader().await]);
    tokio::time::advance(MINUTE).await;
    sleep(Duration::from_millis(10)).await;
    assert!(cluster.running.values().all(|server| server.provisional_status().is_none()));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn disabled_provisional_catalog_does_not_start() {
    let (cluster, _tasks) = start(3, false).await;
    cut_off(&cluster, &[1]);
    sleep(MINUTE).await;
    assert_eq!(cluster.get(1).provisional_status(), None);
    assert!(register(cluster.get(1), &Authority::Unrestricted).await.is_err());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_needs_permission_and_expires_unless_its_agent_writes_it_to_the_log() {
    let (cluster, _tasks) = start(3, true).await;
    let number = cluster.follower().await;
    let server = cluster.get(number);
    cut_off(&cluster, &[number]);
    until("the catalog", || server.provisional_status().is_some()).await;
    let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &[]));
    let denied = Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::new("secret"), rights)));
    assert!(register(server, &denied).await.unwrap_err().is_denied());
    assert!(!holds(&server.discovery().state(), 1));
    register(server, &Authority::Unrestricted).await.unwrap();
    let provisional = server.discovery().state();
    assert!(holds(&provisional, 1) && !holds(&server.state(), 1));

    (1..=3).for_each(|other| cluster.network.restore_link(&id(number), &id(other)));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(server.provisional_status().map(|status| status.differing_nodes), Some(1));
    assert!(server.discovery().leader_status().staleness() < Duration::from_secs(1));
    until("the end of the catalog", || server.provisional_status().is_none()).await;
    assert!(!holds(&server.discovery().state(), 1) && server.state().index() > provisional.index());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn committed_changes_are_served_while_a_provisional_one_remains() {
    let (cluster, _tasks) = start(3, true).await;
    let leader = cluster.get(cluster.leader().await);
    let number = cluster.follower().await;
    let discovery = cluster.get(number).discovery();
    let all = Authority::Unrestricted;
    cut_off(&cluster, &[number]);
    until("the catalog", || discovery.state().is_provisional()).await;
    register(cluster.get(number), &all).await.unwrap();

    // The first is committed during the partition.
    let topic = Topic::Service(FoldedName::new("web"));
    for committed in [2, 3] {
        let seen = discovery.state().index_of(&topic);
        let commit = async {
            propose(leader, harness::register(committed, "web")).await;
            cluster.network.clear_faults();
        };
        let (state, ()) = tokio::join!(discovery.wait_for_change(&topic, seen, MINUTE, &all), commit);
        let state = state.unwrap();
        assert!(holds(&state, 1) && holds(&state, committed));
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_restores_the_quorum_serves_the_changes_of_the_outage() {
    let (mut cluster, mut tasks) = start(3, true).await;
    cluster.get(1).discovery().read_state(ReadConsistency::Stale).await.unwrap();
    cluster.kill(2).await;
    cluster.kill(3).await;
    until("the catalog", || cluster.get(1).provisional_status().is_some()).await;
    register(cluster.get(1), &Authority::Unrestricted).await.unwrap();

    let started = cluster.start(2).await;
    let discovery = started.discovery();
    tasks.spawn(async move { started.maintain_provisional(Vec::new).await });
    let first = discovery.read_state(ReadConsistency::Stale).await.unwrap();
    assert!(holds(&first, 1) && !holds(&cluster.get(2).state(), 1));
    propose(cluster.get(cluster.leader().await), harness::register(1, "web")).await;
    until("the handover", || cluster.running.values().all(|it| it.provisional_status().is_none())).await;
    assert!(discovery.state().renumbered_at() > first.index());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_followers_have_hung_disks_starts_a_catalog() {
    let (cluster, _tasks) = start(3, true).await;
    let number = cluster.leader().await;
    let leader = cluster.get(number);
    let followers = cluster.disks.iter().filter(|(server, _)| **server != id(number));
    followers.for_each(|(_, disk)| disk.set_fsync_latency(MINUTE));
    let write = harness::cluster::try_propose(leader, harness::register(2, "web"));
    assert!(tokio::time::timeout(Duration::from_secs(1), write).await.is_err());
    until("the catalog", || leader.provisional_status().is_some()).await;

    cluster.disks.values().for_each(|disk| disk.set_fsync_latency(Duration::ZERO));
    sleep(MINUTE).await;
    until("the handover", || leader.provisional_status().is_none()).await;
    cluster.end().await;
}

/// Hangs the leader's disk in a write, which the followers still commit. Returns the leader's number.
async fn hang_leader(cluster: &Cluster) -> usize {
    let leader = cluster.leader().await;
    cluster.disks[&id(leader)].set_fsync_latency(MINUTE);
    propose(cluster.get(leader), harness::register(2, "web")).await;
    leader
}

/// Ends the hang, and waits until every server is back on the log and accepts a write.
async fn assert_recovers(cluster: &Cluster) {
    cluster.disks.values().for_each(|disk| disk.set_fsync_latency(Duration::ZERO));
    sleep(MINUTE).await;
    until("the handover", || cluster.running.values().all(|it| it.provisional_status().is_none())).await;
    for server in cluster.running.values() {
        propose(server, harness::register(4, "web")).await;
        assert!(holds(&server.read(ReadConsistency::Default).await.unwrap(), 2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_hung_disk_is_replaced() {
    let (cluster, _tasks) = start(3, true).await;
    let hung = hang_leader(&cluster).await;
    sleep(MINUTE / 3).await;
    let successor = cluster.running.iter().find(|(_, server)| server.cluster().is_leader);
    let (name, successor) = successor.expect("no server leads");
    assert_ne!(*name, id(hung));
    propose(successor, harness::register(3, "web")).await;
    let old = cluster.get(hung);
    assert!(holds(&old.state(), 3) || !old.leader_status().is_current());

    assert_recovers(&cluster).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_hung_disk_and_a_dead_follower_starts_a_catalog() {
    let (mut cluster, _tasks) = start(3, true).await;
    let follower = cluster.follower().await;
    hang_leader(&cluster).await;
    cluster.kill(follower).await;
    sleep(MINUTE / 3).await;
    for server in cluster.running.values() {
        assert!(server.provisional_status().is_some() && !server.leader_status().is_current());
        register(server, &Authority::Unrestricted).await.unwrap();
        assert!(holds(&server.discovery().state(), 1));
    }

    assert_recovers(&cluster).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_sole_voter_with_a_hung_disk_keeps_replicating() {
    let (mut cluster, _tasks) = start(1, true).await;
    let learner = cluster.start(2).await;
    let leader = cluster.get(1);
    leader.admin().add_learner(harness::cluster::server(2)).await.unwrap();
    cluster.disks[&id(1)].set_fsync_latency(MINUTE);
    let write = harness::cluster::try_propose(leader, harness::register(2, "web"));
    assert!(tokio::time::timeout(Duration::from_secs(1), write).await.is_err());
    sleep(MINUTE / 3).await;
    assert!(leader.cluster().is_leader && learner.leader_status().known_leader);

    assert_recovers(&cluster).await;
    cluster.end().await;
}
