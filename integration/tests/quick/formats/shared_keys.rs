//! What the files of a release contain about keys and locks that are shared with another datacenter.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::wait;

const REPLICATION: &str = "/v1/tribune/kv-replication";

/// Two values of this size fill the first page of a copy. They compress to almost nothing.
const LARGE_VALUE_BYTES: usize = 524_200;

/// A limit that admits that page and no further value, so that the page stays staged.
const STAGED_BYTES_MAX: usize = 1_200_000;

/// Writes one record and one command of every kind, with this name. `remote` is an operator of dc2.
pub(super) fn write(agent: &Agent, remote: &Agent, name: &str) -> Result<()> {
    change(agent, "PUT", &format!("allowed?prefix=granted/{name}/&to=dc2"));
    change(agent, "PUT", &format!("allowed?prefix=revoked/{name}/&to=dc2"));
    change(agent, "DELETE", &format!("allowed?prefix=revoked/{name}/&to=dc2"));

    change(remote, "PUT", &format!("allowed?prefix=stored/{name}/&to=dc1"));
    copy_prefix(agent, remote, &format!("stored/{name}/copied/"))?;
    copy_prefix(agent, remote, &format!("stored/{name}/taken-over/"))?;
    change(agent, "DELETE", &format!("copies?prefix=stored/{name}/taken-over/"));
    stage_prefix(agent, remote, &format!("stored/{name}/staged/"))?;
    lock_from_remote(agent, remote, name)
}

/// Retries, because a new or restarted datacenter needs some time to connect.
fn change(agent: &Agent, method: &str, target: &str) {
    wait(target, || agent.ok(method, &format!("{REPLICATION}/{target}"), &Value::Null).map(drop));
}

/// Leaves a complete copy that has received a listing and a deletion.
fn copy_prefix(agent: &Agent, remote: &Agent, prefix: &str) -> Result<()> {
    let removed = format!("/v1/kv/{prefix}removed");
    remote.ok("PUT", &format!("/v1/kv/{prefix}kept?flags=7"), &json!(prefix))?;
    remote.ok("PUT", &removed, &json!(prefix))?;
    change(agent, "PUT", &format!("copies?prefix={prefix}&from=dc2"));
    wait("copy the keys", || agent.get(&removed).map(drop));

    remote.ok("DELETE", &removed, &Value::Null)?;
    wait("copy the deletion", || agent.fails("GET", &removed, 404, ""));
    Ok(())
}

/// Leaves a copy that is frozen in its first pass, with staged values and a staged deletion.
fn stage_prefix(agent: &Agent, remote: &Agent, prefix: &str) -> Result<()> {
    agent.ok("PUT", &format!("/v1/kv/{prefix}0"), &json!("still visible"))?;
    for number in 1..=3 {
        remote.ok("PUT", &format!("/v1/kv/{prefix}{number}?flags={number}"), &json!("x".repeat(LARGE_VALUE_BYTES)))?;
    }
    change(agent, "PUT", &format!("copies?prefix={prefix}&from=dc2&replace=true&max-bytes={STAGED_BYTES_MAX}"));
    wait("freeze the copy after one page", || {
        let list = agent.get(REPLICATION)?.json()?;
        let mut copies = list["Copies"].as_array().into_iter().flatten();
        ensure!(copies.any(|copy| copy["Prefix"] == prefix && copy["Failure"] == "too-large"), "{list}");
        Ok(())
    });
    Ok(())
}

/// Leaves a lock whose session belongs to no node. Its TTL starts again with each leader, so it never expires here.
fn lock_from_remote(agent: &Agent, remote: &Agent, name: &str) -> Result<()> {
    let rules = r#"session_prefix "dc2/" { policy = "write" }"#;
    let client = remote.using(&agent.create_token(&format!("remote-{name}"), rules)?);
    let request = json!({"Name": format!("remote-{name}"), "TTL": "24h"});
    let mut session = Value::Null;
    wait("create a session from the other datacenter", || {
        session = client.ok("PUT", "/v1/session/create?dc=dc1", &request)?.json()?;
        Ok(())
    });
    let session = session["ID"].as_str().context("no session ID")?;
    agent.ok("PUT", &format!("/v1/kv/stored/{name}/remote-lock?acquire={session}"), &json!(name)).map(drop)
}
