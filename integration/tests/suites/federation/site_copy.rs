//! With default settings, every agent of a site serves the copy of another site during a partition.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, NO_SERVER, UNREACHABLE, contains, has_age, has_header, index_of};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{Member, Response, eventually};

use super::lab::{Lab, single, with_client};
use super::replicas::readers;

const WEB: &[&str] = &["10.1.0.1"];
const FORWARDED: &str = "/v1/health/service/web?dc=dc1";
const STALE: &str = "/v1/health/service/web?dc=dc1&stale";
const CACHED: &str = "/v1/health/service/web?dc=dc1&cached";
/// The age that consul-template accepts by default.
const ACCEPTED_AGE: Duration = Duration::from_secs(2);

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_first_lookup_during_a_partition_finds_the_copy() {
    let metered = single("metered").configured(&json!({"federation": {"replicate_from": []}}));
    let lab = Lab::invite([single("dc1"), with_client("dc2"), metered]);
    let [dc1, dc2, metered] = lab.operators();
    step("register", || dc1.register("web", WEB[0]).and_then(|()| dc2.register("api", "10.2.0.1")));
    allow_copying(&[(&dc2, "dc1"), (&dc1, "dc2")]);

    step("isolate dc1", || lab.isolate(0));
    wait("the first lookup finds the copy", || serve_the_copy(&lab.managed_agents(1)));
    wait("the primary has one too", || dc1.resolves_stale("api.service.dc2", &["10.2.0.1"]));
    wait("a site that has turned it off has none", || metered.cannot_resolve("web.service.dc1"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_server_that_returns_without_its_copy_replaces_no_answer() {
    let mut source = Machine::new("dc1").initialized();
    let mut server = Machine::new("dc2").federated(&source.invite("-datacenter=dc2"));
    let client = Machine::new("client").joined(&server.invite("-client"));
    step("register", || source.operator().register("web", WEB[0]));
    step("create a query", || server.operator().create_query("web", &json!({"Datacenters": ["dc1"]})));
    let agent = client.with_token(&source.management_token());
    let has_answers = || {
        for name in ["web.service.dc1", "web.service._all", "web.query"] {
            let found = agent.addresses(name)?;
            ensure!(found == WEB, "{name} has {found:?}");
        }
        for target in [STALE, CACHED, "/v1/health/service/web?dc=_all", "/v1/query/web/execute"] {
            agent.finds(target, WEB)?;
        }
        Ok(())
    };
    wait("the client has the answers", has_answers);

    source.kill();
    server.kill();
    step("lose the copy", || Ok(std::fs::remove_dir_all(server.path("data/federation"))?));
    server.start();
    wait("the client uses the server", || agent.ok("PUT", "/v1/kv/probe", &json!(1)).map(drop));
    wait("the server does not know", || server.agent().cannot_resolve("web.service.dc1"));
    hold("the client keeps its answers", 8, has_answers);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn servers_that_join_during_a_partition_serve_the_copy() {
    let mut lab = start_with_copy(with_client("dc2"));
    // Unlike a cut, this also silences it for hosts that do not exist yet.
    step("silence dc1", || lab.dc(0).pause(0));
    for _ in 0..2 {
        step("add a server", || lab.add_server(1));
    }
    step("the servers vote", || lab.wait_enrolled(1));
    assert_all_agents_serve_the_copy(&lab);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_server_that_loses_its_disk_during_a_partition_serves_the_copy() {
    let mut lab = start_with_copy(Member::new("dc2", 3, 1));
    step("isolate dc1", || lab.isolate(0));
    step("replace a server", || lab.replace_server(1, 2));
    step("it votes", || lab.wait_enrolled(1));
    assert_all_agents_serve_the_copy(&lab);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_policy_that_only_the_source_has_raises_the_index() {
    let lab = Lab::invite([single("dc1"), single("dc2"), single("dc3")]);
    let [dc1, dc2, dc3] = lab.operators();
    widen_policy_between_requests("web", [&dc1, &dc2, &dc3], || lab.cut(0, 1));
}

/// Lets a token read `service` of dc3 while `cut` keeps dc2 from the primary, and checks a watcher's index in dc2.
pub(crate) fn widen_policy_between_requests<T>(service: &str, sites: [&Agent; 3], cut: impl FnOnce() -> Result<T>) {
    const LIST: &str = "/v1/catalog/services?dc=dc3&stale";
    let [dc1, dc2, dc3] = sites;
    let narrow = r#"node_prefix "" { policy = "read" } service "consul" { policy = "read" }"#;
    let token = step("create a token", || dc1.create_token(service, narrow));
    let watcher = dc2.using(&token);
    step("register", || dc3.register(service, "10.3.0.9"));
    wait("the copy has the service", || contains(&dc2.get(LIST)?.text(), &[service]));
    wait("both sites have the token", || dc2.accepts(&token).and_then(|()| dc3.accepts(&token)));
    let before = step("read the list", || watcher.get(LIST));

    let _cut = step("cut dc2 from the primary", cut);
    step("widen the policy", || {
        let mut policy = dc1.get(&format!("/v1/acl/policy/name/{service}"))?.json()?;
        policy["Rules"] = json!(format!(r#"{narrow} service "{service}" {{ policy = "read" }}"#));
        dc1.ok("PUT", &format!("/v1/acl/policy/{}", policy["ID"].as_str().context("no ID")?), &policy)
    });
    wait("the list changes", || contains(&watcher.get(LIST)?.text(), &[service]));
    let known = step("read the index", || index_of(&before));
    let after = step("repeat the query", || watcher.get(&format!("{LIST}&index={known}&wait=2s")));
    let index = step("read the index", || index_of(&after));
    assert!(known < index && index < 1 << 31, "{known} for {}, then {index} for {}", before.text(), after.text());
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn stale_reads_report_the_age_of_the_copy_and_keep_their_index() {
    const BOTH: &[&str] = &["10.1.0.1", "10.1.0.2"];
    let lab = start_with_copy(with_client("dc2"));
    let [dc1] = lab.operators();
    let agents = lab.managed_agents(1);
    let mut highest = 0;
    let mut check_index = |targets: &[&str], instances: &[&str]| {
        for agent in &agents {
            for target in targets {
                wait("the read has the instances", || agent.finds(target, instances).map(drop));
                let index = step("read the index", || index_of(&agent.finds(target, instances)?));
                assert!(index >= highest, "{agent:?}: {target} returned index {index} after {highest}");
                highest = index;
            }
        }
        highest
    };
    let first_index = check_index(&[STALE, FORWARDED, STALE], WEB);
    for agent in &agents {
        step("a read that no copy satisfies is forwarded", || agent.finds(&format!("{FORWARDED}&max_stale=1us"), WEB));
    }
    let secret = lab.management_token(1);
    let watchers: Vec<_> = agents.iter().map(|agent| readers::watch(agent.http, STALE, &secret)).collect();

    // The median tolerates a stall of the machine, but not a copy that is rarely confirmed.
    let mut ages = Vec::new();
    hold("read over an idle link", 6, || {
        for agent in &agents {
            ages.push(last_contact(&agent.finds(STALE, WEB)?)?);
        }
        Ok(())
    });
    ages.sort();
    assert!(ages[ages.len() / 2] < ACCEPTED_AGE, "{ages:?}");

    step("isolate dc1", || lab.isolate(0));
    let isolated = Instant::now();
    step("register during the partition", || dc1.register("web", BOTH[1]));
    for agent in &agents {
        wait("a default read fails", || agent.fails("GET", FORWARDED, 500, NO_SERVER));
        step("so does a consistent one", || agent.fails("GET", &format!("{FORWARDED}&consistent"), 500, NO_SERVER));
        wait("a stale read reports the time since the cut", || {
            let elapsed = isolated.elapsed();
            let response = agent.finds(STALE, WEB)?;
            let age = last_contact(&response)?;
            // A response that was in flight may have confirmed the copy just after the cut.
            ensure!(age > ACCEPTED_AGE && age + Duration::from_secs(1) >= elapsed, "{age:?} after {elapsed:?}");
            has_header(&response, UNREACHABLE, Some("dc1"))
        });
        for path in ["catalog/services", "catalog/service/web"] {
            step(path, || contains(&agent.get(&format!("/v1/{path}?dc=dc1&stale"))?.text(), &["web"]));
        }
        step("list the nodes", || contains(&agent.get("/v1/catalog/nodes?dc=dc1&stale")?.text(), WEB));
        step("a higher max_stale accepts the copy", || agent.finds(&format!("{FORWARDED}&max_stale=1h"), WEB));
        step("a lower one does not", || agent.fails("GET", &format!("{FORWARDED}&max_stale=1s"), 500, ""));
    }
    check_index(&[STALE], WEB);

    step("heal", || lab.heal());
    assert!(check_index(&[STALE, FORWARDED, STALE], BOTH) > first_index, "the change has not raised the index");
    for latest in &watchers {
        wait("a waiting query returns the change", || contains(&latest()?.text(), BOTH));
    }
}

/// Gives each server time to copy what a datacenter has now. It avoids lookups, which would themselves start a copy,
/// and leaves it to the caller's next one to fail.
pub(crate) fn allow_copying(copies: &[(&Agent, &str)]) {
    let started = Instant::now();
    for (server, source) in copies {
        let confirmed = eventually("the copy is confirmed", Duration::from_secs(30), || {
            let age_max = started.elapsed().saturating_sub(ACCEPTED_AGE).as_secs_f64();
            Ok(server.row(source)?["CacheAge"].as_f64().is_some_and(|age| age < age_max))
        });
        if let Err(error) = confirmed {
            println!("{source}: {error:#}");
        }
    }
}

/// Starts dc1 with an instance, and a site whose agents have all resolved it.
fn start_with_copy(site: Member) -> Lab {
    let lab = Lab::invite([single("dc1"), site]);
    let [dc1] = lab.operators();
    step("register", || dc1.register("web", WEB[0]));
    for agent in lab.agents(1) {
        wait("the instance resolves", || agent.resolves("web.service.dc1", WEB));
    }
    lab
}

fn assert_all_agents_serve_the_copy(lab: &Lab) {
    let agents = lab.managed_agents(1);
    let client = agents.last().unwrap();
    wait("every server has the same answer", || {
        assert_eq!(client.addresses("web.service.dc1")?, WEB, "the client agent has dropped its answer");
        serve_the_copy(&agents)
    });
    hold("all agents keep it", 2, || serve_the_copy(&agents));
    for agent in &agents {
        let age = step("read the age", || last_contact(&agent.get(STALE)?));
        assert!(age > ACCEPTED_AGE, "{agent:?} presents a copy from before the partition as {age:?} old");
    }
}

fn serve_the_copy(agents: &[Agent]) -> Result<()> {
    for agent in agents {
        agent.resolves_stale("web.service.dc1", WEB)?;
    }
    for agent in agents {
        has_age(&agent.finds(CACHED, WEB)?)?;
        agent.finds(STALE, WEB)?;
    }
    Ok(())
}

fn last_contact(response: &Response) -> Result<Duration> {
    let milliseconds = response.header("x-consul-lastcontact").context("response has no X-Consul-LastContact")?;
    Ok(Duration::from_millis(milliseconds.parse()?))
}
