//! Drained instances stay drained when their application registers again.

use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::{Member, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{start_datacenters, wait_for_catalog, wait_for_list};
use crate::fixtures::nacos_drains::{
    drain, never_served, observer, register, update, wait_until_departed, wait_until_drained,
};

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_drain_removes_the_copy_that_a_restarted_agent_left_behind() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let cluster = federation.dc_mut(0);
    let _before = register(cluster.node(1), "");
    wait_for_catalog(cluster.node(0), "web?passing", 4);
    cluster.kill(1).unwrap();
    cluster.restart(1).unwrap();
    let _after = register(cluster.node(0), "");
    wait_for_catalog(cluster.node(0), "web?passing", 8);
    update(cluster.node(0), 1, ("enabled", "false"));
    wait_for_catalog(cluster.node(0), "web?passing", 6);
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_registration_without_a_reachable_server_waits_for_the_drain() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let cluster = federation.dc_mut(0);
    let _before = register(cluster.node(0), "");
    drain(cluster.node(0));
    // The client agent needs the token in its cache.
    wait_for_list(cluster.node(1), "other", &[]);
    cluster.kill(0).unwrap();
    let _after = register(cluster.node(1), "");
    assert_eq!(cluster.node(1).json("/v1/agent/services").unwrap(), json!({}));
    cluster.restart(0).unwrap();
    wait_until_drained(cluster.node(1));
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_drain_outlasts_the_loss_of_the_quorum() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 3, 0)]);
    let cluster = federation.dc_mut(0);
    let (leader, followers) = cluster.roles().unwrap();
    let _before = register(cluster.node(leader), "");
    drain(cluster.node(leader));
    wait_for_catalog(cluster.node(followers[0]), "web?stale&filter=Service.Meta.operator==b", 1);
    never_served(observer(cluster.node(followers[0])), || {
        [leader, followers[1]].into_iter().try_for_each(|server| cluster.kill(server)).unwrap();
        let _after = register(cluster.node(followers[0]), "");
        wait_until_drained(cluster.node(followers[0]));
    });
}

#[test]
#[ignore = "waits for timeouts; run .ci/suite nacos"]
fn a_drain_outlasts_a_long_stop_of_its_agent_but_not_its_application() {
    let mut federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let cluster = federation.dc_mut(0);
    let _before = register(cluster.node(1), "");
    drain(cluster.node(1));
    never_served(observer(cluster.node(0)), || {
        cluster.node(1).signal(Signal::SIGTERM).unwrap();
        cluster.node_mut(1).wait_end().unwrap();
        wait_until_departed(cluster.node(0));
        cluster.restart(1).unwrap();
        let _after = register(cluster.node(1), "");
        wait_until_drained(cluster.node(1));
    });
    let is_removed = || Ok(cluster.node(0).json("/v1/health/service/web")? == json!([]));
    eventually("the departed instances are removed", 4 * LIMIT, is_removed).unwrap();
}
