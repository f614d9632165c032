//! The primary datacenter's tokens and policies are valid in every datacenter, and local tokens only in their own.

use std::time::Duration;

use serde_json::{Value, json};
use tribune_integration::{Program, TestCluster, eventually, skip};

use crate::fixtures::federated_acls::{MANAGEMENT, federation, read, send_request};

/// A change counts everywhere within a second or two; the rest is for a busy machine.
const COPIED_WITHIN: Duration = Duration::from_secs(15);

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
