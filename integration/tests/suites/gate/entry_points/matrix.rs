//! Every scenario through every entry point with ACLs. `TRIBUNE_SCENARIO=part/of/path` runs only some.

use crate::entry_points::matrix::check;

#[test]
#[ignore = "slow; run .ci/run"]
fn default_configuration_with_acls() {
    check(false, true);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn custom_configuration_with_acls() {
    check(true, true);
}
