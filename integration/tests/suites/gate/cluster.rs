//! Fault tolerance of a datacenter with three servers and client agents.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::{
    ClusterSettings, DnsProbe, Host, Program, Request, SetOnDrop, TestCluster, TestNode, eventually, skip,
};

use crate::LIMIT;

/// Longer than servers wait for a leader before they reject a write (7 s).
const REFUSAL_LIMIT: Duration = Duration::from_secs(20);
/// Maximum number of rejected writes until the error reports that there is no leader. A client agent that was waiting
/// for a stalled server reports that instead.
const REFUSALS: usize = 3;
/// Maximum number of attempts to have a server leave in time during an election.
const ATTEMPTS: usize = 5;

#[test]
#[ignore = "slow; run .ci/run"]
fn minority_rejects_writes_promptly_and_serves_stale_reads() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    cluster.write("before", "yes").unwrap();
    // The write must reach the surviving server before the others are stopped.
    eventually("the write is everywhere", LIMIT, || {
        let mut polls = cluster.servers().map(|server| cluster.get(server, "/v1/kv/before?stale&raw"));
        Ok(polls.all(|poll| poll.is_ok_and(|response| response.text() == "yes")))
    })
    .unwrap();

    let left = cluster.kill_all_but_one().unwrap();
    let register = json!({"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "s"}}).to_string();
    for agent in [left, cluster.clients().start] {
        for (target, body) in [("/v1/kv/after", "no"), ("/v1/catalog/register", register.as_str())] {
            let request = Request::new("PUT", target).body(body);
            // Consul's client agents first complain of each dead server that they try.
            let attempts = if Program::under_test().is_consul() { 20 } else { REFUSALS };
            let mut output = String::new();
            let refused = (0..attempts).any(|_| {
                let response = request.send_within(cluster.http(agent), REFUSAL_LIMIT).unwrap();
                assert_eq!(response.status, 500, "{target} at {agent}: {}", response.text());
                output = response.text();
                output.contains("No cluster leader")
            });
            assert!(refused, "{target} at {agent}: {output}");
        }
    }

    let stale = cluster.get(left, "/v1/kv/before?stale").unwrap();
    assert_eq!(stale.status, 200, "{}", stale.text());
    assert_eq!(stale.header("x-consul-knownleader"), Some("false"));
    let contact: u64 = stale.header("x-consul-lastcontact").unwrap().parse().unwrap();
    assert!(contact > 0, "a server without leader claims to be fresh");
    assert_eq!(cluster.get(left, "/v1/catalog/nodes?stale").unwrap().status, 200);
    for server in cluster.servers().filter(|server| *server != left) {
        cluster.restart(server).unwrap();
    }

    cluster.wait_formed().unwrap();
    cluster.write("healed", "yes").unwrap();
    let all = Request::new("GET", "/v1/kv/?keys&consistent");
    let keys = cluster.send_until_ok(left, &all).unwrap().json().unwrap();
    assert_eq!(keys, json!(["before", "healed"]), "a refused write was done");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn client_agent_serves_cached_data_without_servers() {
    if Program::under_test().is_consul() {
        return skip("Consul's client agents cannot respond without servers");
    }
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    let service = json!({"Name": "kept", "Port": 4242, "Check": {"TTL": "1h", "Status": "passing"}});
    cluster.node(client).put("/v1/agent/service/register", &service).unwrap();

    let probe = DnsProbe::new(cluster.node(client).dns());
    let known = || Ok(!probe.query("kept.service.consul.", RecordType::SRV)?.answers.is_empty());
    eventually("the service resolves in DNS", LIMIT, known).unwrap();
    let cached = "/v1/health/service/kept?cached";
    let before = cluster.send_until_ok(client, &Request::new("GET", cached)).unwrap().json().unwrap();
    for server in cluster.servers() {
        cluster.kill(server).unwrap();
    }
    for _ in 0..20 {
        let response = probe.query("kept.service.consul.", RecordType::SRV).unwrap();
        assert_eq!(response.answers.len(), 1, "{response:?}");
    }

    let response = cluster.get(client, cached).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    // The record of its node may have been renewed meanwhile.
    assert_eq!(response.json().unwrap()[0]["Service"], before[0]["Service"]);
    assert_eq!(response.header("x-cache"), Some("HIT"));

    response.header("age").expect("a cached response has an age").parse::<u64>().unwrap();
    // The agent's own list takes changes, and they reach the catalog when there is one again.
    let late = json!({"Name": "late", "Port": 1});
    cluster.node(client).put("/v1/agent/service/register", &late).unwrap();
    for server in cluster.servers() {
        cluster.node_mut(server).relaunch().unwrap();
    }

    cluster.wait_formed().unwrap();
    eventually("the late service is in the catalog", LIMIT, || {
        Ok(cluster.get(0, "/v1/catalog/service/late")?.text().contains("\"late\""))
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_dead_client_agents_services_leave_dns_and_come_back_with_it() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    let service = json!({"Name": "mortal", "Port": 80});
    cluster.node(client).put("/v1/agent/service/register", &service).unwrap();
    let wait_for = |cluster: &TestCluster, count: usize| {
        let probes: Vec<_> = cluster.servers().map(|server| DnsProbe::new(cluster.node(server).dns())).collect();
        eventually(&format!("every server's DNS has {count} instances"), LIMIT, || {
            let counts = probes.iter().map(|probe| probe.query("mortal.service.consul.", RecordType::A));
            Ok(counts.collect::<Result<Vec<_>, _>>()?.iter().all(|response| response.answers.len() == count))
        })
        .unwrap();
    };
    wait_for(&cluster, 1);
    cluster.kill(client).unwrap();
    wait_for(&cluster, 0);

    let send_query = |target: &str| cluster.send_until_ok(0, &Request::new("GET", target)).unwrap().json().unwrap();
    let checks = send_query(&format!("/v1/health/node/{}", cluster.name(client)));
    let serf = checks.as_array().unwrap().iter().find(|check| check["CheckID"] == "serfHealth").unwrap();
    assert_eq!(serf["Status"], "critical");

    let all = send_query("/v1/catalog/service/mortal");
    assert_eq!(all.as_array().unwrap().len(), 1, "a dead node's services stay in the catalog");
    cluster.restart(client).unwrap();
    wait_for(&cluster, 1);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_server_returns_with_another_address() {
    let mut cluster = TestCluster::start(3, 0).unwrap();
    let mover = cluster.followers().unwrap()[0];
    cluster.write("before", "yes").unwrap();
    cluster.kill(mover).unwrap();
    cluster.write("meanwhile", "yes").unwrap();
    cluster.move_to(mover, Host::loopback()).unwrap();
    cluster.restart(mover).unwrap();
    cluster.wait_formed().unwrap();

    // Consul rechecks only once a minute.
    eventually("the voters have the new address", LIMIT * 2, || {
        Ok(cluster.voters().is_ok_and(|voters| voters.contains(&cluster.peer_address(mover))))
    })
    .unwrap();
    assert_eq!(cluster.voters().unwrap().len(), 3);

    let caught_up = || Ok(cluster.get(mover, "/v1/kv/meanwhile?stale&raw")?.text() == "yes");
    eventually("the server has caught up", LIMIT, caught_up).unwrap();
    // The server is a voter again: the quorum depends on it.
    let other = cluster.followers().unwrap().into_iter().find(|server| *server != mover).unwrap();
    cluster.kill(other).unwrap();
    cluster.write("after", "yes").unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn agents_leave_and_come_back() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    let follower = cluster.followers().unwrap()[0];
    let service = json!({"Name": "leaving", "Port": 80});
    cluster.node(client).put("/v1/agent/service/register", &service).unwrap();
    for (agent, count) in [(client, 3), (follower, 2)] {
        cluster.node(agent).put("/v1/agent/leave", &json!(null)).unwrap();
        assert_eq!(cluster.voters().unwrap().len(), count, "the leave was reported before it had completed");
        assert!(cluster.node_mut(agent).wait_end().unwrap().success(), "it left with an error");
        let name = cluster.name(agent);
        eventually(&format!("{name} is gone from the catalog and the voters"), LIMIT, || {
            let Ok(leader) = cluster.leader() else { return Ok(false) };
            let nodes = cluster.get(leader, "/v1/catalog/nodes")?;
            let gone = nodes.status == 200 && !nodes.text().contains(&format!("\"{name}\""));
            Ok(gone && cluster.voters().is_ok_and(|voters| voters.len() == count))
        })
        .unwrap();
    }

    let leader = cluster.wait_leader().unwrap();
    let instances = cluster.send_until_ok(leader, &Request::new("GET", "/v1/catalog/service/leaving")).unwrap();
    assert_eq!(instances.json().unwrap(), json!([]));
    for agent in [client, follower] {
        cluster.restart(agent).unwrap();
    }

    cluster.wait_formed().unwrap();
    let three = || Ok(cluster.voters().is_ok_and(|voters| voters.len() == 3));
    eventually("three vote again", LIMIT * 2, three).unwrap();
    eventually("the service is back", LIMIT, || {
        Ok(cluster.get(leader, "/v1/catalog/service/leaving")?.text().contains("leaving"))
    })
    .unwrap();
}

/// The leader stalls or dies when it receives the removal request, so the request must be resent to the next leader.
#[test]
#[ignore = "slow; run .ci/run"]
fn server_leaving_during_an_election_is_removed_from_the_voters() {
    if Program::under_test().is_consul() {
        return skip("Consul reports this differently");
    }
    leaves_without(|cluster, leader| cluster.pause(leader), |cluster, leader| cluster.resume(leader));
    leaves_without(TestCluster::kill, TestCluster::restart);
}

type ClusterAction = fn(&mut TestCluster, usize) -> anyhow::Result<()>;

fn leaves_without(lose: ClusterAction, regain: ClusterAction) {
    // The usual election timeout: a server that leaves does not wait long.
    let settings = ClusterSettings { servers: 5, ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    // A stalled machine may exhaust the server's leave timeout.
    let left = (0..ATTEMPTS).any(|_| {
        let (leader, followers) = cluster.roles().unwrap();
        let leaving = followers[0];
        lose(&mut cluster, leader).unwrap();
        cluster.node(leaving).put("/v1/agent/leave", &json!(null)).unwrap();
        cluster.node_mut(leaving).wait_end().unwrap();
        let left = cluster.node(leaving).log().contains("removed this server from the Raft configuration");
        println!("{}", cluster.node(leaving).log_tail());
        regain(&mut cluster, leader).unwrap();
        cluster.restart(leaving).unwrap();
        cluster.wait_formed().unwrap();
        left
    });
    assert!(left, "it kept its vote each time");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_rolling_restart_loses_no_write_and_fails_no_stale_read() {
    let mut cluster = TestCluster::start(3, 0).unwrap();
    restart_one_by_one(&mut cluster, &[0, 1, 2], |_| {});
}

/// Stops one server after the other under load, does something to it and starts it again.
pub(crate) fn restart_one_by_one(cluster: &mut TestCluster, order: &[usize], between: impl Fn(&mut TestNode)) {
    cluster.write("rolling/0", "0").unwrap();
    eventually("all servers have it", LIMIT, || {
        let mut polls = cluster.servers().map(|server| cluster.get(server, "/v1/kv/rolling/0?stale"));
        Ok(polls.all(|poll| poll.is_ok_and(|response| response.status == 200)))
    })
    .unwrap();

    let servers = cluster.server_addresses();
    let turns: Vec<_> = servers.iter().map(|_| AtomicU64::new(0)).collect();
    let stopped = AtomicBool::new(false);
    let written = AtomicU64::new(0);
    let reads = AtomicU64::new(0);
    thread::scope(|scope| {
        let _until = SetOnDrop(&stopped);
        scope.spawn(|| {
            for number in 1.. {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                write_somewhere(&servers, number);
                written.store(number, Ordering::Release);
            }
        });
        for (server, address) in servers.iter().enumerate() {
            let iteration = &turns[server];
            let stopped = &stopped;
            let reads = &reads;
            scope.spawn(move || {
                while !stopped.load(Ordering::Relaxed) {
                    read(server, *address, iteration);
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for &server in order {
            let before = written.load(Ordering::Acquire);
            turns[server].fetch_add(1, Ordering::AcqRel);
            cluster.node(server).signal(Signal::SIGTERM).unwrap();
            cluster.node_mut(server).wait_end().unwrap();
            between(cluster.node_mut(server));
            cluster.node_mut(server).relaunch().unwrap();
            cluster.wait_formed().unwrap();
            cluster.wait_voting(server, LIMIT * 2).unwrap();

            // Like an operator, wait for this server to catch up before stopping the next.
            let last = written.load(Ordering::Acquire);
            eventually("the server has caught up", LIMIT, || {
                Ok(cluster.get(server, &format!("/v1/kv/rolling/{last}?stale"))?.status == 200)
            })
            .unwrap();
            turns[server].fetch_add(1, Ordering::AcqRel);
            eventually("writes continue", LIMIT, || Ok(written.load(Ordering::Acquire) > before + 5)).unwrap();
        }
    });

    let last = written.into_inner();
    println!("{last} writes and {} stale reads in {} turns", reads.into_inner(), order.len());
    let list = Request::new("GET", "/v1/kv/rolling/?keys&consistent");
    let keys = cluster.send_until_ok(0, &list).unwrap().json().unwrap();
    let present: std::collections::BTreeSet<_> =
        keys.as_array().unwrap().iter().map(|key| key.as_str().unwrap().to_owned()).collect();
    let lost: Vec<_> = (0..=last).filter(|number| !present.contains(&format!("rolling/{number}"))).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
}

/// Writes a key, at one server after the other until one acknowledges it.
fn write_somewhere(servers: &[SocketAddr], number: u64) {
    let request = Request::new("PUT", &format!("/v1/kv/rolling/{number}")).body(number.to_string());
    eventually("a write is acknowledged", LIMIT, || {
        Ok(servers.iter().any(|server| request.acknowledged(*server, REFUSAL_LIMIT)))
    })
    .unwrap();
}

/// Performs a stale read of data that always exists. A server must serve it except during its own turn; turns are
/// counted at their start and their end.
fn read(server: usize, address: SocketAddr, iteration: &AtomicU64) {
    let before = iteration.load(Ordering::Acquire);
    let response = Request::new("GET", "/v1/kv/rolling/0?stale&raw").send_within(address, LIMIT);
    let given = response.as_ref().is_ok_and(|response| response.status == 200 && response.text() == "0");
    let excused = before % 2 == 1 || iteration.load(Ordering::Acquire) != before;
    // Consul's leader stops serving stale reads when it loses its followers.
    assert!(given || excused || Program::under_test().is_consul(), "server {server} fails a stale read: {response:?}");
}
