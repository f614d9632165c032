//! Rejoining agents: restarted agents keep their services in DNS, a whole datacenter re-forms, an agent that lost its
//! data is readmitted, and data from another datacenter is not used.

use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, DnsProbe, Host, NodeSettings, Program, Ready, Request, SetOnDrop, TestCluster, TestNode,
    eventually, long_election_timeout, skip,
};

use crate::LIMIT;

/// A server that is down for longer may be declared failed, which takes gossip about four seconds.
const ABSENCE_MAX: Duration = Duration::from_secs(3);
/// Maximum number of restarts until one is fast enough.
const RESTARTS: usize = 20;

/// Services of the server that is restarted: one from its configuration, one registered by an application.
const SERVICES: [&str; 2] = ["from-file", "from-api"];

fn with_check(name: &str) -> Value {
    json!({"name": name, "port": 80, "check": {"id": format!("ttl-{name}"), "ttl": "1h"}})
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_restarted_server_keeps_its_services_in_dns_all_the_time() {
    let settings = ClusterSettings { configuration: long_election_timeout(), ..ClusterSettings::default() };
    let locations = settings.locations().unwrap();
    let mut extra = vec![json!({}); locations.len()];
    extra[0] = json!({"service": with_check(SERVICES[0])});
    let mut cluster = TestCluster::launch(settings, locations, &extra).unwrap();
    cluster.wait_formed().unwrap();
    cluster.node(0).put("/v1/agent/service/register", &with_check(SERVICES[1])).unwrap();
    for name in SERVICES {
        cluster.node(0).put(&format!("/v1/agent/check/pass/ttl-{name}"), &json!(null)).unwrap();
    }

    let probes: Vec<_> = [1, 2].map(|server| DnsProbe::new(cluster.node(server).dns())).into();
    for name in SERVICES {
        eventually("DNS has the service", LIMIT, || Ok(probes.iter().all(|probe| instances(probe, name) == Some(1))))
            .unwrap();
    }
    for signal in [Signal::SIGKILL, Signal::SIGTERM] {
        let was_quick = (0..RESTARTS).any(|_| restart_watched(&mut cluster, signal, &probes) < ABSENCE_MAX);
        assert!(was_quick, "it was never back within {ABSENCE_MAX:?}");
    }
}

/// Restarts the first server and returns its downtime. If that was short, the other servers must have kept its services
/// in DNS throughout.
fn restart_watched(cluster: &mut TestCluster, signal: Signal, probes: &[DnsProbe]) -> Duration {
    let stopped = AtomicBool::new(false);
    let (absence, seen) = thread::scope(|scope| {
        let until = SetOnDrop(&stopped);
        let watchers: Vec<_> = probes.iter().map(|probe| scope.spawn(|| watch(probe, &stopped))).collect();
        let started = Instant::now();
        cluster.node(0).signal(signal).unwrap();
        cluster.node_mut(0).wait_end().unwrap();
        cluster.restart(0).unwrap();
        let absence = started.elapsed();
        cluster.wait_formed().unwrap();
        drop(until);
        (absence, watchers.into_iter().map(|watcher| watcher.join().unwrap()).collect::<Vec<_>>())
    });
    for (queries, missing) in seen {
        assert!(
            queries > 0 && (missing.is_empty() || absence >= ABSENCE_MAX),
            "down for {absence:?}, and of {queries} answers these had no instance: {missing:?}"
        );
    }
    absence
}

/// Queries until `stopped` is set. Returns the number of queries and the names that had no instance.
fn watch(probe: &DnsProbe, stopped: &AtomicBool) -> (usize, Vec<&'static str>) {
    let mut queries = 0;
    let mut missing = Vec::new();
    while !stopped.load(Ordering::Relaxed) {
        for name in SERVICES {
            queries += 1;
            if instances(probe, name) != Some(1) {
                missing.push(name);
            }
        }
        thread::sleep(Duration::from_millis(10));
    }
    (queries, missing)
}

fn instances(probe: &DnsProbe, name: &str) -> Option<usize> {
    let response = probe.query(&format!("{name}.service.consul."), RecordType::SRV).ok()?;
    Some(response.answers.len())
}

#[test]
#[ignore = "slow; run .ci/run"]
fn datacenter_recovers_from_a_full_restart_with_new_addresses() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    let all: Vec<_> = cluster.servers().chain(cluster.clients()).collect();
    cluster.write("kept", "yes").unwrap();
    cluster.node(client).put("/v1/agent/service/register", &json!({"Name": "kept", "Port": 1})).unwrap();
    eventually("the service is in the catalog", LIMIT, || Ok(has_service(&cluster))).unwrap();
    eventually("every agent has saved its peers", LIMIT, || Ok(have_saved_each_other(&cluster, &all))).unwrap();

    // First the servers rejoin through their saved peers, without join addresses. Then all addresses change, and the
    // configuration lists the new ones.
    for moved in [false, true] {
        all.iter().try_for_each(|agent| cluster.kill(*agent)).unwrap();
        if moved {
            all.iter().try_for_each(|agent| cluster.move_to(*agent, Host::loopback())).unwrap();
        }
        let join: Vec<_> =
            if moved { cluster.servers().map(|server| lan(&cluster, server)).collect() } else { Vec::new() };
        for agent in &all {
            cluster.node_mut(*agent).configure(&json!({"retry_join": join})).unwrap();
            cluster.node_mut(*agent).relaunch().unwrap();
        }
        cluster.wait_formed().unwrap();
        let kept = cluster.send_until_ok(client, &Request::new("GET", "/v1/kv/kept?consistent&raw")).unwrap();
        assert_eq!(kept.text(), "yes", "moved: {moved}");
        eventually("the service is registered", LIMIT, || Ok(has_service(&cluster))).unwrap();
        cluster.write(&format!("after-{moved}"), "yes").unwrap();
    }

    let mut addresses: Vec<_> = cluster.servers().map(|server| cluster.peer_address(server)).collect();
    addresses.sort();
    eventually("the voters have the new addresses", LIMIT * 2, || {
        Ok(cluster.voters().is_ok_and(|voters| voters == addresses))
    })
    .unwrap();

    // Followers serve these from the Raft membership.
    eventually("every server reports the new addresses", LIMIT, || {
        Ok(cluster.servers().all(|server| {
            let text = |target| cluster.get(server, target).map(|response| response.text()).unwrap_or_default();
            let lists = [text("/v1/status/peers?stale"), text("/v1/operator/raft/configuration?stale")];
            let leader = text("/v1/status/leader?stale");
            addresses.iter().all(|address| lists.iter().all(|list| list.contains(address)))
                && addresses.iter().any(|address| leader.contains(address))
        }))
    })
    .unwrap();
}

