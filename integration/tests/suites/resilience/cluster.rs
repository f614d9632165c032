//! A rolling replacement of all servers of a datacenter.

use std::fs;

use tribune_integration::TestCluster;

use crate::gate::cluster::restart_one_by_one;

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_rolling_replacement_of_all_servers_loses_no_write_and_fails_no_stale_read() {
    let mut cluster = TestCluster::start(3, 0).unwrap();
    restart_one_by_one(&mut cluster, &[0, 1, 2], |server| fs::remove_dir_all(server.data_dir()).unwrap());
}
