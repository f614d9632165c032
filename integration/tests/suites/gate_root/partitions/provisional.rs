//! Discovery without a quorum, in a datacenter with TLS, default-deny ACLs, client agents and a neighbor.
//!
//! Times are printed next to their goals but never asserted.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;
use tribune_integration::{
    DnsProbe, Federation, Member, Network, Program, Request, Response, TestCluster, eventually, skip,
};

use crate::LIMIT;
use crate::fixtures::secured::start_secured;

/// The server that is left without a leader, and the others.
pub(crate) const ISOLATED: usize = 0;
pub(crate) const OTHERS: [usize; 2] = [1, 2];
/// Client agents. The first two always reach [`ISOLATED`].
pub(crate) const CLIENTS: [usize; 3] = [3, 4, 5];
/// The only server of the second datacenter.
const REMOTE: usize = 6;

/// The instances of web, by port: one on each client agent, one registered during the outage, and one after it.
const DEREGISTERED: u16 = 8003;
const FAILING: u16 = 8004;
pub(crate) const UNREACHABLE: u16 = 8005;
const NEW: u16 = 9000;
const LAST: u16 = 9001;

const WEB: &str = "/v1/health/service/web?passing";
const PROVISIONAL: &str = "x-tribune-provisional";

/// The index and the ports of each response that a watcher received.
pub(crate) type Observations = Vec<(u64, BTreeSet<u16>)>;

pub(crate) fn start() -> Option<(Federation, Network)> {
    if Program::under_test().is_consul() {
        skip("Consul has no provisional catalog");
        return None;
    }
    let network = Network::create(REMOTE + 1).unwrap();
    let own = Member { hosts: network.hosts()[..REMOTE].to_vec(), ..Member::new("dc1", 3, CLIENTS.len()) };
    let remote = Member { hosts: vec![network.hosts()[REMOTE].clone()], ..Member::new("dc2", 1, 0) };
    let federation = start_secured(vec![own, remote], &json!({"raft_multiplier": 2}));
    let cluster = federation.dc(0);
    for (client, port) in CLIENTS.into_iter().zip([DEREGISTERED, FAILING, UNREACHABLE]) {
        register(cluster, client, "web", port);
    }
    register(cluster, CLIENTS[2], "db", 5432);
    cluster.write("key", "before").unwrap();
    wait_for_dns(cluster, 0..REMOTE, "web", |ports| ports.len() == 3);
    Some((federation, network))
}

pub(crate) fn register(cluster: &TestCluster, agent: usize, name: &str, port: u16) {
    let service =
        json!({"ID": port.to_string(), "Name": name, "Port": port, "Check": {"TTL": "1h", "Status": "passing"}});
    put(cluster, agent, "/v1/agent/service/register", &service.to_string());
}

fn put(cluster: &TestCluster, agent: usize, target: &str, body: &str) {
    cluster.send_until_ok(agent, &Request::new("PUT", target).body(body)).unwrap();
}

fn ports_in_dns(cluster: &TestCluster, agent: usize, name: &str) -> Result<BTreeSet<u16>> {
    let responses =
        DnsProbe::new(cluster.node(agent).dns()).query(&format!("{name}.consul."), RecordType::SRV)?.answers;
    Ok(responses.iter().filter_map(|it| if let RData::SRV(srv) = &it.data { Some(srv.port) } else { None }).collect())
}

pub(crate) fn wait_for_dns(
    cluster: &TestCluster,
    agents: impl IntoIterator<Item = usize>,
    service: &str,
    is_expected: impl Fn(&BTreeSet<u16>) -> bool,
) {
    for agent in agents {
        let condition =
            || Ok(ports_in_dns(cluster, agent, &format!("{service}.service")).is_ok_and(|it| is_expected(&it)));
        let waited =
            eventually(&format!("DNS of {} has the change of {service}", cluster.name(agent)), LIMIT, condition);
        waited.map_err(|error| error.context(cluster.log_tails())).unwrap();
    }
}

fn ports_of(response: &Response) -> BTreeSet<u16> {
    let entries = response.json().unwrap();
    entries.as_array().unwrap().iter().map(|it| it["Service"]["Port"].as_u64().unwrap().try_into().unwrap()).collect()
}

