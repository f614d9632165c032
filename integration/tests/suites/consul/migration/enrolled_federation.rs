//! Federated datacenters that have enrolled while Consul was in charge, and that one command in the primary switches.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};
use tribune_integration::{ClusterSettings, DnsProbe, SetOnDrop, TestCluster, eventually, long_election_timeout};

use super::enrolled::{beside, initialized, invite, joined};
use crate::consul::lab::{ROOT, Site, consul, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

/// Delay between the rounds of a client, which leaves the machine time for the switch.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Tribune's hosts in one datacenter.
struct EnrolledSite {
    name: String,
    server: Machine,
    client: Machine,
}

impl EnrolledSite {
    fn api(&self) -> Api {
        Api(self.client.http(), ROOT)
    }

    fn registry(&self) -> Value {
        Api(self.server.http(), "").get("/v1/tribune/takeover")["Registry"].clone()
    }
}

/// Enrolls the hosts of Consul's datacenters, of which the first is the primary.
fn enroll(datacenters: &[&TestCluster], acl: &Value) -> Vec<EnrolledSite> {
    let mut sites: Vec<EnrolledSite> = Vec::new();
    for consul in datacenters {
        let name = consul.datacenter().to_owned();
        let mut server = beside(consul, 0, acl);
        match sites.first() {
            None => server = initialized(server),
            Some(primary) => {
                let invitation = invite(&primary.server, &format!("-datacenter={name}"));
                step("join the WAN", || server.join("-wan", &invitation));
                server.start();
                let is_complete = || Ok(!server.path("data/setup.json").exists());
                eventually("the setup is complete", LIMIT, is_complete).unwrap();
            }
        }
        let client = joined(beside(consul, 1, acl), &invite(&server, "-client"));
        Api(consul.http(1), ROOT).put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80}));
        sites.push(EnrolledSite { name, server, client });
    }
    for site in &sites {
        wait("both agents run", || contains(&site.server.run_as_root("status")?, &["Running agents of Tribune: 2"]));
    }
    sites
}

fn with_acls() -> Value {
    json!({"tokens": {"agent_recovery": "recovery", "replication": ROOT}})
}

fn start_without_acls(name: &str) -> TestCluster {
    let mut configuration = long_election_timeout();
    configuration["primary_datacenter"] = json!("dc1");
    let settings = ClusterSettings {
        program: consul(),
        datacenter: name.to_owned(),
        label: name.to_owned(),
        servers: 1,
        clients: 1,
        federated: true,
        configuration,
        ..Default::default()
    };
    let consul = TestCluster::start_with(settings).unwrap();
    Api(consul.http(0), "").wait_for("/v1/health/state/passing", has_length(2));
    consul
}

fn start_pair_without_acls() -> [TestCluster; 2] {
    let pair = ["dc1", "dc2"].map(start_without_acls);
    let primary = pair[0].location(0);
    let join = format!("/v1/agent/join/{}:{}?wan=1", primary.host.address, primary.ports.serf_wan);
    Api(pair[1].http(0), "").put(&join, &Value::Null);
    for consul in &pair {
        Api(consul.http(0), "").wait_for("/v1/catalog/datacenters", has_length(2));
    }
    pair
}

fn request(api: Api, method: &str, target: &str, body: &str) -> Result<Value> {
    let response = api.try_send(method, target, body)?;
    ensure!(response.status == 200, "{method} {target}: {} {}", response.status, response.text());
    Ok(response.json().unwrap_or_default())
}

fn resolve_web(from: &EnrolledSite, to: &str) -> Result<ResponseCode> {
    let response = DnsProbe::new(from.client.dns()).query(&format!("web.service.{to}.consul."), RecordType::A)?;
    Ok(response.metadata.response_code)
}

/// A client in one datacenter that holds a lock in another, and writes keys there.
struct RemoteClient<'a> {
    from: &'a EnrolledSite,
    to: &'a EnrolledSite,
    session: String,
    /// The number of keys that have been acknowledged.
    rounds: AtomicUsize,
}

