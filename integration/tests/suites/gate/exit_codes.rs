//! Exit code 0 means that a command did all that was asked.

use crate::fixtures::exit_codes::{check, start};

#[test]
#[ignore = "slow; run .ci/run"]
fn force_leave_waits_for_the_failure_of_a_host_that_has_just_died() {
    let mut cluster = start();
    check(&cluster, "members", 0, "dc1-client-0");
    cluster.kill(1).unwrap();
    check(&cluster, "keyring -list", 2, "The keys of these members are unknown: dc1-client-0");
    check(&cluster, "force-leave -prune dc1-client-0", 0, "");
    let members = check(&cluster, "members", 0, "dc1-server-0");
    assert!(!members.contains("dc1-client-0"), "{members}");
}
