//! One name for the nearest healthy instances (sameness groups), and one for all instances (`_all`).

use std::fs;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::Member;
use tribune_integration::agent::{Agent, UNREACHABLE, contains, has_age, has_header, index_of, node_addresses};
use tribune_integration::step::{LIMIT, hold, step, timing, wait};

use super::lab::{Lab, defaults, single};

const HOME: &str = "10.0.0.1";
const FRA: &str = "10.1.0.1";
const AMS: &str = "10.2.0.1";
const GROUP: &str = "/v1/health/service/web?sameness-group=europe&passing";
const UNION: &str = "/v1/health/service/web?dc=_all&passing";
const PRESENCE: &str = "/v1/tribune/services/remote-only/datacenters";
const EUROPE: &str = r#"
Kind = "sameness-group"
Name = "europe"
DefaultForFailover = true
IncludeLocal = true
Members = [{ Peer = "fra" }, { Peer = "ams" }]
"#;

/// Starts three datacenters that each run an instance of `web`.
fn start() -> Lab {
    let lab = Lab::start([Member::new("home", 3, 1), single("fra"), single("ams")], &defaults());
    for (agent, address) in lab.servers::<3>().iter().zip([HOME, FRA, AMS]) {
        step("register an instance", || agent.register("web", address));
    }
    lab
}

/// Checks that every form of the group's name returns this instance on all agents.
fn group_returns(agents: &[Agent], address: &str) -> Result<()> {
    for agent in agents {
        for name in ["web.service.europe.sg", "web.service", "grouped.query"] {
            agent.resolves(name, &[address])?;
        }
        for target in [GROUP, "/v1/health/service/web?sg=europe&passing", "/v1/query/grouped/execute"] {
            agent.finds(target, &[address])?;
        }
    }
    Ok(())
}

/// Makes a change while each agent holds a blocking query that has its index from another agent. Returns the time until
/// all have seen this many instances, the first of which is `first`.
fn watch_change(
    agents: &[Agent],
    target: &str,
    first: &str,
    count: usize,
    change: impl Fn() -> Result<()>,
) -> Duration {
    let watch = |agent: &Agent, mut index: u64| {
        let started = Instant::now();
        loop {
            let response = agent.get(&format!("{target}&index={index}&wait=30s"))?;
            let next = index_of(&response)?;
            let found = node_addresses(&response)?;
            if found.len() == count && found[0] == first {
                ensure!(next > index, "the response changed, but the index went from {index} to {next}");
                return Ok(());
            }
            ensure!(next >= index, "the index decreased from {index} to {next}");
            ensure!(started.elapsed() < LIMIT, "{agent:?} still returns {found:?}");
            index = next;
        }
    };
    thread::scope(|scope| {
        let mut watchers = Vec::new();
        for (agent, other) in agents.iter().zip(agents.iter().cycle().skip(1)) {
            let index = step("read the index", || index_of(&other.get(target)?));
            watchers.push(scope.spawn(move || watch(agent, index)));
        }
        // Lets the queries arrive before the change.
        sleep(Duration::from_millis(500));
        step("make the change", change);
        let changed = Instant::now();
        for watcher in watchers {
            step("the blocking query returns the change", || watcher.join().unwrap());
        }
        changed.elapsed()
    })
}

