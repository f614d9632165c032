//! `kill -9` at random times under concurrent writes: acknowledged writes survive, and no write is partially applied.
//!
//! `TRIBUNE_CRASH_ROUNDS` sets the number of kills; releases are tested with 200.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rand::RngExt;
use serde_json::{Value, json};
use tribune_integration::{Request, SetOnDrop, TestNode};

use crate::LIMIT;

/// Writers at once, each with a service of its own.
const WRITERS: usize = 64;
/// Number of instances that each writer cycles through, raising their version in each cycle.
const INSTANCES: usize = 8;
const ROUNDS: usize = 30;
/// The longest a server may work before it is killed; the shortest is nothing.
const LIFE_MS_MAX: u64 = 400;

/// One writer's knowledge of each of its instances.
#[derive(Debug, Default, Clone, Copy)]
struct KnownVersions {
    /// The newest acknowledged version, a lower bound for the stored one.
    acknowledged: u64,
    /// The newest version sent, an upper bound for the stored one.
    attempted: u64,
}

/// The versions of one writer's instances.
type WriterVersions = [KnownVersions; INSTANCES];

#[test]
#[ignore = "slow; run .ci/run"]
fn acknowledged_registrations_survive_sigkill_intact() {
    let rounds = std::env::var("TRIBUNE_CRASH_ROUNDS").map_or(ROUNDS, |rounds| rounds.parse().unwrap());
    let mut node = TestNode::start().unwrap();
    let mut versions_by_writer = vec![WriterVersions::default(); WRITERS];
    let mut written = 0;
    for _ in 0..rounds {
        let life = Duration::from_millis(rand::rng().random_range(0..LIFE_MS_MAX));
        write_until_killed(&mut node, &mut versions_by_writer, life);
        node.restart().unwrap();
        written =
            versions_by_writer.iter_mut().enumerate().map(|(writer, versions)| verify(&node, writer, versions)).sum();
    }
    assert!(written > 0, "no registration was ever acknowledged: the test tests nothing");
}

/// Lets all writers write for `life`, then kills the server under them.
fn write_until_killed(node: &mut TestNode, versions_by_writer: &mut [WriterVersions], life: Duration) {
    let address = node.http();
    let dead = AtomicBool::new(false);
    thread::scope(|scope| {
        for (writer, versions) in versions_by_writer.iter_mut().enumerate() {
            let dead = &dead;
            scope.spawn(move || {
                for iteration in 0.. {
                    if dead.load(Ordering::Relaxed) {
                        return;
                    }
                    write(address, writer, versions, iteration % INSTANCES);
                }
            });
        }
        let _until = SetOnDrop(&dead);
        thread::sleep(life);
        node.kill().unwrap();
    });
}

/// Performs one registration. Only the response `true` counts as acknowledged.
fn write(address: SocketAddr, writer: usize, versions: &mut WriterVersions, instance: usize) {
    let version = versions[instance].attempted + 1;
    versions[instance].attempted = version;
    let id = format!("crash-{writer}-{instance}");
    let body = json!({
        "Node": format!("crash-{writer}"), "Address": "10.0.0.1",
        "Service": {"ID": id, "Service": format!("crash-{writer}"), "Port": port(version), "Meta": {"version": version.to_string()}},
        "Check": {"CheckID": format!("service:{id}"), "Name": "c", "ServiceID": id, "Status": "passing", "Output": version.to_string()},
    });
    let register = Request::new("PUT", "/v1/catalog/register").body(body.to_string());
    if register.acknowledged(address, LIMIT) {
        versions[instance].acknowledged = version;
    }
}

/// Compares the restarted server's state with a writer's records. Returns the registrations found.
fn verify(node: &TestNode, writer: usize, versions: &mut WriterVersions) -> usize {
    let response = node.get(&format!("/v1/health/service/crash-{writer}?consistent")).unwrap().json().unwrap();
    let found = response.as_array().unwrap();
    for (instance, known) in versions.iter_mut().enumerate() {
        let id = format!("crash-{writer}-{instance}");
        let stored = found.iter().find(|entry| entry["Service"]["ID"] == id.as_str());
        let version = stored.map_or(0, whole_version);
        let KnownVersions { acknowledged, attempted } = *known;
        assert!(version >= acknowledged, "{id}: version {acknowledged} was acknowledged, but {version} is stored");
        assert!(version <= attempted, "{id}: version {version} was never sent, only up to {attempted}");
        // An unacknowledged write that has become visible must not disappear again.
        known.acknowledged = version;
    }
    found.len()
}

/// The version of a registration, whose parts must all be of that version.
fn whole_version(entry: &Value) -> u64 {
    let version: u64 = entry["Service"]["Meta"]["version"].as_str().unwrap().parse().unwrap();
    assert_eq!(entry["Service"]["Port"], port(version), "half a registration: {entry:#}");
    assert_eq!(entry["Checks"].as_array().unwrap().len(), 1, "half a registration: {entry:#}");
    assert_eq!(entry["Checks"][0]["Output"], version.to_string(), "half a registration: {entry:#}");
    assert_eq!(entry["Node"]["Address"], "10.0.0.1", "half a registration: {entry:#}");
    version
}

fn port(version: u64) -> u64 {
    1 + version % 65_535
}
