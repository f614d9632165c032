//! Multi-server tests of leadership, write acknowledgment and read consistency under server failures and partitions.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::harness;
use crate::harness::cluster::{Cluster, id, try_propose, until};
use crate::harness::{propose, register};
use bytes::Bytes;
use tokio::time::Instant;
use tribune_core::{Authority, CallError, CommandOutcome, FoldedName, NodeName, ReadConsistency, Topic};
use tribune_raft::{Config, Error, RaftMethod, RaftTransport, Replica, ServerInfo};

fn holds(replica: &Replica, number: u32) -> bool {
    replica.state().has_instance(&node(number), &harness::instance_id("web"))
}

fn node(number: u32) -> NodeName {
    NodeName::new(format!("node-{number}")).unwrap()
}

#[tokio::test(start_paused = true)]
async fn three_servers_replicate_writes_and_serve_reads() {
    let cluster = Cluster::bootstrap(3).await;
    let mut number = 0;
    for server in 1..=3 {
        for _ in 0..5 {
            number += 1;
            let replica = cluster.get(server);
            assert_eq!(propose(replica, register(number, "web")).await, CommandOutcome::Applied);
            assert!(holds(replica, number), "a server does not read its own write");
            for other in 1..=3 {
                for consistency in [ReadConsistency::Default, ReadConsistency::Consistent] {
                    let state = cluster.get(other).read(consistency).await.unwrap();
                    assert!(state.has_instance(&node(number), &harness::instance_id("web")));
                }
            }
        }
    }

    for server in 1..=3 {
        let contact = cluster.get(server).leader_status();
        assert!(contact.known_leader && contact.last_contact.unwrap() < Duration::from_secs(2));
        assert_eq!(cluster.get(server).cluster().servers.len(), 3);
    }

    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let known = |server| {
        let view = cluster.get(server).cluster();
        view.servers.iter().filter(|one| one.last_log == Some(view.last_log)).count()
    };

    until("the leader has the progress of all servers", || known(leader) == 3).await;
    assert_eq!(known(follower), 1, "a follower reports only its own progress");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn follower_does_not_forward_noop_write() {
    let cluster = Cluster::bootstrap(3).await;
    let follower = cluster.get(cluster.follower().await).clone();
    propose(&follower, register(1, "web")).await;
    let proposed = cluster.network.call_count(RaftMethod::Propose);
    let index = follower.state().index();
    assert_eq!(propose(&follower, register(1, "web")).await, CommandOutcome::Unchanged);
    assert_eq!(cluster.network.call_count(RaftMethod::Propose), proposed);
    assert_eq!(follower.state().index(), index);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_sees_each_forwarded_write_without_a_commit_notice() {
    const WRITES: u32 = 50;
    let cluster = Cluster::bootstrap(3).await;
    let follower = cluster.get(cluster.follower().await);
    cluster.network.set_round_trip(Duration::from_millis(2));
    let before = cluster.network.call_count(RaftMethod::AppendEntries);
    for number in 0..WRITES {
        propose(follower, register(number, "web")).await;
        assert!(holds(follower, number));
    }
    // One append for each follower, and the notices of the first write, which is not yet part of a burst.
    let calls = cluster.network.call_count(RaftMethod::AppendEntries) - before;
    assert!(calls <= u64::from(2 * WRITES + 4), "{calls} appends for {WRITES} writes");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn leader_failover_keeps_acknowledged_writes() {
    let mut cluster = Cluster::bootstrap(3).await;
    for number in 0..20 {
        propose(cluster.get(1), register(number, "web")).await;
    }

    let dead = cluster.leader().await;
    cluster.kill(dead).await;
    let started = Instant::now();
    let survivor = cluster.numbers()[0];
    assert_eq!(propose(cluster.get(survivor), register(100, "web")).await, CommandOutcome::Applied);

    println!("the next write was acknowledged {:?} after the leader died", started.elapsed());
    for server in cluster.numbers() {
        let state = cluster.get(server).read(ReadConsistency::Default).await.unwrap();
        for number in (0..20).chain([100]) {
            assert!(state.has_instance(&node(number), &harness::instance_id("web")), "{number}");
        }
    }

    cluster.start(dead).await;
    until("the dead server's return", || holds(cluster.get(dead), 100)).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn minority_times_out_but_serves_stale_reads() {
    let cluster = Cluster::bootstrap_with(3, |config| tribune_raft::Config {
        rpc_hold_timeout: Duration::from_millis(1500),
        ..config
    })
    .await;
    propose(cluster.get(1), register(1, "web")).await;
    let cut_off = cluster.leader().await;
    let others: Vec<usize> = (1..=3).filter(|number| *number != cut_off).collect();
    let ids: Vec<String> = others.iter().map(|number| id(*number)).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    cluster.network.partition_network(&[&id(cut_off)], &ids);
    let leader = cluster.leader_among(&others).await;
    propose(cluster.get(leader), register(2, "web")).await;

    let alone = cluster.get(cut_off);
    until("the old leader steps down", || !alone.cluster().is_leader).await;
    assert!(matches!(try_propose(alone, register(3, "web")).await, Err(Error::NoLeader(_))));
    for consistency in [ReadConsistency::Default, ReadConsistency::Consistent] {
        assert!(matches!(alone.read(consistency).await, Err(Error::NoLeader(_))));
    }
    let stale = alone.read(ReadConsistency::Stale).await.unwrap();
    assert!(stale.has_instance(&node(1), &harness::instance_id("web")));
    let contact = alone.leader_status();
    assert!(!contact.known_leader && contact.last_contact.unwrap() > Duration::from_millis(500));

    cluster.network.clear_faults();
    until("the cut-off server catches up", || holds(alone, 2)).await;
    assert!(!holds(alone, 3));
    assert!(alone.state().index_of(&Topic::Service(FoldedName::new("web"))).0 > 0);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn lost_write_response_returns_unknown_without_retry() {
    let cluster = Cluster::bootstrap_with(3, |config| tribune_raft::Config {
        rpc_hold_timeout: Duration::from_millis(800),
        ..config
    })
    .await;
    let follower = cluster.get(cluster.follower().await);
    let before = cluster.network.call_count(RaftMethod::Propose);
    cluster.network.drop_responses(RaftMethod::Propose, 1);
    let outcome = try_propose(follower, register(7, "web")).await;
    assert!(matches!(outcome, Err(Error::Unknown(_))), "{outcome:?}");
    assert_eq!(cluster.network.call_count(RaftMethod::Propose), before + 1, "the write was sent again");
    until("the write is applied despite the lost response", || holds(follower, 7)).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn writes_wait_through_an_election() {
    let mut cluster = Cluster::bootstrap(3).await;
    let dead = cluster.leader().await;
    let survivors: Vec<usize> = (1..=3).filter(|number| *number != dead).collect();
    cluster.kill(dead).await;
    let writes = survivors.iter().flat_map(|server| (0..10).map(move |write| (*server, write)));
    let writes = writes.map(|(server, write)| {
        let replica = cluster.get(server).clone();
        async move { try_propose(&replica, register(server as u32 * 100 + write, "web")).await }
    });
    for outcome in futures::future::join_all(writes).await {
        // A write can be lost when its leader dies, but no leader died here.
        assert_eq!(outcome, Ok(CommandOutcome::Applied));
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn follower_batches_read_index_requests() {
    let cluster = Cluster::bootstrap(3).await;
    let follower = cluster.get(cluster.follower().await);
    propose(follower, register(1, "web")).await;
    cluster.network.set_delay(Duration::from_millis(20)..Duration::from_millis(21));
    let before = cluster.network.call_count(RaftMethod::ReadIndex);
    let reads = (0..200).map(|_| follower.read(ReadConsistency::Default));
    for state in futures::future::join_all(reads).await {
        assert!(state.unwrap().has_instance(&node(1), &harness::instance_id("web")));
    }
    let calls = cluster.network.call_count(RaftMethod::ReadIndex) - before;
    assert!(calls <= 4, "{calls} read index requests for 200 readers");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn consistent_read_contacts_one_follower_and_falls_back() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    propose(cluster.get(leader), register(1, "web")).await;
    let read = || async {
        let before = cluster.network.call_count(RaftMethod::CurrentVote);
        let state = cluster.get(leader).read(ReadConsistency::Consistent).await.unwrap();
        assert!(state.has_instance(&node(1), &harness::instance_id("web")));
        cluster.network.call_count(RaftMethod::CurrentVote) - before
    };

    until("the followers have responded to the leader", || {
        cluster.get(leader).cluster().servers.iter().all(|server| server.last_log.is_some())
    })
    .await;
    assert_eq!(read().await, 1);

    for other in (1..=3).filter(|other| *other != leader) {
        cluster.network.cut_link(&id(leader), &id(other));
        read().await;
        cluster.network.clear_faults();
    }
    cluster.end().await;
}

/// A default read on the old leader must see writes acknowledged by the new one, even right after a leadership
/// transfer, while the old lease would still be valid.
#[tokio::test(start_paused = true)]
async fn default_reads_stay_linearizable_during_leader_transfer() {
    let cluster = Cluster::bootstrap(3).await;
    let mut number = 1000;
    for _ in 0..6 {
        let old = cluster.leader().await;
        let new = (1..=3).find(|number| *number != old).unwrap();
        // The old leader learns of the new one late, so it must release its lease by itself.
        let admin = cluster.get(old).admin();
        let new_id = id(new);
        let handing_over = admin.transfer_leader(Some(&new_id));
        let writing = async {
            until("the other leads", || cluster.get(new).cluster().is_leader).await;
            cluster.network.cut_one_way(&id(new), &id(old));
            for _ in 0..20 {
                number += 1;
                assert_eq!(propose(cluster.get(new), register(number, "web")).await, CommandOutcome::Applied);
                let reading = cluster.get(old).read(ReadConsistency::Default);
                if let Ok(Ok(state)) = tokio::time::timeout(Duration::from_millis(20), reading).await {
                    assert!(state.has_instance(&node(number), &harness::instance_id("web")), "a stale read");
                }
            }
            cluster.network.restore_link(&id(new), &id(old));
        };
        let (_, ()) = tokio::join!(handing_over, writing);
        cluster.network.clear_faults();
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_returns_from_isolation_does_not_disturb_the_leader() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let offline = cluster.follower().await;
    let term = cluster.get(leader).cluster().term;
    for other in (1..=3).filter(|other| *other != offline) {
        cluster.network.cut_link(&id(offline), &id(other));
    }

    until("the server detects its isolation", || !cluster.get(offline).leader_status().known_leader).await;
    let tried = cluster.network.call_count(RaftMethod::PreVote);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.get(offline).cluster().term, term, "the term rose without a majority");

    cluster.network.clear_faults();
    until("its return", || cluster.get(offline).leader_status().known_leader).await;
    propose(cluster.get(offline), register(1, "web")).await;
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.get(leader).cluster().term, term);
    assert!(cluster.network.call_count(RaftMethod::PreVote) >= tried);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn cluster_tolerates_one_cut_link() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let term = cluster.get(leader).cluster().term;
    let others: Vec<usize> = (1..=3).filter(|number| *number != leader).collect();

    // A cut between the followers must have no effect.
    cluster.network.cut_link(&id(others[0]), &id(others[1]));
    for number in 0..20 {
        assert_eq!(
            propose(cluster.get(others[number as usize % 2]), register(number, "web")).await,
            CommandOutcome::Applied
        );
    }
    assert_eq!(cluster.get(leader).cluster().term, term);

    cluster.network.clear_faults();
    // Between the leader and a follower: the other two go on, and the leader is not changed for ever.
    cluster.network.cut_link(&id(leader), &id(others[0]));
    for number in 100..110 {
        let outcome = try_propose(cluster.get(others[1]), register(number, "web")).await;
        assert_eq!(outcome, Ok(CommandOutcome::Applied));
    }

    let before = cluster.get(others[1]).cluster().term;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(cluster.get(others[1]).cluster().term <= before + 1, "leaders take turns");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn chain_topology_elects_leader() {
    let cluster = Cluster::bootstrap(5).await;
    for one in 1..=5_usize {
        for other in one + 2..=5 {
            cluster.network.cut_link(&id(one), &id(other));
        }
    }

    let mut number = 0;
    let deadline = Instant::now() + crate::harness::cluster::TIMEOUT;
    // Only a server that reaches two others can lead: those in the middle.
    loop {
        number += 1;
        let outcome = try_propose(cluster.get(3), register(number, "web")).await;
        if outcome == Ok(CommandOutcome::Applied) {
            break;
        }
        assert!(Instant::now() < deadline, "{outcome:?}");
    }

    for write in 100..120 {
        assert_eq!(propose(cluster.get(3), register(write, "web")).await, CommandOutcome::Applied);
    }
    cluster.end().await;
}

/// A leader that can send but not receive must step down.
#[tokio::test(start_paused = true)]
async fn leader_without_inbound_traffic_is_replaced() {
    let cluster = Cluster::bootstrap_with(3, |config| tribune_raft::Config {
        rpc_hold_timeout: Duration::from_secs(5),
        ..config
    })
    .await;
    let isolated = cluster.leader().await;
    let others: Vec<usize> = (1..=3).filter(|number| *number != isolated).collect();
    for other in &others {
        cluster.network.cut_one_way(&id(*other), &id(isolated));
    }

    // The entries that it keeps sending must not prevent an election.
    let pending = cluster.get(isolated).clone();
    let trying = tokio::spawn(async move { try_propose(&pending, register(1, "web")).await });
    let deadline = Instant::now() + crate::harness::cluster::TIMEOUT;
    while !others.iter().any(|other| cluster.get(*other).cluster().is_leader) {
        assert!(Instant::now() < deadline, "the leader without inbound traffic was not replaced");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let leader = *others.iter().find(|other| cluster.get(**other).cluster().is_leader).unwrap();
    assert_eq!(propose(cluster.get(leader), register(2, "web")).await, CommandOutcome::Applied);
    cluster.network.clear_faults();
    let outcome = trying.await.unwrap();
    assert!(!matches!(outcome, Err(Error::Denied(_) | Error::Busy | Error::Stopped(_))), "{outcome:?}");
    until("the old leader catches up", || holds(cluster.get(isolated), 2)).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_flapping_link_costs_no_acknowledged_write() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let other = (1..=3).find(|number| *number != leader).unwrap();
    let third = (1..=3).find(|number| ![leader, other].contains(number)).unwrap();
    let mut acknowledged = Vec::new();
    for round in 0..30_u32 {
        match round % 2 {
            0 => cluster.network.cut_link(&id(leader), &id(other)),
            _ => cluster.network.restore_link(&id(leader), &id(other)),
        }
        tokio::time::sleep(Duration::from_millis(60)).await;
        if try_propose(cluster.get(third), register(round, "web")).await == Ok(CommandOutcome::Applied) {
            acknowledged.push(round);
        }
    }

    cluster.network.clear_faults();
    assert!(acknowledged.len() > 25, "{acknowledged:?}");
    for server in 1..=3 {
        let state = cluster.get(server).read(ReadConsistency::Consistent).await.unwrap();
        assert!(acknowledged.iter().all(|number| state.has_instance(&node(*number), &harness::instance_id("web"))));
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn leader_transfers_leadership_on_shutdown() {
    let mut cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let term = cluster.get(leader).cluster().term;
    let votes = cluster.network.call_count(RaftMethod::TransferLeader);
    cluster.stop(leader).await;
    assert!(cluster.network.call_count(RaftMethod::TransferLeader) > votes);
    let next = cluster.leader().await;
    assert_eq!(cluster.get(next).cluster().term, term + 1);
    assert_eq!(propose(cluster.get(next), register(1, "web")).await, CommandOutcome::Applied);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn full_restart_keeps_acknowledged_writes() {
    let mut cluster = Cluster::bootstrap_with(3, |config| tribune_raft::Config {
        snapshot_threshold: 50,
        snapshot_interval: Duration::ZERO,
        trailing_logs: 10,
        ..config
    })
    .await;

    for number in 0..120 {
        propose(cluster.get(1 + number as usize % 3), register(number, "web")).await;
    }
    let index = cluster.get(1).read(ReadConsistency::Consistent).await.unwrap().index();
    for number in 1..=3 {
        cluster.kill(number).await;
    }

    for number in 1..=3 {
        cluster.start(number).await;
    }
    for server in 1..=3 {
        let state = cluster.get(server).read(ReadConsistency::Default).await.unwrap();
        assert!(state.index() >= index);
        assert!((0..120).all(|number| state.has_instance(&node(number), &harness::instance_id("web"))));
    }
    cluster.end().await;
}

/// A change that no call could carry would keep the log from reaching the others.
#[tokio::test(start_paused = true)]
async fn oversized_command_is_rejected_without_blocking_others() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    for number in [leader, follower] {
        let long = harness::put_key("long", vec![b'v'; tribune_raft::BODY_BYTES_MAX]);
        let refused = try_propose(cluster.get(number), long).await;
        assert!(matches!(refused, Err(Error::TooLong(_))), "{refused:?}");
        assert_eq!(propose(cluster.get(number), register(number as u32, "web")).await, CommandOutcome::Applied);
    }

    let long = harness::put_key("long", vec![b'v'; tribune_raft::BODY_BYTES_MAX / 2]);
    assert_eq!(propose(cluster.get(follower), long).await, CommandOutcome::Applied);
    until("all servers catch up", || {
        let has_all = |one| cluster.get(one).state().index() >= cluster.get(follower).state().index();
        (1..=3).all(has_all)
    })
    .await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn large_values_replicate_over_slow_link() {
    let cluster = Cluster::bootstrap(3).await;
    cluster.network.limit_bandwidth(4 << 20);
    let leader = cluster.get(cluster.leader().await);
    for (key, bytes) in [("small", 1 << 10), ("large", 8 << 20), ("last", 1)] {
        assert_eq!(propose(leader, harness::put_key(key, vec![b'v'; bytes])).await, CommandOutcome::Applied);
    }
    cluster.end().await;
}

/// The entries that a server has missed may exceed the size of one RPC.
#[tokio::test(start_paused = true)]
async fn follower_catches_up_on_many_large_values() {
    let mut cluster = Cluster::bootstrap(3).await;
    let offline = cluster.follower().await;
    cluster.kill(offline).await;
    let leader = cluster.leader().await;
    let value = vec![b'v'; 512 << 10];
    let count = 40;
    assert!(count * value.len() > tribune_raft::BODY_BYTES_MAX);

    for number in 0..count {
        let put = harness::put_key(&format!("large/{number:02}"), value.clone());
        assert_eq!(propose(cluster.get(leader), put).await, CommandOutcome::Applied);
    }

    cluster.start(offline).await;
    let returned = cluster.get(offline);
    until("all values on the restarted server", || {
        returned.state().view(&Authority::unrestricted()).keys_under("large/").count() == count
    })
    .await;
    cluster.end().await;
}

/// Rejects large RPCs, like a server whose disk is nearly full.
#[derive(Debug)]
struct TightTransport(Arc<dyn RaftTransport>);

impl RaftTransport for TightTransport {
    fn call<'a>(
        &'a self,
        to: &'a ServerInfo,
        method: RaftMethod,
        body: Bytes,
        until: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            if body.len() > 4 << 10 {
                Err(CallError::Refused("no room".to_owned()))
            } else {
                self.0.call(to, method, body, until).await
            }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_append_is_retried_in_smaller_batches() {
    let tight = |config: Config| Config { transport: Arc::new(TightTransport(config.transport.clone())), ..config };
    let mut cluster = Cluster::bootstrap_with(3, tight).await;
    let offline = cluster.follower().await;
    cluster.kill(offline).await;
    let leader = cluster.leader().await;
    for number in 0..100 {
        assert_eq!(propose(cluster.get(leader), register(number, "web")).await, CommandOutcome::Applied);
    }
    cluster.start(offline).await;
    until("the last instance on the server that was away", || holds(cluster.get(offline), 99)).await;
    cluster.end().await;
}