/// Agents write the file in the background, shortly after they join.
fn have_saved_each_other(cluster: &TestCluster, agents: &[usize]) -> bool {
    agents.iter().all(|agent| {
        let path = cluster.node(*agent).data_dir().join("serf/local.snapshot");
        let saved = std::fs::read_to_string(path).unwrap_or_default();
        agents.iter().all(|other| other == agent || saved.contains(&cluster.name(*other)))
    })
}

fn has_service(cluster: &TestCluster) -> bool {
    cluster.get(0, "/v1/health/service/kept?passing").is_ok_and(|response| response.text().contains("\"kept\""))
}

fn lan(cluster: &TestCluster, server: usize) -> String {
    let location = cluster.location(server);
    format!("{}:{}", location.host.address, location.ports.serf_lan)
}

/// As another server, with an id of its own, in the place of the old one.
#[test]
#[ignore = "slow; run .ci/run"]
fn wiped_server_rejoins_under_its_name() {
    assert_wiped_server_rejoins(&vec![json!({}); 3]);
}

/// The server reuses its ID, but has lost the votes and acknowledgments that its peers remember.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn wiped_server_rejoins_with_its_configured_id() {
    let id = |number| json!({"node_id": format!("5b9a9c9e-0000-4000-8000-{number:012}")});
    assert_wiped_server_rejoins(&[id(1), id(2), id(3)]);
}

fn assert_wiped_server_rejoins(extra: &[Value]) {
    let settings = ClusterSettings { configuration: long_election_timeout(), ..ClusterSettings::default() };
    let locations = settings.locations().unwrap();
    let mut cluster = TestCluster::launch(settings, locations, extra).unwrap();
    cluster.wait_formed().unwrap();
    cluster.write("kept", "yes").unwrap();

    let (leader, followers) = cluster.roles().unwrap();
    let lost = followers[0];
    let others = [leader, followers[1]];
    cluster.kill(lost).unwrap();
    std::fs::remove_dir_all(cluster.node(lost).data_dir()).unwrap();

    let probe = DnsProbe::new(cluster.node(lost).dns());
    let stopped = AtomicBool::new(false);
    let refusals = AtomicUsize::new(0);
    let denials = thread::scope(|scope| {
        let until = SetOnDrop(&stopped);
        let watcher = scope.spawn(|| poll_server_records(&probe, &stopped, &refusals));
        // The peers send their data only after the empty server has been queried.
        others.iter().for_each(|other| cluster.pause(*other).unwrap());
        cluster.node_mut(lost).relaunch().unwrap();
        eventually("the empty server fails the query", LIMIT, || Ok(refusals.load(Ordering::Relaxed) > 0)).unwrap();

        others.iter().for_each(|other| cluster.resume(*other).unwrap());
        cluster.wait_formed().unwrap();
        eventually("the server has caught up", LIMIT, || {
            // Without data it may keep a request longer than a status request waits.
            Ok(cluster.get(lost, "/v1/kv/kept?stale&raw").is_ok_and(|response| response.text() == "yes"))
        })
        .unwrap();
        drop(until);
        watcher.join().unwrap()
    });
    assert_eq!(denials, 0, "the empty server reported that the servers' own service does not exist");

    cluster.wait_voting(lost, LIMIT * 2).unwrap();
    eventually("the catalog has it", LIMIT, || {
        let own = cluster.get(lost, "/v1/agent/self")?.json()?["Config"]["NodeID"].clone();
        let node = cluster.get(lost, &format!("/v1/catalog/node/{}", cluster.name(lost)))?;
        Ok(node.status == 200 && node.json()?["Node"]["ID"] == own)
    })
    .map_err(|error| error.context(cluster.log_tails()))
    .unwrap();

    // The server is a voter again: the quorum depends on it.
    let other = cluster.followers().unwrap().into_iter().find(|server| *server != lost).unwrap();
    cluster.kill(other).unwrap();
    cluster.write("after", "yes").unwrap();
}

