//! The ACL setup of scenarios: deny by default, a known management token, and an anonymous token for discovery.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::http::Request;
use crate::node::TestNode;

pub(super) const MANAGEMENT_TOKEN: &str = "5ce9a210-bbbb-4000-8000-000000000001";
const ANONYMOUS_TOKEN_PATH: &str = "/v1/acl/token/00000000-0000-0000-0000-000000000002";

/// The rules of the anonymous token, which DNS uses too.
const ANONYMOUS_RULES: &str = r#"
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
service_prefix "secret" { policy = "deny" }
"#;

/// The configuration of every agent. The management token is also the default token until [`finish_setup`], because
/// the harness sends no token while it waits for agents to start.
pub(super) fn configuration() -> Value {
    let secret = MANAGEMENT_TOKEN;
    let tokens = json!({"master": secret, "agent": secret, "replication": secret, "default": secret});
    let acl = json!({"enabled": true, "default_policy": "deny", "enable_token_replication": true, "tokens": tokens});
    json!({"primary_datacenter": "dc1", "acl": acl})
}

/// Gives the anonymous token its rules through `primary`, and removes the default token of `agents`.
pub(super) fn finish_setup<'a>(primary: &TestNode, agents: impl IntoIterator<Item = &'a TestNode>) -> Result<()> {
    primary.put("/v1/acl/policy", &json!({"Name": "anonymous", "Rules": ANONYMOUS_RULES}))?;
    let response = reset_anonymous_token().send(primary.http())?;
    ensure!(response.status == 200, "the anonymous token was not updated: {}", response.text());
    agents.into_iter().try_for_each(|agent| agent.put("/v1/agent/token/default", &json!({"Token": ""})).map(drop))
}

/// The request that leaves the anonymous token with only its own policy.
pub(super) fn reset_anonymous_token() -> Request {
    Request::new("PUT", ANONYMOUS_TOKEN_PATH).body(json!({"Policies": [{"Name": "anonymous"}]}).to_string())
}
