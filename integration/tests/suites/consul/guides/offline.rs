//! The guide for a migration with downtime. Each test has its own file of hidden steps in `docs/guides/pages`.

use crate::docs::guides::lab::Lab;
use crate::docs::guides::{BINARY, DC1};
use crate::fixtures::migration_guides::OFFLINE;
use crate::fixtures::page::{self, Step};

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn a_datacenter_is_migrated_with_downtime_and_rolled_back() {
    follow(OFFLINE, &steps_from_consul());
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn a_consul_with_default_settings_is_migrated_with_downtime() {
    let mut steps = steps_from_consul();
    for step in &mut steps {
        let script = step.script.replace("https://10.0.1.11:8501", "http://10.0.1.11:8500").replace("# acl {", "acl {");
        let needs_file = |line: &&str| line.contains("consul-agent-ca.pem") || line.contains("cat management.token");
        step.script = script.lines().filter(|line| !needs_file(line)).collect::<Vec<_>>().join("\n");
    }
    follow("offline-migration-plain", &steps);
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn a_site_that_has_migrated_by_hand_is_rebuilt_with_downtime() {
    let mut steps = page::read(OFFLINE);
    steps.retain(|step| !step.script.contains("consul snapshot save"));
    let going_back = steps.iter().position(|step| step.script.contains("back.snap")).unwrap();
    steps[going_back].given.push("the_traffic_rule_is_kept".to_owned());
    follow("offline-migration-again", &steps);
}

/// Returns the steps without the one for a site that already runs Tribune.
fn steps_from_consul() -> Vec<Step> {
    let mut steps = page::read(OFFLINE);
    steps.retain(|step| !step.script.contains("reset.sh"));
    steps
}

fn follow(hidden_steps: &str, steps: &[Step]) {
    assert!(std::env::var_os("TRIBUNE_TEST_CONSUL").is_some(), "set TRIBUNE_TEST_CONSUL to the path of Consul");
    Lab::start(hidden_steps, DC1, BINARY).follow(hidden_steps, steps);
}
