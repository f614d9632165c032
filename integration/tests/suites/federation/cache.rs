//! Cached remote services outlast partitions and restarts, and are marked when they are stale.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::Member;
use tribune_integration::agent::{Agent, NO_SERVER, READ_ALL, contains, has_age};
use tribune_integration::machine::has_text;
use tribune_integration::step::{LIMIT, hold, report_measurement, step, timing, wait};

use super::lab::{Lab, defaults, single, with_client};

/// The addresses of the nodes that each run an instance of every service.
const NODES: [&str; 10] = [
    "10.1.0.0", "10.1.0.1", "10.1.0.2", "10.1.0.3", "10.1.0.4", "10.1.0.5", "10.1.0.6", "10.1.0.7", "10.1.0.8",
    "10.1.0.9",
];
const SERVICES: usize = 1000;
/// Operations per transaction, below the API's limit.
const BATCH: usize = 50;

fn register_instances(hub: &Agent) -> Result<()> {
    let mut operations = Vec::new();
    for (number, address) in NODES.iter().enumerate() {
        let node = format!("node-{number}");
        operations.push(json!({"Node": {"Verb": "set", "Node": {"Node": node, "Address": address}}}));
        operations.extend((0..SERVICES).map(|service| {
            let name = format!("web-{service}");
            json!({"Service": {"Verb": "set", "Node": node, "Service": {"ID": name, "Service": name, "Port": 80}}})
        }));
    }
    operations.chunks(BATCH).try_for_each(|batch| hub.ok("PUT", "/v1/txn", &json!(batch)).map(drop))
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn replicated_services_survive_a_restart_during_a_partition() {
    const CACHED: &str = "/v1/health/service/web-5?dc=hub&cached";
    let edge = Member::new("edge", 1, 1).configured(&json!({"federation": {"replicate_from": ["hub"]}}));
    let mut lab = Lab::start([single("hub"), edge], &defaults());
    let [hub, edge] = lab.servers();
    let agents = lab.agents(1);
    let file = lab.dc(1).node(0).data_dir().join("federation/hub.cache");
    // The edge then fetches each service once. A debug build would take half a minute to follow every change.
    step("cut the link during the import", || lab.isolate(1));
    step("register 10,000 instances", || register_instances(&hub).and_then(|()| hub.register("last", "10.2.0.1")));
    step("heal", || lab.heal());
    wait("the last one arrives", || edge.resolves("last.service.hub", &["10.2.0.1"]));
    // Services that nobody reads arrive in the order of their names. A lookup would move this one ahead.
    wait("the unread services are saved", || {
        let mentions = String::from_utf8_lossy(&fs::read(&file)?).matches("web-999").count();
        ensure!(mentions >= NODES.len(), "the file lacks the instances of the last service");
        Ok(())
    });

    let reader = step("create a reader", || hub.create_token("reader", READ_ALL));
    let outsider = step("create a token without rules", || hub.create_token("outsider", ""));
    let revoked = step("create another reader", || hub.create_token("revoked", READ_ALL));
    for agent in &agents {
        wait("a reader is served", || agent.using(&revoked).finds(CACHED, &NODES).map(drop));
    }
    step("revoke its token", || hub.ok("DELETE", &revoked.path, &Value::Null));
    wait("the cache rejects it", || agents.iter().try_for_each(|it| it.using(&revoked).fails("GET", CACHED, 403, "")));

    step("change a service", || hub.register("last", "10.2.0.2"));
    let changed = SystemTime::now();
    let last = || edge.resolves("last.service.hub", &["10.2.0.1", "10.2.0.2"]);
    timing("delivery of a change to a replica", wait("the change arrives", last), "1 s");
    hold("the cache has time to persist it", 12, last);
    let written = step("the cache file exists", || Ok(fs::metadata(&file)?.modified()?));
    timing("change until the cache file is written", written.duration_since(changed).unwrap_or_default(), "10 s");

    step("isolate the edge", || lab.isolate(1));
    lab.restart(1, &defaults());
    let took = wait("a name that was never queried resolves", || edge.resolves_stale("web-777.service.hub", &NODES));
    timing("restart to first response with 10,000 cached instances", took, "2 s");
    for agent in &agents {
        wait("the change was persisted", || agent.resolves_stale("last.service.hub", &["10.2.0.1", "10.2.0.2"]));
        wait("?cached is served with its age", || has_age(&agent.using(&reader).finds(CACHED, &NODES)?));
        step("permissions apply offline", || agent.using(&outsider).fails("GET", CACHED, 403, "service:read"));
        // Only the primary could tell it from a token that was created during the partition, so the status may be 500.
        step("the revoked token stays revoked", || {
            let status = agent.using(&revoked).send("GET", CACHED, &Value::Null)?.status;
            anyhow::ensure!(status == 403 || status == 500, "status {status}");
            Ok(())
        });
    }

    step("change a service during the partition", || hub.register("missed", "10.2.0.3"));
    let received = |lab: &Lab| lab.traffic(0).from_target + lab.traffic(1).to_target;
    let before = received(&lab);
    step("heal", || lab.heal());
    wait("the replica catches up", || edge.resolves("missed.service.hub", &["10.2.0.3"]));
    report_measurement("bytes to resume a replica of 10,000 instances", received(&lab) - before, "only the changes");

    step("isolate the edge again", || lab.isolate(1));
    lab.kill(1);
    step("corrupt the cache file", || {
        let mut bytes = fs::read(&file)?;
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        Ok(fs::write(&file, bytes)?)
    });
    lab.restart(1, &defaults());
    wait("the corrupt file is discarded", || edge.cannot_resolve("web-778.service.hub"));
    step("heal", || lab.heal());
    wait("the replica is rebuilt", || edge.resolves("web-778.service.hub", &NODES));

    step("rebuild the hub with an empty disk", || lab.rebuild(0, None));
    wait("the cached data is marked", || edge.resolves_stale("web-778.service.hub", &NODES));
    hold("another cluster never clears it", 5, || edge.resolves_stale("web-778.service.hub", &NODES));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn changes_in_a_row_are_pushed_with_their_records() {
    const CHANGES: u64 = 40;
    let lab = Lab::start([single("hub"), with_client("edge")], &defaults());
    let [hub, edge] = lab.servers();
    let client = lab.agents(1).remove(1);
    step("register", || hub.register("web", "10.1.0.1"));
    wait("the client agent has it", || client.resolves("web.service.hub", &["10.1.0.1"]));
    step("delay the link", || lab.delay(Duration::from_millis(100)));

    let bytes = || (0..2).map(|number| lab.traffic(number).from_target + lab.traffic(number).to_target).sum::<u64>();
    for (name, agent) in [("a server", &edge), ("a client agent", &client)] {
        let before = bytes();
        let mut times = Vec::new();
        for number in 0..CHANGES {
            let is_passing = number % 2 == 1;
            step("change", || hub.set_health("web", "10.1.0.1", if is_passing { "passing" } else { "critical" }));
            let changed = Instant::now();
            while agent.resolves("web.service.hub", &["10.1.0.1"]).is_ok() != is_passing {
                assert!(changed.elapsed() < LIMIT, "change {number} has not reached {name}");
                sleep(Duration::from_millis(1));
            }
            times.push(changed.elapsed());
        }
        times.sort();
        report_measurement(
            &format!("median change until {name} has it"),
            format!("{:?}", times[times.len() / 2]),
            "60 ms",
        );
        let cost = (bytes() - before) / CHANGES;
        report_measurement("TCP payload of a change", format!("{cost} B"), "200 B");
        assert!(cost < 1000, "a change took {cost} bytes, as if it had been fetched");
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn queried_services_are_marked_as_stale_until_max_stale() {
    const WEB: &[&str] = &["10.1.0.1"];
    const UNQUERIED: &[&str] = &["10.1.0.2"];
    const MAX_STALE: Duration = Duration::from_secs(40);
    let limited =
        |member: Member, seconds: u64| member.configured(&json!({"federation": {"max_stale": format!("{seconds}s")}}));
    let members =
        [single("hub"), limited(Member::new("edge", 1, 1), MAX_STALE.as_secs()), limited(single("uncached"), 0)];
    let lab = Lab::start(members, &defaults());
    let [hub, edge, uncached] = lab.servers();
    let agents = lab.agents(1);
    step("register services", || hub.register("web", WEB[0]).and_then(|()| hub.register("unqueried", UNQUERIED[0])));
    step("create a query", || edge.create_query("web", &json!({"Datacenters": ["hub"]})));
    for agent in agents.iter().chain([&uncached]) {
        wait("a fresh answer has no mark", || agent.resolves("web.service.hub", WEB));
    }
    for number in 0..1500 {
        step("query more nonexistent names than real ones", || edge.denies_name(&format!("no-{number}.service.hub")));
    }
    wait("the answer is still fresh", || edge.resolves("web.service.hub", WEB));
    // Only the file shows the copy without a query, which would itself fetch the service.
    let file = lab.dc(1).node(0).data_dir().join("federation/hub.cache");
    wait("the other service is copied in advance", || {
        ensure!(has_text(&fs::read(&file)?, UNQUERIED[0]), "the saved copy lacks its instance");
        Ok(())
    });

    step("isolate the hub", || lab.isolate(0));
    let isolated = SystemTime::now();
    for agent in &agents {
        wait("a plain read fails", || agent.fails("GET", "/v1/health/service/web?dc=hub", 500, NO_SERVER));
        wait("DNS has error 3", || agent.resolves_stale("web.service.hub", WEB));
        wait("so has the query", || agent.resolves_stale("web.query", WEB));
        wait("HTTP returns the same with its age", || has_age(&agent.finds("/v1/query/web/execute", WEB)?));
        wait("?cached does too", || has_age(&agent.finds("/v1/health/service/web?dc=hub&cached", WEB)?));
        wait("a name that was never queried resolves", || agent.resolves_stale("unqueried.service.hub", UNQUERIED));
        step("an unknown name is not absent", || agent.cannot_resolve("unknown.service.hub"));
    }

    step("the row has the cache's age", || {
        let row = edge.row("hub")?;
        ensure!(row["CacheAge"].is_number(), "{row}");
        Ok(())
    });
    wait("so has a gauge", || contains(&edge.get("/v1/agent/metrics")?.text(), &["cache_age_seconds"]));
    wait("0s disables the cache", || uncached.cannot_resolve("web.service.hub"));

    for agent in &agents {
        wait("DNS fails after max_stale", || agent.cannot_resolve("web.service.hub"));
        wait("the query is empty after max_stale", || agent.finds("/v1/query/web/execute", &[]).map(drop));
    }
    timing("partition until cached answers expire", isolated.elapsed().unwrap(), &format!("{MAX_STALE:?}"));
    step("heal", || lab.heal());
    wait("the marks disappear", || agents.iter().try_for_each(|agent| agent.resolves("web.service.hub", WEB)));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_client_agent_keeps_a_service_that_its_server_lost_in_a_crash() {
    let mut lab = Lab::start([single("hub"), with_client("edge")], &defaults());
    let [hub, edge] = lab.servers();
    let client = lab.agents(1).remove(1);
    let file = lab.dc(1).node(0).data_dir().join("federation/hub.cache");
    wait("the list of services is saved", || Ok(fs::metadata(&file).map(drop)?));
    let outdated = fs::read(&file).unwrap();

    let targets = ["stale", "cached"].map(|mode| format!("/v1/health/service/web?dc=hub&{mode}"));
    let finds_web = || targets.iter().try_for_each(|target| client.finds(target, &["10.1.0.1"]).map(drop));
    step("register", || hub.register("web", "10.1.0.1"));
    wait("the server has a copy", || edge.resolves("web.service.hub", &["10.1.0.1"]));
    wait("the client agent has it", || finds_web().and_then(|()| client.resolves("web.service.hub", &["10.1.0.1"])));

    step("isolate the edge", || lab.isolate(1));
    step("the server crashes", || lab.dc_mut(1).kill(0));
    step("before it has saved the service", || Ok(fs::write(&file, &outdated)?));
    step("restart it", || lab.dc_mut(1).restart(0));
    wait("the server has lost the service", || edge.finds(&targets[0], &[]).map(drop));
    wait("the client agent reaches it", || client.get("/v1/catalog/nodes?consistent").map(drop));
    hold("the client agent keeps the service", 8, || {
        client.finds(&targets[0], &["10.1.0.1"])?;
        // The others take no unconfirmed absence for an answer, so they may fail, but never deny the service.
        client.resolves_or_fails("web.service.hub", &["10.1.0.1"])?;
        let cached = client.send("GET", &targets[1], &Value::Null)?;
        ensure!(cached.status == 500 || cached.text().contains("10.1.0.1"), "{}", cached.text());
        Ok(())
    });

    step("deregister", || hub.deregister("web", "10.1.0.1"));
    step("heal", || lab.heal());
    wait("a real removal arrives", || targets.iter().try_for_each(|target| client.finds(target, &[]).map(drop)));
    wait("also in DNS", || client.denies_name("web.service.hub"));
}