impl<'a> RemoteClient<'a> {
    fn new(from: &'a EnrolledSite, to: &'a EnrolledSite) -> Self {
        let scope = format!("dc={}", to.name);
        let session = json!({"Node": to.server.name, "TTL": "60s"});
        // Consul creates a session in another datacenter only for the clients of a server.
        let created = Api(from.server.http(), ROOT).put(&format!("/v1/session/create?{scope}"), &session);
        let session = created["ID"].as_str().unwrap().to_owned();
        assert_eq!(from.api().put(&format!("/v1/kv/lock/{}?{scope}&acquire={session}", from.name), &json!(1)), true);
        from.api().wait_for(&format!("/v1/health/service/web?{scope}"), has_length(1));
        Self { from, to, session, rounds: AtomicUsize::new(0) }
    }

    fn write(&self, is_over: &AtomicBool, has_acls: bool) -> Result<()> {
        let Self { from, to, session, rounds } = self;
        while !is_over.load(Ordering::Acquire) {
            let round = rounds.load(Ordering::Relaxed);
            let key = format!("/v1/kv/from/{}/{round}?dc={}", from.name, to.name);
            request(from.api(), "PUT", &key, "1")?;
            request(from.api(), "GET", &key, "")?;
            request(from.api(), "PUT", &format!("/v1/session/renew/{session}?dc={}", to.name), "")?;
            let name = format!("{}-{}-{round}", from.name, to.name);
            let node = json!({"Datacenter": to.name, "Node": name, "Address": "192.0.2.1"});
            request(from.api(), "PUT", "/v1/catalog/register", &node.to_string())?;
            if has_acls && to.name == "dc1" {
                request(from.api(), "PUT", "/v1/acl/role", &json!({"Name": name}).to_string())?;
            }
            rounds.fetch_add(1, Ordering::Relaxed);
            thread::sleep(ROUND_PAUSE);
        }
        Ok(())
    }

    /// Reads on its own thread, because the writes are held while the reads matter most.
    fn read(&self, is_over: &AtomicBool) -> Result<()> {
        let Self { from, to, session, .. } = self;
        while !is_over.load(Ordering::Acquire) {
            let lock = request(from.api(), "GET", &format!("/v1/kv/lock/{}?dc={}&consistent", from.name, to.name), "")?;
            ensure!(lock[0]["Session"] == **session, "the lock is lost: {lock}");
            let found = request(from.api(), "GET", &format!("/v1/health/service/web?dc={}", to.name), "")?;
            ensure!(has_length(1)(&found), "web is {found}");
            let code = resolve_web(from, &to.name)?;
            ensure!(code == ResponseCode::NoError, "DNS responded with {code}");
            thread::sleep(ROUND_PAUSE);
        }
        Ok(())
    }

    fn assert_nothing_is_lost(&self, primary: &EnrolledSite, has_acls: bool) {
        let Self { from, to, .. } = self;
        let rounds = self.rounds.load(Ordering::Relaxed);
        let count = |api: Api, target: &str, text: &str| api.get(target).to_string().matches(text).count();
        let name = format!("\"{}-{}-", from.name, to.name);
        assert_eq!(count(to.api(), &format!("/v1/kv/from/{}/?keys", from.name), "from/"), rounds, "{name}");
        assert_eq!(count(to.api(), "/v1/catalog/nodes", &name), rounds, "{name}");
        if has_acls && to.name == primary.name {
            assert_eq!(count(primary.api(), "/v1/acl/roles", &name), rounds, "{name}");
        }
    }
}

