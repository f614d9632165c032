//! ACL setup for a benchmarked server: the token that every request carries, and its policy of 100 rules.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::server::START_LIMIT;
use crate::wire::{Connection, Response, TOKEN, with_token};

/// The management token, used for setup.
pub(crate) const MANAGEMENT: &str = "6d616e61-6765-4d65-8e74-000000000001";
/// The rules that the benchmarks need. The remaining rules are filler that each authorization has to skip.
const USED: [&str; 10] = [
    r#"service_prefix "web-" { policy = "write" }"#,
    r#"service_prefix "ring-" { policy = "write" }"#,
    r#"service_prefix "own-" { policy = "write" }"#,
    r#"node_prefix "" { policy = "write" }"#,
    r#"agent_prefix "" { policy = "read" }"#,
    r#"session_prefix "" { policy = "write" }"#,
    r#"key_prefix "bench/" { policy = "write" }"#,
    r#"key_prefix "nacos/" { policy = "write" }"#,
    r#"event "bench" { policy = "write" }"#,
    r#"operator = "read""#,
];
/// Number of rules in the policy.
const RULES: usize = 100;

/// Returns the configuration that enables ACLs. DNS and the agent itself also use the benchmark token.
pub(crate) fn configuration() -> Value {
    json!({
        "enabled": true, "default_policy": "deny",
        "tokens": {"initial_management": MANAGEMENT, "agent": TOKEN, "dns": TOKEN},
    })
}

/// Creates the policy and the token once the leader has created the management token.
pub(crate) async fn set_up(connection: &mut Connection, management: &str) -> Result<()> {
    let own = with_token(management, "GET", "/v1/acl/token/self", "");
    let started = Instant::now();
    while connection.send(&own).await?.status != 200 {
        ensure!(started.elapsed() < START_LIMIT, "management token not available after {START_LIMIT:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let others = (USED.len()..RULES).map(|number| match number % 3 {
        0 => format!(r#"service "web-front-{number}" {{ policy = "read" }}"#),
        1 => format!(r#"service_prefix "team-{number}-" {{ policy = "write" }}"#),
        _ => format!(r#"key_prefix "team-{number}/" {{ policy = "write" }}"#),
    });
    let rules: Vec<_> = USED.iter().map(|rule| (*rule).to_owned()).chain(others).collect();
    let policy = json!({"Name": "bench", "Rules": rules.join("\n")});
    create(connection, management, "/v1/acl/policy", &policy).await?;
    create(connection, management, "/v1/acl/token", &json!({"SecretID": TOKEN, "Policies": [{"Name": "bench"}]})).await
}

async fn create(connection: &mut Connection, management: &str, path: &str, object: &Value) -> Result<()> {
    let request = with_token(management, "PUT", path, &object.to_string());
    let Response { status, body, .. } = connection.send(&request).await?;
    ensure!(status == 200, "{path} returned {status}: {}", String::from_utf8_lossy(&body));
    Ok(())
}
