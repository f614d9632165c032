//! Servers that lag behind their leader or have just started, as their clients see them.

use std::thread;

use anyhow::Result;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, DnsProbe, Federation, Member, Request, SmallDisk, TestCluster, TestNode, eventually,
};

use crate::LIMIT;

/// Enough services for a client agent to watch some of them at each server.
const SERVICES: usize = 30;

fn register(node: &TestNode, number: usize, status: &str) {
    let name = format!("web-{number}");
    let check = json!({"CheckID": name, "Name": name, "ServiceID": name, "Status": status});
    let service = json!({"ID": name, "Service": name, "Port": 80});
    let body = json!({"Node": "external", "Address": "10.0.0.1", "Service": service, "Check": check});
    node.put("/v1/catalog/register", &body).unwrap();
}

/// Returns the number of addresses of a service, or `None` for SERVFAIL.
fn resolve(node: &TestNode, number: usize) -> Result<Option<usize>> {
    let response = DnsProbe::new(node.dns()).query(&format!("web-{number}.service.consul."), RecordType::A)?;
    Ok((response.metadata.response_code != ResponseCode::ServFail).then_some(response.answers.len()))
}

fn wait_for_all(node: &TestNode, addresses: usize) {
    let has = |number| resolve(node, number).is_ok_and(|found| found == Some(addresses));
    eventually(&format!("every service has {addresses} addresses"), LIMIT, || Ok((0..SERVICES).all(has))).unwrap();
}

/// Fills a server's disk and waits until it rejects entries.
fn stall(cluster: &TestCluster, server: usize, disk: &SmallDisk) {
    disk.fill().unwrap();
    let mut writes = 0;
    eventually("the server rejects entries", LIMIT, || {
        writes += 1;
        Request::new("PUT", "/v1/kv/filler").body(writes.to_string()).send(cluster.http((server + 1) % 3))?;
        Ok(cluster.node(server).log().contains("falling behind"))
    })
    .unwrap();
}

fn limited_staleness() -> Value {
    json!({"dns_config": {"max_stale": "5s"}, "performance": {"rpc_hold_timeout": "2s"}})
}

