//! Drained instances stay drained when their application registers again.

use tribune_integration::Member;

use crate::fixtures::nacos::start_datacenters;
use crate::fixtures::nacos_drains::{
    drain, never_served, observer, register, undrain, wait_for_passing, wait_until_drained,
};

/// The least that an application needs to register.
const WRITE_WEB: &str = r#"service "web" { policy = "write" }"#;

#[test]
#[ignore = "slow; run .ci/run"]
fn a_drain_outlasts_the_restart_and_the_failure_of_its_agent() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 1)]);
    let cluster = federation.dc_mut(0);
    let (leader, followers) = cluster.roles().unwrap();
    let first = followers[0];
    let token = cluster.node(leader).token("web", WRITE_WEB).unwrap();
    let mut applications = vec![register(cluster.node(first), &token)];
    drain(cluster.node(first));
    never_served(observer(cluster.node(leader)), || {
        cluster.kill(first).unwrap();
        cluster.node_mut(first).relaunch().unwrap();
        applications.push(register(cluster.node(first), &token));
        wait_until_drained(cluster.node(first));

        cluster.kill(first).unwrap();
        applications.push(register(cluster.node(3), &token));
        wait_until_drained(cluster.node(3));
    });

    // The first server's entries are still drained, but older.
    undrain(cluster.node(3));
    wait_for_passing(cluster.node(3), &[1, 2, 3, 4]);
    cluster.kill(3).unwrap();
    cluster.restart(first).unwrap();
    applications.push(register(cluster.node(first), &token));
    wait_for_passing(cluster.node(first), &[1, 2, 3, 4]);
}
