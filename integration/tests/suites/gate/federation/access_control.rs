//! Replicated tokens stay valid without the primary datacenter.

use std::time::Instant;

use serde_json::json;
use tribune_integration::{LinkCondition, Program, eventually, skip};

use super::REFUSAL_LIMIT;
use crate::LIMIT;
use crate::fixtures::federated_acls::{MANAGEMENT, federation, read, send_request};

/// A secret that belongs to no token.
const UNKNOWN: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1fff";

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