/// Queries the service that every datacenter has until `stopped` is set. Returns how often its existence was denied.
/// Refusals are counted as they occur.
fn poll_server_records(probe: &DnsProbe, stopped: &AtomicBool, refusals: &AtomicUsize) -> usize {
    let mut denials = 0;
    while !stopped.load(Ordering::Relaxed) {
        if let Ok(response) = probe.query("consul.service.consul.", RecordType::A) {
            let code = response.metadata.response_code;
            refusals.fetch_add(usize::from(code == ResponseCode::ServFail), Ordering::Relaxed);
            denials += usize::from(code == ResponseCode::NXDomain);
        }
        thread::sleep(Duration::from_millis(1));
    }
    denials
}

#[test]
fn a_client_agent_refuses_the_data_of_another_datacenter() {
    if Program::under_test().is_consul() {
        return skip("Consul does not look");
    }
    let settings = NodeSettings { arguments: Vec::new(), ready: Ready::Responding, ..NodeSettings::default() };
    let mut agent = TestNode::start_with(settings).unwrap();
    agent.put("/v1/agent/service/register", &json!({"Name": "kept", "Port": 1})).unwrap();
    agent.kill().unwrap();
    agent.configure(&json!({"datacenter": "dc2"})).unwrap();
    let (status, output) = agent.start_refused().unwrap();
    assert_eq!(status.code(), Some(78), "a restart cannot help: {output}");
    assert!(output.contains("belongs to datacenter \"dc1\""), "{output}");
    agent.configure(&json!({"datacenter": "dc1"})).unwrap();
    agent.restart().unwrap();
    assert!(agent.get("/v1/agent/services").unwrap().text().contains("kept"), "the refused start changed it");
}

