//! Hubs with spokes that do not reach each other, and edges that can only dial out.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::Member;

use crate::wan_acceptance::agent::Agent;
use crate::wan_acceptance::lab::{Lab, defaults, single};
use crate::wan_acceptance::step::{hold, report_measurement, step, timing, wait};

/// The status code for `alive`.
const ALIVE: u64 = 1;

/// Checks that each agent sees this many WAN members, all alive.
fn all_are_alive(agents: &[Agent], count: usize) -> Result<()> {
    for agent in agents {
        let members = agent.get("/v1/agent/members?wan=1")?.json()?;
        let alive = members.as_array().into_iter().flatten().filter(|member| member["Status"] == ALIVE);
        ensure!(alive.count() == count, "{agent:?} sees {members}");
    }
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn spokes_with_via_dial_only_the_hub() {
    const ALL: &[&str] = &["a", "b", "c", "hub", "plain"];
    let spoke = |name| single(name).configured(&json!({"federation": {"via": ["hub"]}}));
    let started = Instant::now();
    let mut lab =
        Lab::start([Member::new("hub", 3, 0), spoke("a"), spoke("b"), spoke("c"), single("plain")], &defaults());
    let agents: [Agent; 5] = lab.servers();
    let [_, a, b, _, plain] = &agents;
    wait("all discover each other", || agents.iter().try_for_each(|agent| agent.lists(ALL)));

    timing("discovery of five datacenters, including their start", started.elapsed(), "15 s");
    for (from, to) in [(a, "b"), (b, "plain"), (plain, "a")] {
        wait("the hub relays", || from.shows(to, "State", "relayed via hub"));
    }
    wait("all members are alive", || all_are_alive(&agents, 7));
    hold("they stay alive", 15, || all_are_alive(&agents, 7));
    wait("all is well in a spoke", || a.run("status").map(drop));
    for (spoke, other) in (1..4).flat_map(|spoke| (1..5).map(move |other| (spoke, other))).filter(|(a, b)| a != b) {
        assert_eq!((lab.dials(spoke, other), lab.dials(other, spoke)), (0, 0), "dials between {spoke} and {other}");
    }

    lab.kill(2);
    wait("a spoke learns of a failure from the hub", || a.shows("b", "State", "unreachable"));
    lab.restart(2, &defaults());
    wait("and of the recovery", || a.reaches("b").and_then(|()| all_are_alive(&agents, 7)));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn relays_and_reverse_tunnels_need_no_configuration() {
    let mut lab = Lab::start([single("hub"), single("a"), single("b")], &defaults());
    let agents: [Agent; 3] = lab.servers();
    let [hub, a, b] = &agents;
    step("separate the spokes", || lab.cut(1, 2));
    timing(
        "switch to a relay",
        wait("the hub relays", || a.reaches("b").and_then(|()| b.reaches("a"))),
        "a few seconds",
    );
    wait("the state says so", || a.shows("b", "State", "relayed via hub"));

    // A link that has worked before backs off gradually, over several minutes.
    lab.restart(1, &defaults());
    wait("all members are alive", || all_are_alive(&agents, 3).and_then(|()| a.shows("b", "State", "relayed via hub")));
    hold("they stay alive", 10, || all_are_alive(&agents, 3));

    let before = lab.dials(1, 2);
    hold("the relay keeps working", 20, || all_are_alive(&agents, 3).and_then(|()| a.reaches("b")));
    let dials = lab.dials(1, 2) - before;
    report_measurement("direct dials of a relayed spoke in 20 s", dials, "1 in 5 min");
    assert!(dials <= 1, "the spoke keeps dialing: {dials} times");
    wait("all is well in a spoke", || a.run("status").map(drop));

    step("close the way into one spoke", || lab.cut_one_way(0, 1));
    for (number, description) in [(1, "edge"), (0, "hub")] {
        lab.restart(number, &defaults());
        let took = wait("the hub reaches the outbound-only edge", || hub.reaches("a"));
        timing(&format!("hub reaches an outbound-only edge after the {description} starts"), took, "5 s");
        wait("the state says so", || hub.shows("a", "State", "inbound only"));
        wait("the other spoke reaches it too", || b.reaches("a"));
    }
    step("a write arrives there", || b.ok("PUT", "/v1/kv/from-b?dc=a", &json!(1)).and_then(|_| a.get("/v1/kv/from-b")));
    wait("all members are alive", || all_are_alive(&agents, 3));
}
