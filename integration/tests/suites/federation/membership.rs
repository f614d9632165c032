//! A datacenter is known until an operator removes it.

use anyhow::ensure;
use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::agent::{Agent, NO_SERVER, UNREACHABLE, contains, has_header};
use tribune_integration::step::{hold, step, timing, wait};
use tribune_integration::{LinkCondition, Member, long_election_timeout};

use super::lab::{Lab, defaults, single};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_unreachable_datacenter_is_remembered_across_a_restart_and_a_long_partition() {
    const ALL: &[&str] = &["dc3", "edge", "hub"];
    let members = [Member::new("hub", 3, 0), Member::new("edge", 3, 1), single("dc3")];
    let mut lab = Lab::start(members, &json!({"reconnect_timeout_wan": "5s"}));
    let [hub, edge] = lab.servers();
    let agents = lab.agents(1);
    step("create a query", || edge.create_query("web", &json!({"Datacenters": ["hub", "dc3"]})));
    hold("all datacenters are listed", 3, || edge.lists(ALL));

    step("isolate the edge", || lab.isolate(1));
    hold("they stay listed beyond reconnect_timeout_wan", 20, || edge.lists(ALL).and_then(|()| hub.lists(ALL)));
    step("heal", || lab.heal());
    let took = wait("three servers rejoin", || agents.iter().try_for_each(|agent| agent.reaches("hub")));
    timing("rejoin of three servers after a long partition", took, "35 s");

    step("isolate the edge again", || lab.isolate(1));
    // The edge follows the hub for its query, so it would have cached an earlier service.
    step("register a service", || hub.register("web", "10.1.0.1"));
    lab.restart(1, &defaults());
    step("the edge forms during the partition", || lab.dc_mut(1).wait_formed());
    for agent in &agents {
        step("the datacenters are listed after the restart", || agent.lists(ALL));
        wait("a read fails as unreachable", || agent.fails("GET", "/v1/catalog/nodes?dc=hub", 500, NO_SERVER));
        step("DNS returns SERVFAIL with error 22", || agent.cannot_resolve("web.service.hub"));
        step("an unknown name has no path", || {
            agent.fails("GET", "/v1/catalog/nodes?dc=x", 500, "No path to datacenter")
        });
        step("an unknown name is NXDOMAIN", || agent.denies_name("web.service.x"));
        wait("an empty query result names the unreachable datacenters", || {
            has_header(&agent.finds("/v1/query/web/execute", &[])?, UNREACHABLE, Some("hub,dc3"))
        });
    }
    wait("the hub is unreachable", || edge.shows("hub", "State", "unreachable"));
    wait("status reports the partition", || edge.reports(&["hub", "unreachable"]));
    wait("two unreachable datacenters are one problem", || {
        let status = edge.get("/v1/tribune/datacenters")?.json()?;
        ensure!(status["Problems"].as_array().map(Vec::len) == Some(1), "{status}");
        Ok(())
    });

    step("heal", || lab.heal());
    let took = wait("DNS recovers", || agents.iter().try_for_each(|it| it.resolves("web.service.hub", &["10.1.0.1"])));
    timing("rejoin after a restart during a partition", took, "35 s");
    wait("all is well", || edge.run("status").map(drop));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_removed_datacenter_is_banned_and_one_that_was_forced_to_leave_stays() {
    const ALL: &[&str] = &["hub", "shop", "witness"];
    let mut lab = Lab::start_with_pki([single("hub"), single("witness"), single("shop")], &defaults());
    let [hub, witness, shop] = lab.servers();
    let both_list = |names: &[&str]| hub.lists(names).and_then(|()| witness.lists(names));

    step("remove a live datacenter", || hub.run("federation remove shop"));
    wait("it is removed everywhere", || both_list(&["hub", "witness"]));
    wait("its name is unknown", || witness.denies_name("consul.service.shop"));
    wait("it learns that it was removed", || super::links::is_rejected(&shop, "hub", &["was removed"]));
    hold("it stays out", 5, || {
        ensure!(shop.reaches("hub").is_err() && shop.reaches("witness").is_err(), "its requests are served");
        both_list(&["hub", "witness"])
    });
    step("admit it in another datacenter", || witness.run("federation add shop"));
    wait("it returns", || both_list(ALL).and_then(|()| shop.reaches("hub")).and_then(|()| witness.reaches("shop")));

    let force_leave = "force-leave -wan shop-server-0.shop";
    step("force-leave reports no effect on a live member", || {
        let (code, output) = hub.try_run(force_leave)?;
        ensure!(code == Some(1), "{code:?}: {output}");
        contains(&output, &["no effect"])
    });
    hold("the live member stays", 2, || both_list(ALL));
    lab.kill(2);
    wait("the dead datacenter is unreachable", || hub.shows("shop", "State", "unreachable"));
    step("force-leave names the remedy", || contains(&hub.run(force_leave)?, &["federation remove shop"]));
    wait("the server has left everywhere", || contains(&witness.run("members -wan")?, &["left"]));
    hold("its datacenter stays", 2, || both_list(ALL));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn only_the_primary_removes_and_restricts_datacenters() {
    let mut lab = Lab::invite([single("hub"), single("witness"), single("shop"), single("rogue")]);
    let [hub, witness, _, rogue] = lab.operators();
    let both_show = |site: &str, field: &str, expected: &str| {
        hub.shows(site, field, expected).and_then(|()| witness.shows(site, field, expected))
    };
    for site in ["shop", "rogue"] {
        wait("the site is trusted", || both_show(site, "Trust", "trusted"));
    }
    step("a local token removes nobody", || rogue.fails("DELETE", "/v1/tribune/datacenters/shop", 403, "global token"));

    lab.restart(3, &json!({"primary_datacenter": "rogue"}));
    wait("a self-declared primary restricts the shop", || rogue.run("federation restrict shop").map(drop));
    step("and removes it", || rogue.run("federation remove shop"));
    wait("it is linked", || both_show("rogue", "State", "direct"));
    hold("nobody follows it", 5, || both_show("shop", "Trust", "trusted"));

    let global = witness.with_secret(&lab.management_token(0));
    step("a secondary forwards a restriction", || global.run("federation restrict shop"));
    wait("it applies", || both_show("shop", "Trust", "restricted"));
    step("and a removal", || global.run("federation remove shop"));
    wait("it applies", || witness.lists(&["hub", "rogue", "witness"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn servers_that_leave_on_terminate_are_treated_as_after_a_crash() {
    let leaver = Member::new("leaver", 3, 0).configured(&json!({"leave_on_terminate": true}));
    let mut lab = Lab::start([single("hub"), leaver], &defaults());
    let [hub, leaver] = lab.servers();
    step("register a service", || leaver.register("web", "10.1.0.1"));
    wait("the hub caches it", || hub.resolves("web.service.leaver", &["10.1.0.1"]));

    for server in lab.dc(1).servers() {
        let node = lab.dc_mut(1).node_mut(server);
        step("a server leaves", || node.signal(Signal::SIGTERM).and_then(|()| node.wait_end()));
    }
    step("the datacenter is listed", || hub.lists(&["hub", "leaver"]));
    wait("it is unreachable", || hub.shows("leaver", "State", "unreachable"));
    wait("its cached service is served", || hub.resolves_stale("web.service.leaver", &["10.1.0.1"]));
    step("other names are unknown, not absent", || hub.cannot_resolve("db.service.leaver"));

    lab.restart(1, &defaults());
    wait("it returns", || hub.resolves("web.service.leaver", &["10.1.0.1"]));
    wait("with all its servers", || {
        let row = hub.row("leaver")?;
        ensure!(row["ServersAlive"] == 3, "{row}");
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn first_join_at_a_follower_reaches_a_leader_without_inbound_links() {
    let lab = Lab::launch_with_pki([Member::new("hub", 3, 0), single("edge").joining(&[])], &long_election_timeout());
    let (leader, followers) = step("find the leader", || lab.dc(0).roles());
    step("block calls to it", || lab.set_server(0, leader, LinkCondition::Refused));
    let join = format!("join -wan {}", lab.join_address(1));
    wait("a follower joins", || Agent::new(lab.dc(0), followers[0]).run(&join).map(drop));
    wait("every server knows the edge", || lab.agents(0).iter().try_for_each(|it| it.lists(&["edge", "hub"])));
}
