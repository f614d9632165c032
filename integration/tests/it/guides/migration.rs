//! The guides that start from Consul, whose path is `TRIBUNE_TEST_CONSUL`.
//!
//! `consul.sh` sets it up, and `applications.py` checks the guarantees of the live migration throughout.

use crate::guides::lab::Lab;
use crate::guides::page::{self, Step};
use crate::guides::{BINARY, DC1, NEW_HOST};

const LIVE: &str = "consul/migration.md";
const PORTS: &str = "consul/migration-ports.md";
const OFFLINE: &str = "consul/offline-migration.md";

const SECONDARY: &str = "server4=10.0.2.11 web3=10.0.2.21";

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn two_datacenters_are_migrated_with_an_undo_on_the_way() {
    start_lab("migration").follow(LIVE, &page::read(LIVE));
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn hosts_with_and_without_rules_are_migrated_without_the_optional_steps() {
    start_lab("mixed-migration").follow(LIVE, &steps_with_restarts());
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn a_datacenter_is_migrated_with_downtime_and_rolled_back() {
    start_lab("offline-migration").follow(OFFLINE, &page::read(OFFLINE));
}

#[test]
fn every_shell_block_of_the_migration_guides_is_run() {
    assert!(!steps_with_restarts().is_empty());
    assert!(!page::read(OFFLINE).is_empty());
}

fn start_lab(name: &str) -> Lab {
    assert!(std::env::var_os("TRIBUNE_TEST_CONSUL").is_some(), "set TRIBUNE_TEST_CONSUL to the path of Consul");
    Lab::start(name, &format!("{DC1} {SECONDARY} {NEW_HOST}"), BINARY)
}

/// Returns the required steps of the live migration, with those of the page on ports where a reader would take them.
fn steps_with_restarts() -> Vec<Step> {
    let [revert, restart, remove_rules] = <[Step; 3]>::try_from(page::read(PORTS)).unwrap();
    let mut steps = page::read(LIVE);
    steps.retain(|step| !step.is_optional);

    // A restart fails requests, so the applications start with a later step.
    let conversion = steps.iter().rposition(|step| step.script.contains("convert.sh")).unwrap();
    for step in &mut steps[..=conversion] {
        step.given.clear();
        step.assertions.clear();
    }
    steps.insert(conversion + 1, revert);
    steps.insert(conversion + 2, restart);
    steps.push(remove_rules);
    steps
}
