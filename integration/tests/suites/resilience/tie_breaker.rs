//! Two server rooms and a tie-breaker, on hosts that are set up by invitation.

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::BlockedPort;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

/// Longer than the stabilization time, after which Autopilot would remove a failed server.
const OUTAGE_SECONDS: u64 = 15;
const VERIFIED_SERVERS_FILE: &str = "data/serf/servers.json";

fn in_zone(name: &str, zone: &str) -> Machine {
    Machine::new(name).configured(&json!({"locality": {"zone": zone}}))
}

fn write(agent: &Agent, key: &str) -> Result<()> {
    agent.ok("PUT", &format!("/v1/kv/{key}"), &json!(1)).map(drop)
}

/// Returns the sum of the series of a metric that have this text in their labels.
fn count(agent: &Agent, metric: &str, label: &str) -> f64 {
    let text = step("read the metrics", || agent.get("/v1/agent/metrics?format=prometheus")).text();
    let series = text.lines().filter(|line| line.starts_with(metric) && line.contains(label));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

fn key_requests(server: &Agent) -> f64 {
    count(server, "consul_api_http_count", "v1_kv_")
}

fn is_led_from(agent: &Agent, room: &[Machine]) -> Result<()> {
    let leader = agent.get("/v1/status/leader")?.json()?;
    ensure!(room.iter().any(|server| leader == server.rpc().to_string()), "the leader is {leader}");
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn either_room_can_fail_even_if_only_the_tie_breaker_has_a_write() {
    let first = in_zone("a1", "a").initialized();
    let token = first.management_token();
    let second = in_zone("a2", "a").joined(&first.invite("-server"));
    let mut room_b = ["b1", "b2"].map(|name| in_zone(name, "b").joined(&first.invite("-server")));
    let warnings = ["if zone a fails, which has 2 of 4 voters", "if zone b fails", "tie_breaker = true"];
    wait("status warns of both rooms", || contains(&first.operator().run("status")?, &warnings));

    let third = in_zone("t", "c").configured(&json!({"tie_breaker": true})).joined(&first.invite("-server"));
    let tie_breaker = third.with_token(&token);
    wait("status shows the tie-breaker, and no warning", || {
        let status = first.operator().run("status")?;
        ensure!(!status.contains("loses quorum"), "{status}");
        contains(&status, &[" t tie-breaker "])
    });

    let host = Machine::new("client").joined(&first.invite("-client"));
    let client = host.with_token(&token);
    // A starting agent uses whichever servers it has verified so far, and then saves their list.
    wait("the client has verified all servers", || {
        let saved = fs::read_to_string(host.path(VERIFIED_SERVERS_FILE))?;
        contains(&saved, &["\"a1\"", "\"a2\"", "\"b1\"", "\"b2\""])
    });
    for _ in 0..50 {
        step("write", || write(&client, "before"));
        step("read", || client.get("/v1/kv/before?stale"));
    }
    assert_eq!(key_requests(&tie_breaker), 0.0, "the client agent has used the tie-breaker");

    let mut room_a = [first, second];
    room_b.iter_mut().for_each(Machine::kill);
    wait("writes work without room b", || write(&client, "only-copy"));
    wait("the failures are noticed", || tie_breaker.reports(&["Server b1 failed", "Server b2 failed"]));
    hold("room b keeps its votes", OUTAGE_SECONDS, || room_a[0].has_voters(5));

    // Room b lacks the write, so only the tie-breaker can win.
    let transfers = || count(&tie_breaker, "consul_tribune_raft_leadership_yielded", "tie_breaker");
    let before = transfers();
    room_a.iter_mut().for_each(Machine::kill);
    wait("with no other server, agents use it", || client.get("/v1/kv/only-copy?stale").map(drop));
    assert!(key_requests(&tie_breaker) > 0.0);
    room_b.iter_mut().for_each(Machine::start);
    wait("room b leads", || is_led_from(&tie_breaker, &room_b));
    wait("the tie-breaker has handed leadership on", || {
        ensure!(transfers() > before);
        Ok(())
    });
    wait("writes work without room a", || write(&client, "without-a"));
    step("the write has survived", || client.get("/v1/kv/only-copy?consistent"));

    // Now the room with the leader fails.
    room_a.iter_mut().for_each(Machine::start);
    wait("all servers are healthy", || tie_breaker.run("status").map(drop));
    step("write", || write(&client, "last"));
    room_b.iter_mut().for_each(Machine::kill);
    wait("room a leads", || is_led_from(&tie_breaker, &room_a));
    wait("writes resume", || write(&client, "after"));
    for key in ["before", "only-copy", "without-a", "last"] {
        step(key, || client.get(&format!("/v1/kv/{key}?consistent")));
    }
}

/// Drops the gossip between two groups of hosts, in both directions.
pub(super) fn block_gossip(one: &[&Machine], other: &[&Machine]) -> Result<Vec<BlockedPort>> {
    let mut rules = Vec::new();
    for (from, to) in [(one, other), (other, one)] {
        let sources: Vec<Ipv4Addr> = from.iter().map(|host| host.address).collect();
        for host in to {
            rules.push(BlockedPort::new(&sources, &[host.gossip()])?);
            rules.push(BlockedPort::udp(&sources, &[host.gossip()])?);
        }
    }
    Ok(rules)
}

/// Cuts two rooms, each of which is its server and its hosts, from each other.
fn cut_rooms(one: &[&Machine], other: &[&Machine]) -> Result<Vec<BlockedPort>> {
    let mut rules = block_gossip(one, other)?;
    for (from, to) in [(one, other), (other, one)] {
        let sources: Vec<Ipv4Addr> = from.iter().map(|host| host.address).collect();
        rules.push(BlockedPort::new(&sources, &[to[0].rpc()])?);
    }
    Ok(rules)
}

/// Checks that DNS and a stale read at a host return the instances of exactly these hosts.
fn discovers(agent: &Agent, service: &str, hosts: &[&Machine]) -> Result<()> {
    let mut expected: Vec<String> = hosts.iter().map(|host| host.address.to_string()).collect();
    expected.sort();
    let resolved = agent.addresses(&format!("{service}.service"))?;
    ensure!(resolved == expected, "DNS has {resolved:?} instead of {expected:?}");
    let instances = agent.get(&format!("/v1/health/service/{service}?passing&stale"))?.json()?;
    let addresses = instances.as_array().into_iter().flatten().filter_map(|it| it["Node"]["Address"].as_str());
    let mut listed: Vec<&str> = addresses.collect();
    listed.sort_unstable();
    ensure!(listed == expected, "HTTP has {listed:?} instead of {expected:?}");
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn rooms_that_reach_only_the_tie_breaker_get_their_own_instances() {
    let server_a = in_zone("a", "a").initialized();
    let token = server_a.management_token();
    let mut server_b = in_zone("b", "b").joined(&server_a.invite("-server"));
    let _third = in_zone("t", "c").configured(&json!({"tie_breaker": true})).joined(&server_a.invite("-server"));
    let [host_a, host_b] = ["host-a", "host-b"].map(|name| Machine::new(name).joined(&server_a.invite("-client")));
    let [in_a, in_b] = [&host_a, &host_b].map(|host| host.with_token(&token));
    wait("all vote", || server_a.has_voters(3));
    for (agent, service) in [(&in_a, "web"), (&in_b, "web"), (&in_b, "db")] {
        step("register", || agent.ok("PUT", "/v1/agent/service/register", &json!({"Name": service})));
    }
    let is_whole = || [&in_a, &in_b].into_iter().try_for_each(|agent| discovers(agent, "web", &[&host_a, &host_b]));
    wait("both rooms have all instances", is_whole);
    step("room a leads", || is_led_from(&in_a, std::slice::from_ref(&server_a)));

    let cut = step("cut the rooms", || cut_rooms(&[&server_a, &host_a], &[&server_b, &host_b]));
    let has_own_instances = || {
        discovers(&in_a, "web", &[&host_a])?;
        discovers(&in_b, "web", &[&host_b])?;
        discovers(&in_b, "db", &[&host_b])
    };
    wait("each room has its own instances", has_own_instances);
    hold("it keeps them", 10, has_own_instances);
    step("a default read fails as in a full partition", || in_b.fails("GET", "/v1/health/service/web", 500, "leader"));
    for agent in [&in_a, &in_b] {
        wait("both rooms can write", || write(agent, "cut"));
    }

    // The log is newer than the copy of `db` with which the server returns, and must still not be preferred.
    server_b.kill();
    wait("without its server, the room has the leader's view", || discovers(&in_b, "db", &[]));
    server_b.start();
    wait("it has its own instances again", has_own_instances);

    drop(cut);
    wait("both rooms have all instances again", || {
        step("no room loses its own meanwhile", || discovers(&in_b, "db", &[&host_b]));
        is_whole()
    });
    wait("default reads work again", || in_b.get("/v1/health/service/web").map(drop));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_tie_breaker_can_found_a_datacenter_but_cannot_be_a_client() {
    let setting = json!({"tie_breaker": true});
    let first = in_zone("t", "c").configured(&setting).initialized();
    let operator = first.operator();
    wait("it leads while it is alone", || contains(&operator.run("status")?, &["leader (tie-breaker)"]));
    let client = Machine::new("client").configured(&setting);
    step("a client is refused", || client.is_refused("", &first.invite("-client"), "is for servers only"));

    let rooms = ["a", "b"].map(|zone| in_zone(zone, zone).joined(&first.invite("-server")));
    wait("all vote", || first.has_voters(3));
    wait("a room leads", || is_led_from(&operator, &rooms));

    // A reload applies a new zone, and reports that the role needs a restart.
    let first = first.configured(&json!({"locality": {"zone": "a"}, "tie_breaker": false}));
    step("reload", || operator.try_run("reload"));
    let expected = ["if zone a fails, which has 2 of 3 voters", "could not apply these changed keys: tie_breaker"];
    wait("status has both", || contains(&first.operator().run("status")?, &expected));
}
