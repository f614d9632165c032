//! With ACLs enabled, a datacenter that is not admitted receives no token, whatever the local state holds.

use serde_json::{Value, json};
use tribune_integration::{Federation, FederationSettings, Member, Program, Request, TestCluster, eventually, skip};

use crate::LIMIT;

const MANAGEMENT: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f01";

/// Allows anonymous reads, because the harness sends no token.
fn acl_configuration(primary: &str) -> Value {
    let acl = json!({"enabled": true, "default_policy": "allow", "tokens": {"initial_management": MANAGEMENT}});
    json!({"primary_datacenter": primary, "acl": acl})
}

/// Returns a datacenter that is its own primary and has the same management secret, which it can therefore echo.
fn edge() -> Member {
    Member::new("edge", 1, 0).configured(&acl_configuration("edge"))
}

fn with_management_token(method: &str, target: &str) -> Request {
    Request::new(method, target).header("X-Consul-Token", MANAGEMENT)
}

fn wait_for_management_token(cluster: &TestCluster) {
    let request = with_management_token("GET", "/v1/acl/token/self");
    eventually("the management token exists", LIMIT, || Ok(request.send_within(cluster.http(0), LIMIT)?.status == 200))
        .unwrap();
}

fn enable_acls(dc1: &mut TestCluster) {
    dc1.kill(0).unwrap();
    dc1.node_mut(0).configure(&acl_configuration("dc1")).unwrap();
    dc1.restart(0).unwrap();
}

fn edge_receives_token_from(cluster: &TestCluster) -> bool {
    let request = with_management_token("GET", "/v1/acl/token/self?dc=edge");
    let mut is_echoed = false;
    eventually("edge responds", LIMIT, || {
        let response = request.send_within(cluster.http(0), LIMIT)?;
        is_echoed = response.text().contains(MANAGEMENT);
        Ok(response.status < 500)
    })
    .unwrap();
    is_echoed
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn restoring_snapshot_without_acls_sends_no_token_to_a_datacenter_not_added() {
    if Program::under_test().is_consul() {
        return skip("Consul has no admissions");
    }
    let mut federation = Federation::start(vec![Member::new("dc1", 1, 0), edge()]).unwrap();
    let primary = federation.dc_mut(0);
    let archive = primary.send_until_ok(0, &Request::new("GET", "/v1/snapshot")).unwrap().body;

    enable_acls(primary);
    federation.dcs().iter().for_each(wait_for_management_token);
    let primary = federation.dc(0);
    assert!(!edge_receives_token_from(primary), "sent before the restore");

    primary.send_until_ok(0, &with_management_token("PUT", "/v1/snapshot").body(archive)).unwrap();
    assert!(!edge_receives_token_from(primary), "sent right after the restore");
    wait_for_management_token(primary);
    assert!(!edge_receives_token_from(primary), "sent after the leader has recreated the token");

    primary.send_until_ok(0, &with_management_token("PUT", "/v1/tribune/datacenters/edge/add")).unwrap();
    assert!(edge_receives_token_from(primary), "withheld from an admitted datacenter");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn secondary_without_replicated_acls_sends_no_token_to_a_datacenter_not_added() {
    if Program::under_test().is_consul() {
        return skip("Consul has no admissions");
    }
    let secondary = Member::new("dc2", 1, 0).configured(&acl_configuration("absent"));
    let mut federation = Federation::launch(FederationSettings::linked(vec![secondary, edge()])).unwrap();
    (0..2).for_each(|number| federation.dc_mut(number).node_mut(0).wait_ready().unwrap());
    wait_for_management_token(federation.dc(1));
    // Each side of a join records the other by itself, and edge refuses requests until it has.
    eventually("edge has recorded dc2", LIMIT, || {
        let datacenters =
            Request::new("GET", "/v1/catalog/datacenters").send_within(federation.dc(1).http(0), LIMIT)?;
        Ok(datacenters.text().contains("dc2"))
    })
    .unwrap();

    let secondary = federation.dc(0);
    secondary.send_until_ok(0, &Request::new("GET", "/v1/status/leader?dc=edge")).unwrap();
    assert!(!edge_receives_token_from(secondary));
}