fn index_of(response: &Response) -> u64 {
    response.header("x-consul-index").unwrap().parse().unwrap()
}

fn is_provisional(cluster: &TestCluster, server: usize) -> bool {
    cluster.get(server, &format!("{WEB}&stale")).is_ok_and(|it| it.header(PROVISIONAL) == Some("true"))
}

fn report_measurement(description: &str, since: Instant, goal: &str) {
    println!("figure: {description} = {:.2} s (goal {goal})", since.elapsed().as_secs_f64());
}

/// Follows web until it has the instance [`LAST`]. Like some clients, it keeps the highest index that it has seen.
pub(crate) fn watch(agent: SocketAddr) -> JoinHandle<Observations> {
    thread::spawn(move || {
        let mut seen = Observations::new();
        let mut index = 0;
        let started = Instant::now();
        while !seen.last().is_some_and(|(_, ports)| ports.contains(&LAST)) {
            assert!(started.elapsed() < 5 * LIMIT, "the watcher at {agent} missed a change: {seen:?}");
            let request = Request::new("GET", &format!("{WEB}&stale&index={index}&wait=2m"));
            match request.send_within(agent, Duration::from_secs(150)) {
                Ok(response) if response.status == 200 => {
                    seen.push((index_of(&response), ports_of(&response)));
                    index = index.max(index_of(&response));
                }
                // Its server is restarting.
                _ => thread::sleep(Duration::from_millis(20)),
            }
        }
        seen
    })
}

fn assert_indexes_rise(seen: &Observations) {
    assert!(seen.is_sorted_by_key(|(index, _)| *index), "an index decreased: {seen:?}");
}

pub(crate) fn assert_nothing_reverts(seen: &Observations) {
    assert_indexes_rise(seen);
    assert!(seen.iter().all(|(_, ports)| !ports.is_empty()), "a response was empty: {seen:?}");
    for (port, is_present_at_last) in [(NEW, true), (FAILING, false), (DEREGISTERED, false)] {
        let has_changed = |(_, ports): &(u64, BTreeSet<u16>)| ports.contains(&port) == is_present_at_last;
        assert!(seen.is_sorted_by_key(has_changed) && seen.last().is_some_and(has_changed), "{port}: {seen:?}");
    }
}

/// Makes each kind of change, and waits for it in DNS at `side`.
pub(crate) fn change_during_outage(cluster: &TestCluster, side: &[usize]) {
    for client in &CLIENTS[..2] {
        // The times below are those of agents that have learned of the provisional catalog.
        register(cluster, *client, "probe", *client as u16);
        wait_for_dns(cluster, [ISOLATED], "probe", |ports| ports.contains(&(*client as u16)));
    }
    assert!(is_provisional(cluster, ISOLATED));

    let started = Instant::now();
    register(cluster, CLIENTS[0], "web", NEW);
    report_measurement("agent API call", started, "1 s");
    wait_for_dns(cluster, side.to_vec(), "web", |ports| ports.contains(&NEW));
    report_measurement("registration in DNS", started, "1 s");
    for (description, client, target, port) in [
        ("failed check in DNS", CLIENTS[1], format!("/v1/agent/check/fail/service:{FAILING}"), FAILING),
        ("deregistration in DNS", CLIENTS[0], format!("/v1/agent/service/deregister/{DEREGISTERED}"), DEREGISTERED),
    ] {
        let started = Instant::now();
        put(cluster, client, &target, "");
        wait_for_dns(cluster, side.to_vec(), "web", |ports| !ports.contains(&port));
        report_measurement(description, started, "1 s");
    }
    register(cluster, ISOLATED, "own", 1);
    wait_for_dns(cluster, [ISOLATED], "own", |ports| ports.contains(&1));
}

/// Waits until the instances of the third client agent are gone, except for the last one of a service.
fn wait_for_unreachable_host(cluster: &TestCluster, side: &[usize]) {
    eventually("gossip detects the failure", LIMIT, || {
        Ok(!cluster.alive_members(ISOLATED)?.contains(&cluster.name(CLIENTS[2])))
    })
    .unwrap();
    let started = Instant::now();
    wait_for_dns(cluster, side.to_vec(), "web", |ports| !ports.contains(&UNREACHABLE));
    report_measurement("removal of an unreachable host after its detection", started, "1 s");
    assert_eq!(ports_in_dns(cluster, ISOLATED, "db.service").unwrap(), [5432].into());
}

