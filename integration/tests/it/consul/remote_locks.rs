//! `consul lock -datacenter` against datacenters that run Tribune.

use super::lab::consul;
use crate::resilience::remote_locks::LockContest;

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn consul_lock_works_from_other_datacenters() {
    LockContest::start(&consul(), 1).assert_handover_in_partition();
}
