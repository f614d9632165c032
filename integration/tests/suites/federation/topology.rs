//! Hubs with spokes that do not reach each other, and edges that can only dial out.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, UNREACHABLE, contains, has_header};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, report_measurement, step, timing, wait};
use tribune_integration::{Federation, FederationSettings, Member, eventually};

use super::lab::{Lab, acls, defaults, single};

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

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_server_without_wan_access_fails_no_request_and_status_names_it() {
    let lab = Lab::invite([single("dc1"), Member::new("dc2", 3, 1)]);
    let [primary] = lab.operators();
    let token = lab.management_token(0);
    let agents: Vec<Agent> = lab.agents(1).iter().map(|agent| agent.with_secret(&token)).collect();
    // The leader also replicates the ACLs.
    let leader = step("find the leader", || lab.dc(1).wait_leader());
    step("block it", || lab.isolate_server(1, leader));
    let problem = format!("Server {} cannot connect to dc1", lab.dc(1).name(leader));
    for agent in &agents {
        wait("status names the server", || contains(&agent.try_run("status")?.1, &[&problem]));
    }

    step("register", || primary.register("web", "10.1.0.1"));
    let new = step("create a token", || primary.create_token("new", r#"node_prefix "" { policy = "read" }"#));
    for agent in &agents {
        wait("the change arrives", || {
            agent.accepts(&new).and_then(|()| agent.resolves("web.service.dc1", &["10.1.0.1"]))
        });
    }
    hold("no request fails", 8, || {
        for agent in &agents {
            agent.finds("/v1/health/service/web?dc=dc1", &["10.1.0.1"])?;
            agent.ok("PUT", "/v1/kv/key?dc=dc1", &json!(1))?;
            has_header(&agent.finds("/v1/health/service/web?dc=_all", &["10.1.0.1"])?, UNREACHABLE, None)?;
        }
        Ok(())
    });

    step("open the firewall", || lab.heal());
    wait("the server connects directly again", || {
        step("still no request fails", || agents[leader].ok("PUT", "/v1/kv/key?dc=dc1", &json!(2)));
        let report = agents[0].run("status")?;
        ensure!(!report.contains(&problem), "{report}");
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn every_server_of_a_hub_names_the_one_that_an_outbound_only_edge_does_not_reach() {
    let lab = Lab::invite([Member::new("hub", 3, 0), single("edge")]);
    let agents = lab.managed_agents(0);
    step("close the way into the edge", || lab.cut_one_way(0, 1));
    step("keep the edge from one server", || lab.isolate_server(0, 2));
    wait("that server has a fault", || agents[2].reports(&["edge has been unreachable"]));
    let problem = format!("Server {} cannot reach edge", lab.dc(0).name(2));
    for agent in &agents[..2] {
        wait("the others use a tunnel", || agent.shows("edge", "State", "inbound only"));
        wait("their status names it", || contains(&agent.run("status")?, &[&problem, "outbound-only"]));
    }
    let [_, edge] = lab.operators();
    let listed = step("list the servers at the edge", || edge.get("/v1/agent/members?wan=1")).text();
    assert!(listed.contains(lab.dc(0).name(2).as_str()) && !listed.contains("findings"), "{listed}");

    step("let the edge reach that server", || lab.heal().and_then(|()| lab.cut_one_way(0, 1)));
    for agent in &agents {
        wait("the warning ends", || {
            let report = agent.run("status")?;
            ensure!(!report.contains(&problem), "{report}");
            Ok(())
        });
    }
}

/// Measures the traffic and memory of a large federation. `TRIBUNE_TEST_SITES` is the number of datacenters,
/// and `TRIBUNE_TEST_MESH` turns the hubs off.
#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_cost_of_sites_around_two_hubs_is_measured() {
    let count = std::env::var("TRIBUNE_TEST_SITES").map_or(5, |text| text.parse().unwrap());
    let hubs = if std::env::var_os("TRIBUNE_TEST_MESH").is_some() { vec![] } else { vec!["site-0", "site-1"] };
    let spoke = json!({"federation": {"via": hubs}});
    let site = |number: usize| match number {
        0 | 1 => single(&format!("site-{number}")),
        _ => single(&format!("site-{number}")).configured(&spoke),
    };
    let settings = FederationSettings::linked((0..count).map(site).collect());
    let mut federation = step("invite the datacenters", || Federation::invite(&settings));
    let token = step("read the token", || federation.dc(0).management_token());
    let agents: Vec<Agent> = federation.dcs().iter().map(|dc| Agent::new(dc, 0).with_secret(&token)).collect();
    let last = count - 1;
    let all_reach_the_last = || {
        let reaches = || Ok(agents.iter().all(|agent| agent.reaches(&format!("site-{last}")).is_ok()));
        eventually("all datacenters reach the last", Duration::from_secs(300), reaches).unwrap();
    };
    all_reach_the_last();

    let traffic = |federation: &Federation| -> u64 {
        (0..count).map(|number| federation.traffic(number)).map(|links| links.to_target + links.from_target).sum()
    };
    let idle = |seconds| hold("the links are idle", seconds, || Ok(()));
    let seconds = if count > 5 { 60 } else { 5 };
    idle(seconds / 2);
    let start = traffic(&federation);
    idle(seconds);
    let after_idling = traffic(&federation);
    let per_minute = (after_idling - start) * 60 / seconds;
    report_measurement("idle bytes per minute and datacenter", per_minute / count as u64, "none");
    for (role, number) in [("hub", 0), ("spoke", last)] {
        let status = std::fs::read_to_string(format!("/proc/{}/status", federation.dc(number).node(0).pid())).unwrap();
        let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap().trim();
        report_measurement(&format!("anonymous memory of a {role}"), memory, "none");
    }

    let restarted = Instant::now();
    step("restart a datacenter", || federation.dc_mut(last).kill(0));
    step("start it", || federation.dc_mut(last).node_mut(0).relaunch());
    wait("it is back", || agents[2].reaches(&format!("site-{last}")));
    timing("return of a restarted datacenter", restarted.elapsed(), "none");
    idle(seconds / 4);
    let background = per_minute * restarted.elapsed().as_secs() / 60;
    let cost = (traffic(&federation) - after_idling).saturating_sub(background);
    report_measurement("bytes for one restart, in all", cost, "none");
    all_reach_the_last();
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_invited_datacenter_links_directly_to_those_with_an_external_pki() {
    let mut lab = Lab::start_with_pki([single("dc1"), single("dc2")], &acls(Some("dc1")));
    let [dc1, dc2] = lab.servers();
    wait("dc2 has an instance", || dc2.register("web", "10.2.0.1"));
    wait("dc2 is trusted", || dc1.shows("dc2", "Trust", "trusted"));
    let printed = step("invite dc3", || dc1.run("invite -datacenter=dc3"));
    let invitation = printed.split_whitespace().max_by_key(|word| word.len()).unwrap();
    let invited = Machine::new("dc3").federated(invitation);
    let dc3 = invited.operator();
    wait("dc3 links to dc2", || dc3.shows("dc2", "State", "direct"));

    lab.kill(0);
    wait("dc3 has lost the primary", || dc3.shows("dc1", "State", "unreachable"));
    wait("it still reads dc2", || dc3.finds("/v1/health/service/web?dc=dc2", &["10.2.0.1"]).map(drop));
}
