//! The web UI's matrix in a large federation. For times that mean something, set `TRIBUNE_PROGRAM` to a release build.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::{report_measurement, step, timing, wait};

use super::lab::{Lab, acls, single};

const DATACENTERS: usize = 50;
const SERVICES: usize = 2000;
const PAGE_BYTES_MAX: usize = 100_000;
const MATRIX: &str = "/ui/hub/federation";

/// Registers every service once. The first hundred fail, so that the first pages have a link in every cell.
fn populate(agent: &Agent) -> Result<()> {
    agent.ok("PUT", "/v1/catalog/register", &json!({"Node": "pool", "Address": "10.0.0.1"}))?;
    let operations = (0..SERVICES).flat_map(|number| {
        let name = format!("fulfillment-worker-{number:04}");
        let service = json!({"Service": {"Verb": "set", "Node": "pool", "Service": {"ID": name, "Service": name}}});
        let check = json!({"Node": "pool", "CheckID": name, "ServiceID": name, "Status": "critical"});
        [Some(service), (number < 100).then(|| json!({"Check": {"Verb": "set", "Check": check}}))]
    });
    let operations: Vec<Value> = operations.flatten().collect();
    operations.chunks(64).try_for_each(|part| agent.ok("PUT", "/v1/txn", &json!(part)).map(drop))
}

/// Loads a page at the pace of its script, and returns the median and the maximum time.
fn measure(hub: &Agent, path: &str, loads: usize) -> Result<(Duration, Duration)> {
    let mut times = Vec::new();
    for _ in 0..loads {
        let started = Instant::now();
        let bytes = hub.get(path)?.body.len();
        times.push(started.elapsed());
        ensure!(bytes <= PAGE_BYTES_MAX, "{path} has {bytes} bytes");
        std::thread::sleep(Duration::from_secs(2));
    }
    times.sort();
    Ok((times[loads / 2], times[loads - 1]))
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_matrix_of_fifty_datacenters_is_small_and_waits_for_none() {
    // One machine cannot hold a copy of every datacenter in every other.
    let spoke = json!({"federation": {"via": ["hub"], "replicate_from": []}});
    let spokes = (1..DATACENTERS).map(|number| single(&format!("site-{number}")).configured(&spoke));
    let hub = single("hub").configured(&json!({"ui_config": {"enabled": true}}));
    let lab = Lab::launch_with_pki([hub].into_iter().chain(spokes).collect::<Vec<_>>(), &acls(Some("hub")));
    let agents: [Agent; DATACENTERS] = lab.servers();
    let hub = &agents[0];
    for agent in &agents {
        wait("the datacenter has its services", || populate(agent));
    }

    let shows = |text: &str, count: usize| {
        let found = hub.get(MATRIX)?.text().matches(text).count();
        ensure!(found == count, "{found} times {text}");
        Ok(())
    };
    wait("every cell of the first page is known", || shows("0/1<", 24 * DATACENTERS));

    report_measurement("matrix, uncompressed bytes", step("load", || hub.get(MATRIX)).body.len(), "100,000");
    let report = |description: &str, path: &str, loads| {
        let (median, longest) = step(description, || measure(hub, path, loads));
        timing(&format!("{description}, median"), median, "200 ms");
        timing(&format!("{description}, longest of {loads}"), longest, "200 ms");
    };
    report("matrix", MATRIX, 9);
    step("silence a datacenter", || lab.dc(1).pause(0));
    report("matrix while a datacenter falls silent", MATRIX, 9);
    wait("the datacenter is unreachable", || hub.shows("site-1", "State", "unreachable"));
    wait("its cells are marked as cached", || shows("class=\"unknown\"", 24));

    report("overview with an unreachable datacenter", "/ui/hub", 3);
    report("service page with an unreachable datacenter", "/ui/hub/services/fulfillment-worker-0007", 3);
    report("services of the unreachable datacenter", "/ui/site-1/services", 3);
}