/// Runs takeover commands while each datacenter uses each other one, and asserts that no client notices.
fn switch_under_load(sites: &[EnrolledSite], has_acls: bool, commands: &[&str]) {
    let mut clients = Vec::new();
    for from in sites {
        clients.extend(sites.iter().filter(|to| to.name != from.name).map(|to| RemoteClient::new(from, to)));
    }
    let is_over = AtomicBool::new(false);
    let failures: Vec<String> = thread::scope(|scope| {
        let stop = SetOnDrop(&is_over);
        let mut threads = Vec::new();
        for client in &clients {
            threads.push((client, scope.spawn(|| client.write(&is_over, has_acls))));
            threads.push((client, scope.spawn(|| client.read(&is_over))));
        }
        for command in commands {
            take_over(&sites[0], has_acls, command).unwrap();
            let expected = if matches!(*command, "check" | "undo") { "Consul" } else { "Tribune" };
            assert!(sites.iter().all(|site| site.registry() == expected), "{command}");

            let goals: Vec<_> = clients.iter().map(|it| it.rounds.load(Ordering::Relaxed) + 2).collect();
            let has_failed = || threads.iter().any(|(_, thread)| thread.is_finished());
            let has_written =
                || clients.iter().zip(&goals).all(|(it, goal)| it.rounds.load(Ordering::Relaxed) >= *goal);
            eventually("two more rounds", LIMIT, || Ok(has_written() || has_failed())).unwrap();
            if has_failed() {
                break;
            }
        }
        drop(stop);
        let describe =
            |client: &RemoteClient<'_>, error| format!("{} to {}: {error:#}", client.from.name, client.to.name);
        threads.into_iter().filter_map(|(it, thread)| Some(describe(it, thread.join().unwrap().err()?))).collect()
    });
    assert!(failures.is_empty(), "{failures:#?}");
    for client in &clients {
        client.assert_nothing_is_lost(&sites[0], has_acls);
        client.from.api().put(&format!("/v1/session/destroy/{}?dc={}", client.session, client.to.name), &Value::Null);
    }
}

/// Runs a takeover command as the guide does: with Consul's management token, or else as root.
fn take_over(site: &EnrolledSite, has_acls: bool, command: &str) -> Result<String> {
    let command = format!("takeover {command}");
    let result = if has_acls { site.server.with_token(ROOT).run(&command) } else { site.server.run_as_root(&command) };
    println!("$ tribune {command}\n{result:?}");
    result
}

