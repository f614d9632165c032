//! Servers that lag behind their leader or have just started, and recursors that recover, as their clients see them.

use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, DnsProbe, Federation, FederationSettings, Member, Request, SmallDisk, TestCluster, TestNode,
    eventually,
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

fn enroll(member: Member) -> Federation {
    Federation::start_invited(FederationSettings::linked(vec![member])).unwrap()
}

fn limited_staleness() -> Value {
    json!({"dns_config": {"max_stale": "5s"}, "performance": {"rpc_hold_timeout": "2s"}})
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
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
#[ignore = "slow; run .ci/suite resilience"]
fn client_agent_applies_dns_max_stale_without_a_quorum() {
    /// Shorter than the wait of an idle blocking call, at whose end an agent notices in any case.
    const NOTICE_LIMIT: Duration = Duration::from_secs(20);

    let mut federation = enroll(Member::new("dc1", 3, 1).configured(&limited_staleness()));
    let cluster = federation.dc_mut(0);
    let probe = DnsProbe::new(cluster.node(3).dns());
    let wait_for = |code: ResponseCode, limit| {
        let names = ["web.query.consul.", "web-0.service._all.consul.", "web-0.service.consul."];
        let mut codes = [None; 3];
        let waited = eventually(&format!("DNS returns {code}"), limit, || {
            codes = names.map(|name| Some(probe.query(name, RecordType::A).ok()?.metadata.response_code));
            Ok(codes == [Some(code); 3])
        });
        assert!(waited.is_ok(), "{waited:?}: {names:?} return {codes:?}");
    };
    register(cluster.node(0), 0, "passing");
    let query = json!({"Name": "web", "Service": {"Service": "web-0"}});
    cluster.send_until_ok(0, &Request::new("POST", "/v1/query").body(query.to_string())).unwrap();
    wait_for(ResponseCode::NoError, LIMIT);
    (0..2).for_each(|server| cluster.kill(server).unwrap());
    wait_for(ResponseCode::ServFail, NOTICE_LIMIT);
    cluster.node_mut(0).relaunch().unwrap();
    wait_for(ResponseCode::NoError, LIMIT);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_failure_does_not_outlast_the_outage_of_a_recursor() {
    /// Shorter than the ten seconds after which a failure is forgotten in any case.
    const RECOVERY_LIMIT: Duration = Duration::from_secs(5);

    let [recursor, client] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let configuration = json!({"recursors": [recursor.local_addr().unwrap()]});
    let federation = enroll(Member::new("dc1", 1, 0).configured(&configuration));
    client.connect(federation.dc(0).node(0).dns()).unwrap();
    client.set_read_timeout(Some(LIMIT)).unwrap();
    let mut question = Message::query();
    question.metadata.recursion_desired = true;
    question.add_query(Query::query(Name::from_ascii("www.example.").unwrap(), RecordType::A));
    let send = || client.send(&question.to_vec().unwrap()).unwrap();
    let receive = || {
        let mut buffer = [0; 512];
        let length = client.recv(&mut buffer).unwrap();
        Message::from_vec(&buffer[..length]).unwrap().metadata.response_code
    };

    // Two identical questions that time out together look like a loop.
    send();
    send();
    assert_eq!([receive(), receive()], [ResponseCode::ServFail; 2]);

    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, agent)) = recursor.recv_from(&mut buffer) {
            // With this flag, the question is an answer without records.
            buffer[2] |= 0x80;
            recursor.send_to(&buffer[..length], agent).unwrap();
        }
    });
    eventually("the name no longer returns SERVFAIL", RECOVERY_LIMIT, || {
        send();
        Ok(receive() == ResponseCode::NoError)
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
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
#[ignore = "slow; run .ci/suite resilience"]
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