/// Checks that nothing but stale discovery is provisional.
pub(crate) fn assert_consistent_reads_fail(cluster: &TestCluster) {
    let requests =
        [("GET", WEB), ("GET", "/v1/kv/key?consistent"), ("PUT", "/v1/kv/key"), ("PUT", "/v1/session/create")];
    thread::scope(|scope| {
        for (method, target) in requests {
            let server = cluster.http(ISOLATED);
            scope.spawn(move || assert_eq!(Request::new(method, target).send(server).unwrap().status, 500, "{target}"));
        }
    });
    let key = cluster.get(ISOLATED, "/v1/kv/key?stale&raw").unwrap();
    assert_eq!((key.text().as_str(), key.header(PROVISIONAL)), ("before", None));
}

/// Waits until the log has the changes and has replaced the provisional catalog. Returns what the watchers saw.
pub(crate) fn wait_for_handover(cluster: &TestCluster, watchers: Vec<JoinHandle<Observations>>) -> Vec<Observations> {
    let provisional_index = index_of(&cluster.get(CLIENTS[0], &format!("{WEB}&stale")).unwrap());
    let read = |target: &str| cluster.send_until_ok(ISOLATED, &Request::new("GET", target)).unwrap();
    read(WEB);
    let started = Instant::now();
    eventually("the log has every change", LIMIT, || {
        let all = read("/v1/health/service/web");
        let failing = read("/v1/health/state/critical").text();
        assert_eq!(all.header(PROVISIONAL), None);
        assert!(!failing.contains("tribune-reachable"), "{failing}");
        let ports = ports_of(&all);
        let has_own = !ports_of(&read("/v1/health/service/own")).is_empty();
        Ok(ports.contains(&NEW) && !ports.contains(&DEREGISTERED) && failing.contains("service:8004") && has_own)
    })
    .unwrap();

    report_measurement("changes in the log after a leader returns", started, "1 s");
    eventually("the provisional catalog ends", LIMIT, || Ok(!is_provisional(cluster, ISOLATED))).unwrap();
    report_measurement("end of the provisional catalog", started, "15 s");
    let index = index_of(&read(WEB));
    assert!((provisional_index..1000).contains(&index), "from {provisional_index} to {index}");
    register(cluster, CLIENTS[0], "web", LAST);
    watchers.into_iter().map(|watcher| watcher.join().unwrap()).collect()
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn discovery_continues_with_two_of_three_servers_down() {
    let Some((mut federation, _network)) = start() else { return };
    let side = [ISOLATED, CLIENTS[0], CLIENTS[1]];
    let watchers = side.map(|agent| watch(federation.dc(0).http(agent)));
    OTHERS.iter().for_each(|server| federation.dc_mut(0).kill(*server).unwrap());
    change_during_outage(federation.dc(0), &side);
    federation.dc_mut(0).kill(CLIENTS[2]).unwrap();
    assert_consistent_reads_fail(federation.dc(0));
    wait_for_unreachable_host(federation.dc(0), &side);

    let remote = federation.dc(1);
    let is_current = || Ok(ports_in_dns(remote, 0, "web.service.dc1").is_ok_and(|ports| ports == [NEW].into()));
    eventually("DNS in the other datacenter has the changes", LIMIT, is_current).unwrap();
    let forwarded = remote.send_until_ok(0, &Request::new("GET", &format!("{WEB}&stale&dc=dc1"))).unwrap();
    assert_eq!((ports_of(&forwarded), forwarded.header(PROVISIONAL)), ([NEW].into(), Some("true")));
    assert!(is_provisional(federation.dc(0), CLIENTS[0]));
    let page = federation.dc(0).get(CLIENTS[0], "/v1/tribune/services?stale").unwrap().text();
    assert!(page.contains("probe"), "{page}");

    OTHERS.iter().for_each(|server| federation.dc_mut(0).node_mut(*server).relaunch().unwrap());
    wait_for_handover(federation.dc(0), watchers.into()).iter().for_each(assert_nothing_reverts);
    let is_current = || Ok(ports_in_dns(federation.dc(1), 0, "web.service.dc1")?.contains(&LAST));
    eventually("the other datacenter follows the log again", LIMIT, is_current).unwrap();
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn discovery_continues_on_both_sides_of_a_partition() {
    let Some((federation, network)) = start() else { return };
    let cluster = federation.dc(0);
    let side = [ISOLATED, CLIENTS[0], CLIENTS[1]];
    let majority = [1, 2, CLIENTS[2]];
    let watchers = side.map(|agent| watch(cluster.http(agent)));
    network.part(&side, &majority).unwrap();
    change_during_outage(cluster, &side);
    assert_consistent_reads_fail(cluster);
    wait_for_unreachable_host(cluster, &side);
    wait_for_dns(cluster, majority, "web", |ports| *ports == [UNREACHABLE].into());
    network.heal().unwrap();
    wait_for_handover(cluster, watchers.into()).iter().for_each(assert_nothing_reverts);
    wait_for_dns(cluster, 0..REMOTE, "web", |ports| *ports == [UNREACHABLE, NEW, LAST].into());
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn discovery_continues_on_a_server_that_is_cut_off_from_the_other_servers() {
    let Some((mut federation, network)) = start() else { return };
    let side = [ISOLATED, OTHERS[0], OTHERS[1], CLIENTS[0], CLIENTS[1]];
    let watchers = side.map(|agent| watch(federation.dc(0).http(agent)));
    network.part(&[ISOLATED], &OTHERS).unwrap();
    change_during_outage(federation.dc(0), &side);
    federation.dc_mut(0).kill(CLIENTS[2]).unwrap();
    assert_consistent_reads_fail(federation.dc(0));
    wait_for_unreachable_host(federation.dc(0), &side);
    network.heal().unwrap();
    wait_for_handover(federation.dc(0), watchers.into()).iter().for_each(assert_nothing_reverts);
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn watchers_catch_up_after_a_restart_during_the_outage() {
    let Some((mut federation, _network)) = start() else { return };
    let cluster = federation.dc_mut(0);
    let side = [ISOLATED, CLIENTS[0], CLIENTS[1]];
    let watchers = side.map(|agent| watch(cluster.http(agent)));
    OTHERS.iter().for_each(|server| cluster.kill(*server).unwrap());
    change_during_outage(cluster, &side);
    cluster.kill(ISOLATED).unwrap();
    cluster.node_mut(ISOLATED).relaunch().unwrap();
    wait_for_dns(cluster, side, "web", |ports| *ports == [UNREACHABLE, NEW].into());
    OTHERS.iter().for_each(|server| cluster.node_mut(*server).relaunch().unwrap());
    wait_for_handover(cluster, watchers.into());
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn discovery_continues_on_a_leader_and_a_follower_of_five_servers() {
    if Program::under_test().is_consul() {
        return skip("Consul has no provisional catalog");
    }
    let mut federation = start_secured(vec![Member::new("dc1", 5, 1)], &json!({"raft_multiplier": 2}));
    let cluster = federation.dc_mut(0);
    let client = 5;
    register(cluster, client, "web", UNREACHABLE);

    let (leader, followers) = cluster.roles().unwrap();
    let side = [leader, followers[0], client];
    let watchers = side.map(|agent| watch(cluster.http(agent)));
    followers[1..].iter().for_each(|server| cluster.kill(*server).unwrap());

    // Two catalogs issue indexes, and the client agent's watcher must not alternate between them.
    for port in 1..=10 {
        register(cluster, client, "web", port);
        wait_for_dns(cluster, side, "web", |ports| ports.contains(&port));
        put(cluster, client, &format!("/v1/agent/service/deregister/{port}"), "");
    }

    followers[1..].iter().for_each(|server| cluster.node_mut(*server).relaunch().unwrap());
    let have_ended = || Ok(!is_provisional(cluster, leader) && !is_provisional(cluster, followers[0]));
    eventually("both provisional catalogs end", LIMIT, have_ended).unwrap();
    register(cluster, client, "web", LAST);
    watchers.into_iter().for_each(|watcher| assert_indexes_rise(&watcher.join().unwrap()));
}
