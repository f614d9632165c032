//! The leader keeps the state within the smallest quota among the servers. In simulated time.

use std::time::Duration;

use futures::future::join_all;
use tribune_core::{
    AgentCommand, Authority, Catalog, Check, CheckId, Command, HealthStatus, Index, KvChange, Registration,
    ServiceInstance, State,
};
use tribune_raft::{Config, Error, Replica};

use crate::harness::cluster::{Cluster, number, try_propose, until};
use crate::harness::{create_session, instance, instance_id, node, propose, put_key, register};

const QUOTA: u64 = 1 << 20;
const VALUE: usize = 10 << 10;

/// Starts three servers, of which one that does not lead has the smallest quota. Returns that one too.
async fn bootstrap() -> (Cluster, usize) {
    let adjust = |config: Config| {
        let is_small = number(&config.server.id) == 3;
        Config { state_bytes_max: Some(if is_small { QUOTA } else { 8 * QUOTA }), is_tie_breaker: is_small, ..config }
    };
    let cluster = Cluster::bootstrap_with(3, adjust).await;
    let knows_quota = |replica: &Replica| replica.cluster().is_leader && replica.quota().quota.bytes == QUOTA;
    until("another server leads", || knows_quota(cluster.get(1)) || knows_quota(cluster.get(2))).await;
    (cluster, 3)
}

/// Writes keys concurrently, far more than fit.
async fn flood(replica: &Replica) {
    let write = |number| try_propose(replica, put_key(&format!("flood/{number}"), vec![0; VALUE]));
    for error in join_all((0..300).map(write)).await.into_iter().filter_map(Result::err) {
        assert!(matches!(error, Error::OverQuota(_)), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_writers_stop_at_the_smallest_quota_and_resume_after_a_deletion() {
    let (mut cluster, small) = bootstrap().await;
    let leader = cluster.leader().await;
    flood(cluster.get(leader)).await;
    let bytes = cluster.get(leader).state().size().total();
    assert!((QUOTA - 2 * VALUE as u64..=QUOTA).contains(&bytes), "{bytes}");

    // The shortage may be why the server has failed.
    cluster.kill(small).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let follower = cluster.get(3 - leader);
    let refusal = try_propose(follower, put_key("more", vec![0; 2 * VALUE])).await.unwrap_err().to_string();
    assert!(refusal.contains("1 MiB") && refusal.contains("limits.state_max_bytes"), "{refusal}");

    propose(follower, register(1, "web")).await;
    propose(follower, create_session(1, 1)).await;
    propose(follower, Command::Kv(KvChange::DeleteTree("flood/".into()).into())).await;
    propose(follower, put_key("more", vec![0; 2 * VALUE])).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn health_is_written_although_the_catalog_has_taken_the_quota() {
    let (cluster, _) = bootstrap().await;
    let follower = cluster.get(cluster.follower().await);
    let report = |service: Option<ServiceInstance>, status, output: &str| {
        let check = Check::new(CheckId::new("alive").unwrap(), "alive", status);
        let check = Check { service_id: Some(instance_id("web")), output: output.into(), ..check };
        let registration = Registration { service, checks: vec![check], ..Registration::new(node(1)) };
        Catalog::propose(follower, AgentCommand::Register(registration.into()), &Authority::Unrestricted)
    };
    let status = || follower.state().view(&Authority::Unrestricted).instances("web").next().unwrap().status();
    report(Some(instance("web")), HealthStatus::Passing, "").await.unwrap();
    let mut number = 2;
    while try_propose(follower, register(number, "other")).await.is_ok() {
        number += 1;
    }

    report(None, HealthStatus::Critical, &"x".repeat(VALUE)).await.unwrap();
    assert_eq!(status(), HealthStatus::Critical);

    let grown = ServiceInstance { tags: ["x".repeat(VALUE).into()].into(), ..instance("web") };
    let refusal = report(Some(grown), HealthStatus::Passing, "").await.unwrap_err();
    assert!(refusal.to_string().contains("quota"), "{refusal}");
    assert_eq!(status(), HealthStatus::Passing);
    assert!(follower.state().size().total() <= QUOTA);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn outputs_of_a_mass_failure_leave_room_for_registrations() {
    let (cluster, _) = bootstrap().await;
    let leader = cluster.get(cluster.leader().await);
    let report = |number: u32, output_bytes: usize| {
        let check = Check::new(CheckId::new(format!("check-{number}")).unwrap(), "alive", HealthStatus::Critical);
        let check = Check { output: "x".repeat(output_bytes).into(), ..check };
        propose(leader, Registration { checks: vec![check], ..Registration::new(node(1)) }.into())
    };
    for output_bytes in [0, VALUE] {
        for number in 0..200 {
            report(number, output_bytes).await;
        }
    }

    for number in 2..20 {
        propose(leader, register(number, "web")).await;
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_whose_client_has_gone_does_not_prevent_snapshots() {
    let cluster = Cluster::bootstrap_with(3, |config| Config { log_budget: QUOTA, ..config }).await;
    let leader = cluster.get(cluster.leader().await);
    propose(leader, put_key("kept", "1")).await;
    let mut saved = State::default();
    for number in 1..=40 {
        saved.apply(Index(number), &put_key(&format!("large/{number}"), vec![0; 100 << 10]));
    }

    let begin = leader.cluster().applied.0 + 1;
    let admin = leader.admin();
    let has_begun = async {
        while leader.cluster().applied.0 <= begin {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        restored = admin.restore_state(saved.records().collect()) => panic!("it was not interrupted: {restored:?}"),
        () = has_begun => {}
    }

    for number in 0..20 {
        propose(leader, put_key("kept", vec![number; 100 << 10])).await;
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(leader.cluster().snapshot.0 > begin, "{:?}", leader.cluster());
    assert_eq!(leader.state().key_count(), 1);
    cluster.end().await;
}
