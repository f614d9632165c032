//! Stored indexes fit in 31 bits after many outages and restores, because some clients parse them as Java integers.

use tribune_core::state::SnapshotRecord;
use tribune_core::{AgentCommand, Authority, Index, Registration, ServiceInstance, State, SyncTarget, Topic};
use tribune_raft::ClusterAdminError;

use crate::harness::cluster::{Cluster, until};
use crate::harness::{instance, node, propose, put_key};
use crate::provisional::{cut_off, start};

/// The changes that each provisional catalog receives. Only the last one enters the log.
const CHANGES: usize = 5;
/// How far an outage may raise the index: by its changes, the elections, one shift per server and one key.
const GROWTH_MAX: u64 = 16;

/// Writes a key and returns its `ModifyIndex`.
async fn next_stored_index(cluster: &Cluster) -> u64 {
    let leader = cluster.get(cluster.leader().await);
    propose(leader, put_key("key", leader.state().index().to_string())).await;
    leader.state().view(&Authority::Unrestricted).keys_under("key").next().unwrap().modified.0
}

/// Isolates each of `servers`, changes a service in their provisional catalogs, and heals the network.
async fn run_outage(cluster: &Cluster, servers: &[usize]) {
    let before = next_stored_index(cluster).await;
    let change = |number: usize| {
        let port = u16::try_from(before % 1000 * 10 + number as u64).unwrap();
        Registration { service: Some(ServiceInstance { port, ..instance("web") }), ..Registration::new(node(1)) }
    };
    servers.iter().for_each(|server| cut_off(cluster, &[*server]));
    let mut issued = Index(0);
    for server in servers.iter().map(|server| cluster.get(*server)) {
        until("a provisional catalog", || server.provisional_status().is_some()).await;
        for number in 1..=CHANGES {
            let registration = Box::new(change(number));
            server.discovery().write(AgentCommand::Register(registration), &Authority::Unrestricted).await.unwrap();
        }
        issued = issued.max(server.discovery().state().index());
    }

    cluster.network.clear_faults();
    let leader = cluster.get(cluster.leader().await);
    propose(leader, change(CHANGES).into()).await;
    until("the handover", || cluster.running.values().all(|it| it.provisional_status().is_none())).await;
    assert!(leader.state().index_of(&Topic::Services) > issued);
    let after = next_stored_index(cluster).await;
    assert!(after <= before + GROWTH_MAX, "the index rose from {before} to {after}");
}

fn empty_snapshot(index: u64) -> Vec<SnapshotRecord> {
    let mut state = State::default();
    state.advance_index(Index(index));
    state.records().collect()
}

/// Restores each snapshot into a new cluster, which is the case that raises the index most.
async fn check_growth(restores: usize, losses_per_restore: usize) {
    let mut records = empty_snapshot(207);
    let mut stored = 207;
    for _ in 0..restores {
        let (cluster, _tasks) = start(3, true).await;
        cluster.get(1).admin().restore_state(records).await.unwrap();
        assert_eq!(cluster.get(1).state().restored().at, Index(stored + (1 << 24)));
        for _ in 0..losses_per_restore {
            run_outage(&cluster, &[1, 2, 3]).await;
        }
        let backup = cluster.get(1).admin().save_state().await.unwrap();
        stored = backup.index.0;
        records = backup.state.records().collect();
        cluster.end().await;
    }
    println!("figure: index after {restores} restores and {} quorum losses = {stored}", restores * losses_per_restore);
    assert!(stored < 1 << 31, "{stored}");
}

#[tokio::test(start_paused = true)]
async fn indexes_stay_small_after_quorum_losses_and_restores() {
    check_growth(2, 3).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/suite simulations"]
async fn indexes_stay_small_after_a_thousand_quorum_losses_and_twenty_restores() {
    check_growth(20, 50).await;
}

#[tokio::test(start_paused = true)]
async fn an_isolated_follower_raises_the_index_by_about_its_changes() {
    let (cluster, _tasks) = start(3, true).await;
    run_outage(&cluster, &[cluster.follower().await]).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_cannot_use_up_the_indexes() {
    let cluster = Cluster::bootstrap(1).await;
    for index in [1 << 52, 1 << 53, u64::MAX] {
        let refused = cluster.get(1).admin().restore_state(empty_snapshot(index)).await;
        assert!(matches!(refused, Err(ClusterAdminError::Invalid(_))), "{refused:?}");
    }
    assert!(next_stored_index(&cluster).await < 100);
    cluster.end().await;
}