/// Reads from the agents in turn and checks that the index never decreases.
fn assert_monotonic(agents: &[Agent], target: &str) {
    let mut last = 0;
    hold("the index never decreases across agents", 2, || {
        for agent in agents {
            let index = index_of(&agent.get(target)?)?;
            ensure!(index >= last, "{agent:?} returned {index} after {last}");
            last = index;
        }
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_sameness_group_returns_the_first_member_with_a_healthy_instance() {
    let lab = start();
    let [home, fra, ams] = lab.servers();
    let agents = lab.agents(0);
    let file = lab.dc(0).node(0).dir().join("europe.hcl");
    step("write the group", || {
        fs::write(&file, EUROPE)?;
        agents[3].run(&format!("config write {}", file.display()))
    });
    step("it is listed", || contains(&home.run("config list -kind sameness-group")?, &["europe"]));
    step("it applies only here", || fra.fails("GET", "/v1/config/sameness-group/europe", 404, ""));

    let query = json!({"Name": "grouped", "Service": {"Service": "web", "SamenessGroup": "europe"}});
    step("create a query", || home.ok("POST", "/v1/query", &query));
    wait("the local instance comes first", || group_returns(&agents, HOME));
    for (agent, port, address) in [(&home, "http", HOME), (&ams, "grpc", AMS)] {
        let service = json!({"Service": "api", "Ports": [{"Name": port, "Port": 80}]});
        let body = json!({"Node": "api", "Address": address, "Service": service});
        step("register a named port", || agent.ok("PUT", "/v1/catalog/register", &body));
    }
    wait("a port name fails over", || agents.iter().try_for_each(|it| it.resolves("api.service.grpc.port", &[AMS])));

    step("the local instance fails", || home.set_health("web", HOME, "critical"));
    let dns_returns = |address| agents.iter().try_for_each(|agent| agent.resolves("web.service", &[address]));
    timing("failover in DNS", wait("DNS fails over", || dns_returns(FRA)), "1 s");
    wait("all forms fail over", || group_returns(&agents, FRA));
    for agent in &agents {
        step("plain HTTP does not fail over", || agent.finds("/v1/health/service/web?passing", &[]));
        wait("nor does a name with a datacenter", || {
            ensure!(agent.addresses("web.service.home")?.is_empty(), "it has an address");
            Ok(())
        });
    }

    let took = watch_change(&agents, GROUP, AMS, 1, || fra.set_health("web", FRA, "critical"));
    timing("failover between remote members in blocking queries", took, "1 s");
    assert_monotonic(&agents, GROUP);
    let took = watch_change(&agents, GROUP, HOME, 1, || home.register("web", HOME));
    timing("failback in blocking queries", took, "1 s");
    step("the local instance fails again", || home.set_health("web", HOME, "critical"));
    wait("the last member serves", || group_returns(&agents, AMS));
    step("the first remote member recovers", || fra.register("web", FRA));
    timing("failback in DNS", wait("DNS fails back", || dns_returns(FRA)), "1 s");

    step("isolate the first remote member", || lab.isolate(1));
    for agent in &agents {
        wait("a reachable member precedes cached data", || {
            has_header(&agent.finds(GROUP, &[AMS])?, UNREACHABLE, Some("fra"))
        });
        wait("in DNS too", || {
            let found = agent.addresses("web.service")?;
            ensure!(found == [AMS], "{found:?}");
            Ok(())
        });
        wait("nothing found and a member unknown is SERVFAIL", || agent.cannot_resolve("other.service.europe.sg"));
    }

    step("the reachable instance fails", || ams.set_health("web", AMS, "critical"));
    for agent in &agents {
        wait("cached data is the last resort", || agent.resolves_stale("web.service", &[FRA]));
        wait("HTTP marks it", || has_age(&agent.finds(GROUP, &[FRA])?));
    }

    step("heal", || lab.heal());
    wait("the marks disappear", || group_returns(&agents, FRA));
    wait("a missing service is NXDOMAIN again", || home.denies_name("other.service.europe.sg"));
    step("delete the group", || home.run("config delete -kind sameness-group -name europe"));
    wait("plain names stop failing over", || {
        agents.iter().try_for_each(|agent| {
            ensure!(agent.addresses("web.service")?.is_empty(), "{agent:?} has an address");
            Ok(())
        })
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn all_returns_the_union_of_the_datacenters() {
    let lab = start();
    let [home, fra, ams] = lab.servers();
    let agents = lab.agents(0);
    step("register a service in one datacenter", || ams.register("remote-only", AMS));
    for agent in &agents {
        wait("DNS returns all instances", || agent.resolves("web.service._all", &[HOME, FRA, AMS]));
        step("SRV records name the datacenter and prefer the local one", || {
            let records = agent.srv_records("web.service._all")?;
            for (suffix, priority) in [(".home.consul.", 1), (".fra.consul.", 2), (".ams.consul.", 2)] {
                let found =
                    records.iter().any(|srv| srv.target.to_ascii().ends_with(suffix) && srv.priority == priority);
                ensure!(found, "no {suffix} with priority {priority} in {records:?}");
            }
            Ok(())
        });
        wait("HTTP returns all instances, the local one first", || {
            let response = agent.get(UNION)?;
            let body = response.json()?;
            ensure!(node_addresses(&response)?.len() == 3 && body[0]["Node"]["Datacenter"] == "home", "{body}");
            contains(&response.text(), &["\"fra\"", "\"ams\""]).and_then(|()| has_header(&response, UNREACHABLE, None))
        });
        wait("so does the catalog", || {
            contains(&agent.get("/v1/catalog/service/web?dc=_all")?.text(), &[HOME, FRA, AMS])
        });
        wait("the list is a union", || contains(&agent.get("/v1/catalog/services?dc=_all")?.text(), &["remote-only"]));
        wait("the service's datacenters are listed", || {
            let body = agent.get(PRESENCE)?.json()?;
            ensure!(body[0]["Datacenter"] == "ams" && body[1].is_null(), "{body}");
            Ok(())
        });
        step("writes are rejected", || agent.fails("PUT", "/v1/kv/everywhere?dc=_all", 400, ""));
    }

    let took = watch_change(&agents, UNION, HOME, 2, || fra.set_health("web", FRA, "critical"));
    timing("remote change in blocking queries on _all", took, "1 s");
    assert_monotonic(&agents, UNION);
    watch_change(&agents, UNION, AMS, 1, || home.set_health("web", HOME, "critical"));

    step("isolate a datacenter", || lab.isolate(2));
    for agent in &agents {
        wait("HTTP names it", || has_header(&agent.get(UNION)?, UNREACHABLE, Some("ams")));
        wait("so does the list of datacenters", || has_header(&agent.get(PRESENCE)?, UNREACHABLE, Some("ams")));
        wait("DNS serves it from the cache", || agent.resolves_stale("web.service._all", &[AMS]));
        wait("an unknown service is SERVFAIL", || agent.cannot_resolve("other.service._all"));
    }
    assert_monotonic(&agents, UNION);
}