#[test]
#[ignore = "slow; run .ci/resilience"]
fn follower_with_a_full_disk_is_stale_and_avoided() {
    let disks: Vec<_> = (0..3).map(|_| SmallDisk::mount().unwrap()).collect();
    let data_dirs = disks.iter().map(SmallDisk::data_dir).collect();
    let configuration = limited_staleness();
    let settings = ClusterSettings { clients: 1, data_dirs, configuration, ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    let [leader, full, agent] = [leader, followers[0], 3].map(|number| cluster.node(number));
    (0..SERVICES).for_each(|number| register(leader, number, "passing"));
    wait_for_all(agent, 1);
    wait_for_all(full, 1);

    let index = full.get("/v1/health/state/any").unwrap().header("x-consul-index").unwrap().to_owned();
    let watch = |address, number: usize, mode: &str| {
        let target = format!("/v1/health/service/web-{number}?passing&{mode}&index={index}");
        Request::new("GET", &target).send_within(address, 2 * LIMIT).unwrap()
    };
    let [at_agent, at_full] = [agent, full].map(TestNode::http);
    thread::scope(|scope| {
        let watchers: Vec<_> = (0..SERVICES).map(|it| scope.spawn(move || watch(at_agent, it, "stale"))).collect();
        let bounded = scope.spawn(|| watch(at_full, 0, "max_stale=5s"));
        stall(&cluster, followers[0], &disks[followers[0]]);
        (0..SERVICES).for_each(|number| register(leader, number, "critical"));

        wait_for_all(agent, 0);
        watchers.into_iter().for_each(|watcher| assert_eq!(watcher.join().unwrap().json().unwrap(), json!([])));
        assert_eq!(bounded.join().unwrap().status, 500);
    });

    let get = |node: &TestNode, target| Request::new("GET", target).send(node.http()).unwrap();
    let stale = get(full, "/v1/health/service/web-0?stale");
    assert!(stale.header("x-consul-lastcontact").unwrap().parse::<u64>().unwrap() > 5000);
    assert_eq!(get(full, "/v1/health/service/web-0?max_stale=5s").status, 500);
    assert_eq!(resolve(full, 0).unwrap(), None);
    let health = || get(leader, "/v1/operator/autopilot/health").status;
    eventually("the follower is unhealthy", LIMIT, || Ok(health() == 429)).unwrap();

    disks[followers[0]].clear().unwrap();
    wait_for_all(full, 0);
    eventually("the follower is healthy", LIMIT, || Ok(health() == 200)).unwrap();
}

#[test]
#[ignore = "slow; run .ci/resilience"]
fn client_agent_applies_dns_max_stale_without_a_quorum() {
    let settings = ClusterSettings { clients: 1, configuration: limited_staleness(), ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    let wait_for = |cluster: &TestCluster, expected| {
        let is_expected = || Ok(resolve(cluster.node(3), 0).is_ok_and(|found| found == expected));
        eventually(&format!("DNS returns {expected:?}"), 3 * LIMIT, is_expected).unwrap();
    };
    register(cluster.node(0), 0, "passing");
    wait_for(&cluster, Some(1));
    (0..2).for_each(|server| cluster.kill(server).unwrap());
    wait_for(&cluster, None);
    cluster.node_mut(0).relaunch().unwrap();
    wait_for(&cluster, Some(1));
}

#[test]
#[ignore = "slow; run .ci/resilience"]
fn server_restarted_without_a_quorum_never_denies_its_last_registration() {
    let mut cluster = TestCluster::start(3, 0).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    // The leader is then part of every quorum.
    cluster.kill(followers[0]).unwrap();
    register(cluster.node(leader), 0, "passing");
    cluster.kill(leader).unwrap();
    cluster.kill(followers[1]).unwrap();

    cluster.node_mut(leader).relaunch().unwrap();
    let node = cluster.node(leader);
    eventually("DNS and HTTP have the instance", LIMIT, || {
        let addresses = resolve(node, 0).ok().flatten();
        assert_ne!(addresses, Some(0));
        let response = Request::new("GET", "/v1/health/service/web-0?stale").send(node.http());
        let Some(response) = response.ok().filter(|response| response.status == 200) else { return Ok(false) };
        assert!(response.text().contains("web-0"), "{}", response.text());
        assert_eq!(response.header("x-tribune-provisional"), Some("true"));
        Ok(addresses.is_some())
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/resilience"]
fn another_datacenter_leaves_a_stale_server() {
    let disks: Vec<_> = (0..3).map(|_| SmallDisk::mount().unwrap()).collect();
    let hub = Member { data_dirs: disks.iter().map(SmallDisk::data_dir).collect(), ..Member::new("dc1", 3, 0) };
    let federation = Federation::start(vec![hub, Member::new("dc2", 1, 0)]).unwrap();
    let hub = federation.dc(0);
    let remote = federation.dc(1).node(0);
    let wait_for = |number: usize, count: usize| {
        eventually(&format!("dc2 finds {count} of web-{number}"), LIMIT, || {
            let cached =
                DnsProbe::new(remote.dns()).query(&format!("web-{number}.service.dc1.consul."), RecordType::A)?;
            let forwarded = remote.json(&format!("/v1/health/service/web-{number}?dc=dc1&stale&passing"))?;
            let is_known = cached.metadata.response_code != ResponseCode::ServFail;
            Ok(is_known && cached.answers.len() == count && forwarded.as_array().unwrap().len() == count)
        })
        .unwrap();
    };

    // Any server can hold the feed.
    for (server, disk) in disks.iter().enumerate() {
        let other = hub.node((server + 1) % 3);
        register(other, server, "passing");
        wait_for(server, 1);
        stall(hub, server, disk);
        register(other, server, "critical");
        wait_for(server, 0);
        disk.clear().unwrap();
        eventually("the server has caught up", LIMIT, || Ok(resolve(hub.node(server), server)? == Some(0))).unwrap();
    }
}