#[track_caller]
fn assert_fails(result: Result<String>, texts: &[&str]) {
    contains(&format!("{:#}", result.unwrap_err()), texts).unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn one_command_switches_three_datacenters_with_acls() {
    let primary = Site::start(1);
    let others = ["dc2", "dc3"].map(|name| Site::start_secondary(name, &primary));
    let sites = enroll(&[&primary.consul, &others[0].consul, &others[1].consul], &with_acls());
    switch_under_load(&sites, true, &["run", "undo", "run", "finish"]);
    drop((primary, others));
    for site in &sites {
        wait("the status is healthy", || site.server.run_as_root("status").map(drop));
        assert!(has_length(3)(&site.api().get("/v1/catalog/datacenters")));
    }
    take_over(&sites[0], true, "finish").unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn root_switches_two_datacenters_without_acls() {
    let pair = start_pair_without_acls();
    let mut sites = enroll(&[&pair[0], &pair[1]], &json!({"default_policy": "allow"}));
    // Nothing that the invitation has left may be only in memory.
    for site in &mut sites {
        site.server.stop();
        site.server.start();
    }
    wait("the servers are back", || take_over(&sites[0], false, "check").map(drop));
    assert_fails(take_over(&sites[1], false, "run"), &["on a server of the primary, dc1"]);
    switch_under_load(&sites, false, &["run", "undo", "run", "finish"]);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_failure_anywhere_switches_nothing_and_only_root_commands_a_secondary() {
    let pair = start_pair_without_acls();
    let mut sites = enroll(&[&pair[0], &pair[1]], &json!({"default_policy": "allow"}));
    sites[1].client.stop();
    assert_fails(take_over(&sites[0], false, "run"), &["dc2: ", "Consul is in charge of dc1, dc2."]);
    assert_fails(take_over(&sites[0], false, "run -datacenter=dc1"), &["-accept=remote-writes"]);
    sites[1].client.start();
    wait("the host is back", || take_over(&sites[0], false, "check").map(drop));

    let [primary, secondary] = &sites[..] else { unreachable!() };
    let output = take_over(primary, false, "run -datacenter=dc2").unwrap();
    contains(&output, &["Consul is in charge of dc1. Tribune is in charge of dc2."]).unwrap();
    wait("nothing is to be replicated", || secondary.server.run_as_root("status").map(drop));
    // Anybody may switch a datacenter whose Consul has no ACLs, but not one that Tribune is in charge of.
    assert_fails(primary.server.agent().run("takeover undo"), &["403"]);
    assert_fails(take_over(primary, false, "finish"), &["Consul is in charge of dc1"]);
    let upward = Api(secondary.server.http(), "").try_send("PUT", "/v1/tribune/takeover/run?dc=dc1", "").unwrap();
    assert_eq!(upward.status, 403);
    let manager = secondary.server.operator();
    assert_fails(manager.ok("PUT", "/v1/tribune/takeover/run?dc=dc1", &Value::Null).map(|_| String::new()), &["only"]);

    take_over(primary, false, "undo").unwrap();
    take_over(primary, false, "run -datacenter=dc2").unwrap();
    contains(&take_over(primary, false, "run").unwrap(), &["Tribune is in charge of dc1, dc2."]).unwrap();
    primary.api().put("/v1/kv/a?dc=dc2", &json!(1));
    assert_eq!(secondary.api().get("/v1/kv/a?raw"), 1);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_staged_migration_fails_the_writes_that_it_would_lose() {
    let dc1 = Site::start(1);
    let dc2 = Site::start_secondary("dc2", &dc1);
    let sites = enroll(&[&dc1.consul, &dc2.consul], &with_acls());
    let [primary, secondary] = &sites[..] else { unreachable!() };
    secondary.api().put("/v1/kv/a", &json!(1));
    take_over(primary, true, "run -datacenter=dc2").unwrap();

    // The secondary reaches the primary through its own idle Consul.
    assert_eq!(secondary.api().get("/v1/catalog/datacenters"), json!(["dc2", "dc1"]));
    secondary.api().put("/v1/kv/b?dc=dc1", &json!(2));
    assert_eq!(dc1.consul_api(0).get("/v1/kv/b?raw"), 2);
    secondary.api().put("/v1/acl/policy", &json!({"Name": "upward"}));
    dc1.consul_api(0).get("/v1/acl/policy/name/upward");
    primary.api().put("/v1/acl/policy", &json!({"Name": "downward"}));
    secondary.api().wait_for("/v1/acl/policy/name/downward", Value::is_object);
    assert_eq!(resolve_web(secondary, "dc1").unwrap(), ResponseCode::NoError);

    // Consul does not know the token of a host, and now hides everything from the anonymous one.
    primary.api().put("/v1/acl/token/00000000-0000-0000-0000-000000000002", &json!({"Policies": []}));
    let hidden = || resolve_web(secondary, "dc1").unwrap();
    eventually("the name is hidden", LIMIT, || Ok(hidden() != ResponseCode::NoError)).unwrap();
    assert_eq!(hidden(), ResponseCode::ServFail);

    assert_eq!(primary.api().get("/v1/kv/a?dc=dc2&raw"), 1);
    let refusal = primary.api().try_send("PUT", "/v1/kv/a?dc=dc2", "3").unwrap();
    assert_eq!(refusal.status, 503, "{}", refusal.text());
    assert!(refusal.text().contains("was not sent: Tribune is in charge of dc2"), "{}", refusal.text());
    assert_eq!(dc2.consul_api(0).get("/v1/kv/a?raw"), 1);
}
