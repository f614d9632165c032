//! The primary datacenter's tokens and policies are valid in every datacenter, and local tokens only in their own.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tribune_integration::{
    Federation, LinkCondition, Member, Program, Request, Response, TestCluster, eventually, skip,
};

use super::{REFUSAL_LIMIT, start};
use crate::LIMIT;

/// The secret of a global management token.
const MANAGEMENT: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f00";
/// A secret that belongs to no token.
const UNKNOWN: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1fff";
/// A change counts everywhere within a second or two; the rest is for a busy machine.
const COPIED_WITHIN: Duration = Duration::from_secs(15);

fn federation() -> Federation {
    let federation = start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 1)]);
    // A write through the secondary returns once it is replicated there.
    let token = json!({"SecretID": MANAGEMENT, "Policies": [{"Name": "global-management"}]});
    federation.dc(1).node(0).put("/v1/acl/token", &token).unwrap();
    federation
}

fn send_request(cluster: &TestCluster, method: &str, target: &str, token: &str, body: &Value) -> Response {
    let request = Request::new(method, target).header("X-Consul-Token", token).body(body.to_string());
    request.send_within(cluster.http(0), LIMIT).unwrap()
}

fn read(cluster: &TestCluster, target: &str, token: &str) -> Response {
    send_request(cluster, "GET", target, token, &Value::Null)
}

/// Creates an object and returns its representation.
fn create(cluster: &TestCluster, target: &str, body: &Value) -> Value {
    let created = send_request(cluster, "PUT", target, MANAGEMENT, body);
    assert_eq!(created.status, 200, "{target}: {}", created.text());
    created.json().unwrap()
}

fn secret(token: &Value) -> &str {
    token["SecretID"].as_str().unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn primary_acls_apply_in_all_datacenters() {
    if Program::under_test().is_consul() {
        return skip("Consul copies tokens only when it is set up for it");
    }
    let federation = federation();
    let primary = federation.dc(0);
    let other = federation.dc(1);
    for cluster in federation.dcs() {
        assert_eq!(send_request(cluster, "PUT", "/v1/kv/a", MANAGEMENT, &json!("v")).status, 200);
    }

    let reader = json!({"Name": "reader", "Rules": "key_prefix \"\" { policy = \"read\" }"});
    create(other, "/v1/acl/policy", &reader);
    let global = create(other, "/v1/acl/token", &json!({"Policies": [{"Name": "reader"}]}));
    assert_eq!(
        read(primary, "/v1/kv/a", secret(&global)).status,
        200,
        "the object was not created in the primary datacenter"
    );
    eventually("the token works in the datacenter that requested it", COPIED_WITHIN, || {
        Ok(read(other, "/v1/kv/a", secret(&global)).status == 200)
    })
    .unwrap();

    let local = create(other, "/v1/acl/token", &json!({"Policies": [{"Name": "reader"}], "Local": true}));
    assert_eq!(read(other, "/v1/kv/a", secret(&local)).status, 200);
    assert_eq!(read(primary, "/v1/kv/a", secret(&local)).text(), "ACL not found");
    let elsewhere = read(other, "/v1/kv/a?dc=dc1", secret(&local));
    assert_eq!(elsewhere.status, 403);
    assert!(elsewhere.text().contains("the token is local to dc2"), "{}", elsewhere.text());

    let accessor = global["AccessorID"].as_str().unwrap();
    assert_eq!(read(other, "/v1/kv/a?dc=dc1&cached", secret(&global)).status, 200);
    let removed = send_request(primary, "DELETE", &format!("/v1/acl/token/{accessor}"), MANAGEMENT, &Value::Null);
    assert_eq!(removed.status, 200, "{}", removed.text());
    eventually("a removed token ends everywhere", COPIED_WITHIN, || {
        let targets = ["/v1/kv/a", "/v1/kv/a?dc=dc1", "/v1/catalog/nodes?dc=dc1&cached"];
        Ok(targets.iter().all(|target| read(other, target, secret(&global)).status == 403))
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn replicated_tokens_work_without_the_primary() {
    if Program::under_test().is_consul() {
        return skip("Consul copies tokens only when it is set up for it");
    }
    let federation = federation();
    let other = federation.dc(1);
    assert_eq!(send_request(other, "PUT", "/v1/kv/a", MANAGEMENT, &json!("v")).status, 200);

    federation.set_all(LinkCondition::Silent).unwrap();
    eventually("the failure is reported", LIMIT, || {
        let status = read(other, "/v1/acl/replication", MANAGEMENT).json()?;
        Ok(status["LastErrorMessage"].as_str().is_some_and(|error| !error.is_empty()))
    })
    .unwrap();
    assert_eq!(read(other, "/v1/kv/a", MANAGEMENT).status, 200);

    let started = Instant::now();
    let refused = read(other, "/v1/kv/a", UNKNOWN);
    assert_eq!((refused.status, refused.text().as_str()), (403, "ACL not found"));
    assert!(started.elapsed() < REFUSAL_LIMIT, "{:?}", started.elapsed());

    let policy = json!({"Name": "late", "Rules": ""});
    let failed = send_request(other, "PUT", "/v1/acl/policy", MANAGEMENT, &policy);
    assert_eq!(failed.status, 500);
    assert!(failed.text().starts_with("rpc error making call: "), "{}", failed.text());

    federation.set_all(LinkCondition::Open).unwrap();
    eventually("policies can be created again", LIMIT, || {
        // The request that got no response may still have been applied.
        let response = send_request(other, "PUT", "/v1/acl/policy", MANAGEMENT, &policy);
        Ok(response.status == 200 || response.text().contains("already exists"))
    })
    .unwrap();
}
