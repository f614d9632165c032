//! Two Vault servers keep their data and their lock in Tribune, register themselves, and issue Tribune's tokens.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::Request;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

use super::RunningTool;

/// The policy in `docs/integrations/vault.md`.
const RULES: &str = r#"key_prefix "vault/" { policy = "write" }
service "vault" { policy = "write" }
agent_prefix "" { policy = "read" }
session_prefix "" { policy = "write" }"#;

const PORT: u16 = 8200;

#[test]
#[ignore = "needs the path of Vault in TRIBUNE_TEST_VAULT; run .ci/suite hashicorp"]
fn a_standby_takes_over_and_revokes_issued_tokens() {
    let server = Machine::new("server").initialized();
    let [first, second] = ["first", "second"].map(|name| Machine::new(name).joined(&server.invite("-client")));
    let operator = server.operator();
    let token = step("create a token", || operator.create_token("vault", RULES));
    let active = start_vault(&first, &token.secret);
    let _standby = start_vault(&second, &token.secret);

    let shares = json!({"secret_shares": 1, "secret_threshold": 1});
    let keys = step("initialize", || call(&first, "", "sys/init", &shares));
    let root = keys["root_token"].as_str().unwrap();
    for (host, name) in [(&first, "active.vault.service"), (&second, "standby.vault.service")] {
        step("unseal", || call(host, "", "sys/unseal", &json!({"key": keys["keys"][0]})));
        wait(name, || operator.resolves(name, &[&host.address.to_string()]));
    }

    let access = json!({"address": server.http(), "token": server.management_token()});
    wait("enable the engine", || call(&first, root, "sys/mounts/consul", &json!({"type": "consul"})).map(drop));
    step("configure the engine", || call(&first, root, "consul/config/access", &access));
    step("create a role", || call(&first, root, "consul/roles/web", &json!({"service_identities": ["web"]})));
    let issued = step("issue a token", || call(&first, root, "consul/creds/web", &Value::Null));
    let holder = server.with_token(issued["data"]["token"].as_str().unwrap());
    step("the token works", || holder.get("/v1/acl/token/self"));

    drop(active);
    wait("the standby takes over", || operator.resolves("active.vault.service", &[&second.address.to_string()]));
    wait("revoke", || call(&second, root, "sys/leases/revoke-prefix/consul", &json!({"sync": true})).map(drop));
    wait("the token is deleted", || holder.fails("GET", "/v1/acl/token/self", 403, "ACL not found"));
}

fn start_vault(host: &Machine, secret: &str) -> RunningTool {
    let address = SocketAddr::from((host.address, PORT));
    let configuration = json!({
        "disable_mlock": true,
        "api_addr": format!("http://{address}"),
        "listener": {"tcp": {"address": address, "tls_disable": true}},
        "storage": {"consul": {"address": host.http(), "token": secret}},
    });
    let file = host.path("vault.json");
    fs::write(&file, configuration.to_string()).unwrap();
    let flag = format!("-config={}", file.display());
    let vault = RunningTool::start("TRIBUNE_TEST_VAULT", &["server", &flag], host.path("vault.log"));
    wait("Vault responds", || call(host, "", "sys/seal-status", &Value::Null).map(drop));
    vault
}

/// Sends a PUT, or a GET if the body is null. It must succeed.
fn call(host: &Machine, token: &str, path: &str, body: &Value) -> Result<Value> {
    let target = format!("/v1/{path}");
    let request =
        if body.is_null() { Request::new("GET", &target) } else { Request::new("PUT", &target).body(body.to_string()) };
    let response = request.header("X-Vault-Token", token).send((host.address, PORT).into())?;
    ensure!(response.status < 300, "{path}: {} {}", response.status, response.text());
    if response.body.is_empty() { Ok(Value::Null) } else { response.json() }
}
