//! Requests that an agent refuses before it works on them.

use serde_json::json;
use tribune_integration::{Federation, FederationSettings, Member, Program, Request, TestCluster, eventually, skip};

use crate::LIMIT;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn rate_limits_apply_after_a_reload() {
    if Program::under_test().is_consul() {
        return skip("the test depends on how Tribune counts requests");
    }
    let mut cluster = TestCluster::start(1, 1).unwrap();
    let of_server = json!({"mode": "enforcing", "write_rate": 0.001});
    let limits = json!({"limits": {"request_limits": of_server, "rpc_rate": 0.001, "rpc_max_burst": 3}});
    for number in 0..2 {
        cluster.node_mut(number).configure(&limits).unwrap();
        cluster.send_until_ok(number, &Request::new("PUT", "/v1/agent/reload")).unwrap();
    }

    for (step, (number, method, target, status)) in [
        (1, "PUT", "/v1/kv/a", 200),
        (1, "PUT", "/v1/kv/a", 429),
        (0, "PUT", "/v1/kv/a", 429),
        (1, "GET", "/v1/kv/a", 200),
        (1, "GET", "/v1/kv/a", 429),
        (0, "GET", "/v1/kv/a", 200),
        (1, "GET", "/v1/agent/services", 200),
        (0, "PUT", "/v1/agent/reload", 200),
    ]
    .into_iter()
    .enumerate()
    {
        let response = Request::new(method, target).send(cluster.http(number)).unwrap();
        assert_eq!(response.status, status, "step {step}: {}", response.text());
        assert_eq!(response.header("retry-after").is_some(), status == 429, "step {step}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_restore_with_an_unknown_token_is_neither_inflated_nor_forwarded() {
    if Program::under_test().is_consul() {
        return skip("Consul has no admissions");
    }
    let configuration = json!({"primary_datacenter": "absent", "acl": {"enabled": true, "default_policy": "deny"}});
    let secondary = Member::new("dc2", 1, 0).configured(&configuration);
    let federation = Federation::launch(FederationSettings::linked(vec![secondary])).unwrap();

    // Inflating this body, or looking for that datacenter, fails with 500.
    for (target, reason) in [("/v1/snapshot", "from the primary"), ("/v1/snapshot?dc=dc3", "ACL not found")] {
        let request = Request::new("PUT", target).header("X-Consul-Token", "made-up").body("not an archive");
        eventually(target, LIMIT, || {
            let response = request.send(federation.dc(0).http(0));
            Ok(response.is_ok_and(|response| response.status == 403 && response.text().contains(reason)))
        })
        .unwrap();
    }
}
