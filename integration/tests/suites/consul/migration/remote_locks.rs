//! `consul lock` against datacenters that run Tribune.

use crate::consul::lab::consul;
use crate::resilience::lock_holders::assert_handover_from_unplugged_host;
use crate::resilience::remote_locks::LockContest;

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn consul_lock_works_from_other_datacenters() {
    LockContest::start(&consul(), 1).assert_handover_in_partition();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn consul_lock_has_one_holder_when_its_local_server_hangs() {
    LockContest::start(&consul(), 1).assert_handover_when_server_hangs();
}

#[test]
#[ignore = "needs Consul and root; run .ci/consul"]
fn consul_lock_has_one_holder_when_a_client_host_is_unplugged() {
    assert_handover_from_unplugged_host(&consul(), 1, false);
}

#[test]
#[ignore = "needs Consul and root; run .ci/consul"]
fn consul_semaphore_has_no_extra_holder_when_a_client_host_is_unplugged() {
    assert_handover_from_unplugged_host(&consul(), 2, false);
}

#[test]
#[ignore = "needs Consul and root; run .ci/consul"]
fn consul_semaphore_has_no_extra_holder_when_a_server_host_is_unplugged() {
    assert_handover_from_unplugged_host(&consul(), 2, true);
}
