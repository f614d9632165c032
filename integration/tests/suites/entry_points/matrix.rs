//! Every scenario through every entry point without ACLs. `TRIBUNE_SCENARIO=part/of/path` runs only some.

use tribune_integration::{EntryPointMatrix, Program};

use crate::gate::scenarios::selected_scenarios;

/// Runs the scenarios that have a `# config:` in one deployment, or all others in another.
pub(crate) fn check(has_configuration: bool, has_acl: bool) {
    let mut scenarios = selected_scenarios();
    scenarios.retain(|scenario| scenario.runs_in_cluster() && scenario.has_configuration() == has_configuration);
    if scenarios.is_empty() {
        return;
    }
    let matrix = EntryPointMatrix::start(&Program::under_test(), &scenarios, has_acl).unwrap();
    let failures: Vec<_> = scenarios.iter().flat_map(|scenario| matrix.run(scenario).unwrap()).collect();
    assert!(failures.is_empty(), "{} runs failed:\n\n{}", failures.len(), failures.join("\n\n"));
}

#[test]
#[ignore = "slow; run .ci/suite entry-points"]
fn default_configuration_without_acls() {
    check(false, false);
}

#[test]
#[ignore = "slow; run .ci/suite entry-points"]
fn custom_configuration_without_acls() {
    check(true, false);
}
