//! `tribune join -wan ADDRESS` names the step that is missing.

use std::process::Command;

use serde_json::json;
use tribune_integration::{Federation, FederationSettings, Member, Program, TestCluster, eventually, skip};

use crate::LIMIT;

const MANAGEMENT: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f02";
const RECOVERY: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f03";

/// Repeats the join until it has the expected outcome and prints all of `texts` on standard error.
fn check_join(from: &TestCluster, token: &str, address: &str, succeeds: bool, texts: &[&str]) {
    let mut command = Command::new(Program::Tribune.path().unwrap());
    command.args(["join", "-wan", address]);
    command.env("CONSUL_HTTP_ADDR", from.http(0).to_string()).env("CONSUL_HTTP_TOKEN", token);
    let mut printed = String::new();
    let advised = eventually("the command names the missing step", LIMIT, || {
        let output = command.output()?;
        printed = String::from_utf8_lossy(&output.stderr).into_owned();
        Ok(output.status.success() == succeeds && texts.iter().all(|text| printed.contains(text)))
    });
    assert!(advised.is_ok(), "expected {texts:?} in: {printed}");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_new_secondary_learns_how_to_join_and_that_it_needs_an_admission() {
    if Program::under_test().is_consul() {
        return skip("Consul has no admissions");
    }
    let members = vec![Member::new("dc1", 1, 0).joining(&[]), Member::new("dc2", 1, 0).joining(&[])];
    let mut settings = FederationSettings::linked(members);
    let tokens = json!({"initial_management": MANAGEMENT, "agent_recovery": RECOVERY});
    settings.configuration["primary_datacenter"] = json!("dc1");
    settings.configuration["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    let mut federation = Federation::launch(settings).unwrap();
    (0..2).for_each(|number| federation.dc_mut(number).node_mut(0).wait_ready().unwrap());

    let secondary = federation.dc(1);
    let admit = "tribune federation add NAME in dc1";
    check_join(secondary, MANAGEMENT, federation.join_address(0), false, &["retry_join_wan", "agent_recovery", admit]);
    check_join(secondary, RECOVERY, federation.join_address(0), true, &[admit]);
    check_join(federation.dc(0), MANAGEMENT, federation.join_address(1), true, &["tribune federation add dc2"]);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_join_names_a_missing_certificate_and_a_different_authority() {
    if Program::under_test().is_consul() {
        return skip("Consul's gossip has no certificates");
    }
    let one = Federation::start(vec![Member::new("dc1", 1, 0)]).unwrap();
    let other = Federation::start(vec![Member::new("dc2", 1, 0)]).unwrap();
    check_join(one.dc(0), "", other.join_address(0), false, &["different CAs", "tribune invite -datacenter"]);

    let plain = TestCluster::start(1, 0).unwrap();
    let location = plain.location(0);
    let address = format!("{}:{}", location.host.address, location.ports.serf_wan);
    let remedies = ["tribune invite -datacenter", "tribune tls cert create -server"];
    check_join(&plain, "", other.join_address(0), false, &remedies);
    check_join(other.dc(0), "", &address, false, &remedies);
}