#[test]
fn a_snapshot_carries_the_data_to_a_renamed_datacenter() {
    if Program::under_test().is_consul() {
        return skip("Consul does not look");
    }
    let mut server = TestNode::start().unwrap();
    server.put("/v1/kv/kept", &json!(1)).unwrap();

    let snapshot = server.get("/v1/snapshot").unwrap().body;
    server.kill().unwrap();
    server.configure(&json!({"datacenter": "renamed"})).unwrap();
    let (_, output) = server.start_refused().unwrap();
    assert!(
        output.contains("`tribune snapshot save`") && output.contains("`tribune snapshot restore -force`"),
        "{output}"
    );

    std::fs::remove_dir_all(server.data_dir()).unwrap();
    server.restart().unwrap();
    let restored = Request::new("PUT", "/v1/snapshot?force").body(snapshot).send(server.http()).unwrap();
    assert_eq!(restored.status, 200, "{}", restored.text());
    assert_eq!(server.get("/v1/kv/kept?raw&dc=renamed").unwrap().text(), "1");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_server_with_the_data_of_another_cluster_is_refused_and_changes_nothing() {
    if Program::under_test().is_consul() {
        return skip("Consul mixes the catalogs");
    }
    let start = |label: &str| {
        let settings = ClusterSettings { servers: 1, label: label.to_owned(), ..ClusterSettings::default() };
        let cluster = TestCluster::start_with(settings).unwrap();
        cluster.write("whose", label).unwrap();
        cluster
    };
    let production = start("production");
    let mut former = start("former");
    let location = production.location(0);
    let join = [format!("{}:{}", location.host.address, location.ports.serf_lan)];
    former.kill(0).unwrap();
    former.node_mut(0).configure(&json!({"retry_join": join})).unwrap();
    former.restart(0).unwrap();
    for cluster in [&production, &former] {
        eventually("the reason for the failed join is logged", LIMIT, || {
            Ok(cluster.node(0).log().contains("servers of different clusters cannot join"))
        })
        .map_err(|error| error.context(cluster.log_tails()))
        .unwrap();
    }

    former.wait_formed().unwrap();
    for cluster in [&production, &former] {
        let own = [cluster.name(0)];
        assert_eq!(cluster.alive_members(0).unwrap(), own);
        assert_eq!(cluster.passing_nodes().unwrap(), own);
        assert_eq!(cluster.voters().unwrap(), [cluster.peer_address(0)]);
        let owner = cluster.node(0).get("/v1/kv/whose?raw").unwrap();
        assert_eq!(format!("{}-server-0", owner.text()), own[0]);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn agent_returning_to_its_former_cluster_logs_how_to_move_it() {
    if Program::under_test().is_consul() {
        return skip("Consul joins both");
    }
    let start = |label: &str, clients| {
        let settings = ClusterSettings { servers: 1, clients, label: label.to_owned(), ..ClusterSettings::default() };
        TestCluster::start_with(settings).unwrap()
    };
    let mut former = start("former", 1);
    let other = start("other", 0);
    let state_file = former.node(1).data_dir().join("serf/local.snapshot");
    let has_saved = || Ok(std::fs::read_to_string(&state_file).is_ok_and(|text| text.contains("former-server-0")));
    eventually("the agent has saved its members", LIMIT, has_saved).unwrap();

    let agent = former.node_mut(1);
    agent.kill().unwrap();
    agent.configure(&json!({"retry_join": [lan(&other, 0)]})).unwrap();
    agent.restart().unwrap();
    let has_warned = eventually("it warns", LIMIT, || Ok(agent.log().contains("run `tribune leave`")));
    assert!(has_warned.is_ok(), "{}", agent.log());
    assert_eq!(other.alive_members(0).unwrap(), [other.name(0)]);

    agent.put("/v1/agent/leave", &Value::Null).unwrap();
    agent.wait_end().unwrap();
    agent.restart().unwrap();
    former.send_until_ok(1, &Request::new("PUT", "/v1/kv/moved").body("yes")).unwrap();
    assert_eq!(other.get(0, "/v1/kv/moved?raw").unwrap().text(), "yes");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn client_agents_follow_a_recovered_server() {
    if Program::under_test().is_consul() {
        return skip("Consul is recovered by a file");
    }
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let client = cluster.clients().start;
    cluster.send_until_ok(client, &Request::new("PUT", "/v1/kv/before").body("kept")).unwrap();
    for server in cluster.servers() {
        cluster.kill(server).unwrap();
    }

    // The agent remembers its servers, so that it does not join another cluster by mistake.
    eventually("the agent has given up all servers", LIMIT, || {
        Ok(cluster.alive_members(client).is_ok_and(|alive| alive.len() == 1))
    })
    .unwrap();

    let recovered = recover_first_server(&cluster, &[]);
    assert!(recovered.status.success(), "{recovered:?}");

    cluster.restart(0).unwrap();
    let written = || Ok(Request::new("PUT", "/v1/kv/after").acknowledged(cluster.http(client), LIMIT));
    eventually("a write through the agent", LIMIT, written)
        .map_err(|error| error.context(cluster.log_tails()))
        .unwrap();
    let before = cluster.send_until_ok(client, &Request::new("GET", "/v1/kv/before?raw")).unwrap();
    assert_eq!(before.text(), "kept");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn recovery_is_refused_with_a_running_quorum_or_an_unknown_server() {
    if Program::under_test().is_consul() {
        return skip("Consul is recovered by a file");
    }
    let mut cluster = TestCluster::start(3, 0).unwrap();
    cluster.kill(0).unwrap();
    let typo = "-server=6d4a2f3c-0b1e-4c5d-8f7a-9e0b1c2d3e4f=127.0.0.1:1";
    for (flags, text) in [(vec![], "still running"), (vec![typo], "not one of the known servers")] {
        let output = recover_first_server(&cluster, &flags);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(text), "{output:?}");
    }
    assert!(recover_first_server(&cluster, &["-force"]).status.success());
}

fn recover_first_server(cluster: &TestCluster, flags: &[&str]) -> std::process::Output {
    let data_dir = cluster.node(0).data_dir();
    let id = std::fs::read_to_string(data_dir.join("node-id")).unwrap();
    Command::new(Program::under_test().path().unwrap())
        .args(["operator", "raft", "recover"])
        .arg(format!("-data-dir={}", data_dir.display()))
        .arg(format!("-server={}={}", id.trim(), cluster.peer_address(0)))
        .args(flags)
        .output()
        .unwrap()
}
