//! Two server rooms and a tie-breaker, on hosts that are set up by invitation.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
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
