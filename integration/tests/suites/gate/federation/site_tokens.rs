//! What a local token discovers in another datacenter. `.ci/suite federation` runs this test too.

use serde_json::json;
use tribune_integration::agent::{READ_MODES, contains};
use tribune_integration::step::{step, wait};

use crate::federation::lab::{Lab, single, with_client};
use crate::federation::site_tokens::{UNKNOWN, WEB, create_local_token, is_denied, register_services};

const READ_WEB: &str = r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#;

#[test]
#[ignore = "slow; run .ci/run"]
fn a_local_token_discovers_remote_services_but_reads_no_keys() {
    const HEALTH: &str = "/v1/health/service/web?dc=dc1";
    let lab = Lab::invite([single("dc1"), with_client("dc2")]);
    let [dc1, dc2] = lab.operators();
    register_services(&dc1);
    step("write a key", || dc1.ok("PUT", "/v1/kv/key", &json!(1)));
    let [remote_only, local_only] = ["dc1", "dc2"].map(|name| {
        let policy = json!({"Name": name, "Rules": READ_WEB, "Datacenters": [name]});
        step("create a policy for one datacenter", || dc1.ok("PUT", "/v1/acl/policy", &policy));
        create_local_token(&dc2, name)
    });

    for agent in &lab.managed_agents(1) {
        wait("DNS answers", || agent.resolves("web.service.dc1", &[WEB]));
        wait("the site's management token finds the instance", || agent.finds_in_all_modes(HEALTH, &[WEB]));
        step("also in a consistent read", || agent.finds(&format!("{HEALTH}&consistent"), &[WEB]));
        for path in ["catalog/services", "catalog/service/web", "catalog/nodes", "health/checks/web"] {
            step(path, || contains(&agent.get(&format!("/v1/{path}?dc=dc1"))?.text(), &["web"]));
        }

        let limited = agent.using(&remote_only);
        wait("a policy for dc1 applies", || limited.finds_in_all_modes(HEALTH, &[WEB]));
        wait("only as far as its rules go", || is_denied(&limited, "/v1/health/service/payroll?dc=dc1"));
        wait("a policy for dc2 does not", || is_denied(&agent.using(&local_only), HEALTH));
        for mode in READ_MODES {
            let target = format!("{HEALTH}{mode}");
            step("an unknown token is refused", || {
                agent.with_secret(UNKNOWN).fails("GET", &target, 403, "ACL not found")
            });
        }
        for (method, target) in
            [("GET", "/v1/kv/key?dc=dc1"), ("GET", "/v1/kv/?keys&dc=dc1"), ("PUT", "/v1/kv/key?dc=dc1")]
        {
            step("keys need a global token", || agent.fails(method, target, 403, "the token is local to dc2"));
        }
    }
    for anonymous in lab.agents(1) {
        step("a request without a token is denied", || is_denied(&anonymous, HEALTH));
    }
}
