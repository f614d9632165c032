//! Rejoining agents: restarted agents keep their services in DNS, an agent that lost its data is readmitted, and data
//! from another datacenter is not used.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, DnsProbe, NodeSettings, Program, Ready, Request, SetOnDrop, TestCluster, TestNode, eventually,
    long_election_timeout, skip,
};

use crate::LIMIT;
use crate::fixtures::rejoin::{assert_wiped_server_rejoins, lan};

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

/// The server reuses its ID, but has lost the votes and acknowledgments that its peers remember.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn wiped_server_rejoins_with_its_configured_id() {
    let id = |number| json!({"node_id": format!("5b9a9c9e-0000-4000-8000-{number:012}")});
    assert_wiped_server_rejoins(&[id(1), id(2), id(3)]);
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
