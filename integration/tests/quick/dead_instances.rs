//! A dead instance leaves DNS after its token was deleted.

use serde_json::{Value, json};
use tribune_integration::{Member, Request, eventually};

use crate::fixtures::dead_instances::DETECTION_LIMIT;
use crate::fixtures::secured::start_secured;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_failing_check_reaches_the_catalog_after_its_token_was_deleted() {
    let federation = start_secured(vec![Member::new("dc1", 1, 1)], &json!({}));
    let cluster = federation.dc(0);
    let create_token = |body: Value| cluster.node(0).put("/v1/acl/token", &body).unwrap().json().unwrap();
    for node in [0, 1] {
        let agent = cluster.node(node);
        let name = cluster.name(node);
        let own = create_token(json!({"NodeIdentities": [{"NodeName": name, "Datacenter": "dc1"}]}));
        agent.put("/v1/agent/token/agent", &json!({"Token": own["SecretID"]})).unwrap();
        let token = create_token(json!({"ServiceIdentities": [{"ServiceName": "web"}]}));
        let service = json!({"Name": "web", "Check": {"TTL": "10m", "Status": "passing"}});
        let register = Request::new("PUT", "/v1/agent/service/register").body(service.to_string());
        cluster.send_until_ok(node, &register.header("X-Consul-Token", token["SecretID"].as_str().unwrap())).unwrap();
        let delete = Request::new("DELETE", &format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap()));
        cluster.send_until_ok(0, &delete).unwrap();

        for (verb, status) in [("warn", "warning"), ("fail", "critical")] {
            agent.put(&format!("/v1/agent/check/{verb}/service:web"), &Value::Null).unwrap();
            eventually(&format!("the check on {name} is {status}"), DETECTION_LIMIT, || {
                let checks = agent.json(&format!("/v1/health/node/{name}?filter=ServiceName==web"))?;
                Ok(checks[0]["Status"] == status)
            })
            .unwrap();
        }
    }
}
