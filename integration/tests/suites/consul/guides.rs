//! The guides that start from Consul, whose path is `TRIBUNE_TEST_CONSUL`.
//!
//! In `../docs/guides`, `consul.sh` sets it up, and `applications.py` checks the guarantees of the live migration
//! throughout.

mod offline;

use crate::docs::guides::lab::Lab;
use crate::docs::guides::redirect_rules::newer_nft;
use crate::docs::guides::{BINARY, DC1, NEW_HOST};
use crate::fixtures::migration_guides::{LIVE, steps_with_restarts};
use crate::fixtures::page::{self, Step, StepAssertion};

const SECONDARY: &str = "server4=10.0.2.11 web3=10.0.2.21";

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn two_datacenters_are_migrated_with_an_undo_on_the_way() {
    start_lab("migration", &all_hosts()).follow(LIVE, &page::read(LIVE));
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn hosts_with_and_without_rules_are_migrated_without_the_optional_steps() {
    start_lab("mixed-migration", &all_hosts()).follow(LIVE, &steps_with_restarts());
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn a_consul_with_default_settings_is_migrated() {
    let mut steps = page::read(LIVE);
    // These blocks are for a federation and for `auto_encrypt`.
    for text in ["cat > datacenters.hcl", r#"check -http-addr="$dc" "#, "tribune invite", "ssh web2"] {
        steps.retain(|step| !step.script.contains(text));
    }
    for step in &mut steps {
        step.script = step.script.replace(r#"check -http-addr="$dc2""#, r#"check -http-addr="$dc1""#);
    }
    follow_with_default_consul("default-migration", steps);
}

fn start_lab(name: &str, hosts: &str) -> Lab {
    assert!(std::env::var_os("TRIBUNE_TEST_CONSUL").is_some(), "set TRIBUNE_TEST_CONSUL to the path of Consul");
    Lab::start(name, hosts, BINARY)
}

fn all_hosts() -> String {
    format!("{DC1} {SECONDARY} {NEW_HOST}")
}

/// Follows a guide as it says for one datacenter without ACLs or TLS. Two hosts have the newer `nft`.
fn follow_with_default_consul(name: &str, mut steps: Vec<Step>) {
    assert!(std::path::Path::new(&newer_nft()).is_absolute(), "the hosts link to TRIBUNE_TEST_NFT");
    for step in &mut steps {
        let mut script = step.script.replace("https://10.0.1.11:8501", "http://10.0.1.11:8500");
        for omitted in [" server4", " web3", " -accept=remote-writes"] {
            script = script.replace(omitted, "");
        }
        let is_for_dc2 = |line: &&str| line.contains("10.0.2.") || line.contains(r#""$dc2""#);
        step.script = script.lines().filter(|line| !is_for_dc2(line)).collect::<Vec<_>>().join("\n");

        // The hidden steps of the pages need tokens.
        step.given.clear();
        step.expected.retain(|text| !text.contains("web3") && !text.contains("dc2"));
        if !step.assertions.is_empty() {
            step.assertions = vec![StepAssertion { name: "data_is_intact".to_owned(), retry: true }];
        }
    }
    steps.retain(|step| !step.script.is_empty());
    start_lab(name, DC1).follow("default-consul", &steps);
}
