//! Keys, sessions and transactions.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{TestedAgent, UNSERVED, expect_ok};

pub(super) fn keys(tested: &TestedAgent) -> Result<()> {
    let path = format!("/v1/kv/{}", tested.unique_name("keys/one"));
    let absent = tested.send("GET", &path, "")?;
    ensure!(absent.status == 404 && absent.body.is_empty(), "absent: {} {}", absent.status, absent.text());
    ensure!(absent.header("x-consul-index").is_some(), "response for a missing key has no index");

    is(tested, "PUT", &format!("{path}?flags=42"), "first value", "true")?;
    let entry = tested.json(&path)?;
    ensure!(entry[0]["Flags"] == 42 && entry[0]["Value"] == "Zmlyc3QgdmFsdWU=", "{entry}");
    ensure!(entry[0]["LockIndex"] == 0 && entry[0]["CreateIndex"] == entry[0]["ModifyIndex"], "{entry}");

    is(tested, "GET", &format!("{path}?raw"), "", "first value")?;
    is(tested, "PUT", &path, "second", "true")?;
    let changed = tested.json(&path)?;
    ensure!(changed[0]["CreateIndex"] == entry[0]["CreateIndex"], "key was recreated: {changed}");
    ensure!(changed[0]["ModifyIndex"].as_u64() > entry[0]["ModifyIndex"].as_u64(), "not changed: {changed}");

    is(tested, "DELETE", &path, "", "true")?;
    ensure!(tested.send("GET", &path, "")?.status == 404, "still exists after deletion");
    Ok(())
}

pub(super) fn swap(tested: &TestedAgent) -> Result<()> {
    let path = format!("/v1/kv/{}", tested.unique_name("swap"));
    is(tested, "PUT", &format!("{path}?cas=0"), "a", "true")?;
    is(tested, "PUT", &format!("{path}?cas=0"), "b", "false")?;
    let index = tested.json(&path)?[0]["ModifyIndex"].as_u64().context("no ModifyIndex")?;
    is(tested, "PUT", &format!("{path}?cas={}", index + 1), "b", "false")?;
    is(tested, "PUT", &format!("{path}?cas={index}"), "b", "true")?;
    is(tested, "GET", &format!("{path}?raw"), "", "b")?;
    is(tested, "DELETE", &format!("{path}?cas={index}"), "", "false")?;
    let index = tested.json(&path)?[0]["ModifyIndex"].as_u64().context("no ModifyIndex")?;
    is(tested, "DELETE", &format!("{path}?cas={index}"), "", "true")
}

pub(super) fn tree(tested: &TestedAgent) -> Result<()> {
    let root = tested.unique_name("tree");
    for leaf in ["a", "b/one", "b/two", "c"] {
        is(tested, "PUT", &format!("/v1/kv/{root}/{leaf}"), leaf, "true")?;
    }
    let names = tested.json(&format!("/v1/kv/{root}/?keys"))?;
    let all = ["a", "b/one", "b/two", "c"].map(|leaf| format!("{root}/{leaf}"));
    ensure!(names == json!(all), "{names}");
    let top = tested.json(&format!("/v1/kv/{root}/?keys&separator=/"))?;
    ensure!(top == json!(["a", "b/", "c"].map(|leaf| format!("{root}/{leaf}"))), "{top}");
    let entries = tested.json(&format!("/v1/kv/{root}/b?recurse"))?;
    ensure!(entries.as_array().is_some_and(|list| list.len() == 2), "{entries}");
    is(tested, "DELETE", &format!("/v1/kv/{root}/?recurse"), "", "true")?;
    ensure!(tested.send("GET", &format!("/v1/kv/{root}/?keys"), "")?.status == 404, "still exists after deletion");
    Ok(())
}

pub(super) fn sessions(tested: &TestedAgent) -> Result<()> {
    let one = session(tested, "10s")?;
    let other = session(tested, "")?;
    let path = format!("/v1/kv/{}", tested.unique_name("lock"));
    is(tested, "PUT", &format!("{path}?acquire={one}"), "by one", "true")?;
    is(tested, "PUT", &format!("{path}?acquire={other}"), "by other", "false")?;

    let held = tested.json(&path)?;
    ensure!(held[0]["Session"] == one.as_str() && held[0]["LockIndex"] == 1, "{held}");
    is(tested, "PUT", &format!("{path}?release={other}"), "", "false")?;
    is(tested, "PUT", &format!("{path}?release={one}"), "free", "true")?;
    is(tested, "PUT", &format!("{path}?acquire={other}"), "by other", "true")?;

    let renewed = tested.put(&format!("/v1/session/renew/{one}"), &Value::Null)?.json()?;
    ensure!(renewed[0]["ID"] == one.as_str() && renewed[0]["TTL"] == "10s", "{renewed}");
    let info = tested.json(&format!("/v1/session/info/{other}"))?;
    ensure!(info[0]["Node"] == tested.local_node.as_str(), "{info}");

    let on_node = tested.json(&format!("/v1/session/node/{}", tested.local_node))?.to_string();
    let all = tested.json("/v1/session/list")?.to_string();
    ensure!([&one, &other].iter().all(|id| on_node.contains(*id) && all.contains(*id)), "{on_node} {all}");
    for session in [&one, &other] {
        is(tested, "PUT", &format!("/v1/session/destroy/{session}"), "", "true")?;
    }

    let freed = tested.json(&path)?;
    ensure!(freed[0].get("Session").is_none() && freed[0]["LockIndex"] == 2, "{freed}");
    is(tested, "DELETE", &path, "", "true")?;
    let without_session = tested.send_any("PUT", &format!("{path}?acquire={one}"), "")?;
    ensure!(without_session.status == 500, "a destroyed session acquired a lock: {}", without_session.text());
    ensure!(without_session.text().contains("invalid session"), "{UNSERVED}: {}", without_session.text());
    Ok(())
}

pub(super) fn transactions(tested: &TestedAgent) -> Result<()> {
    let one = tested.unique_name("txn/one");
    let two = tested.unique_name("txn/two");
    let set = |key: &str| json!({"KV": {"Verb": "set", "Key": key, "Value": "eA=="}});
    let get = |key: &str| json!({"KV": {"Verb": "get", "Key": key}});
    let done = tested.put("/v1/txn", &json!([set(&one), set(&two), get(&one)]))?.json()?;
    ensure!(done["Errors"].is_null() && done["Results"][2]["KV"]["Value"] == "eA==", "{done}");

    let absent = tested.unique_name("txn/absent");
    let refused =
        tested.send("PUT", "/v1/txn", &json!([set(&tested.unique_name("txn/three")), get(&absent)]).to_string())?;
    ensure!(refused.status == 409, "returned {}: {}", refused.status, refused.text());

    let refused = refused.json()?;
    ensure!(refused["Results"].is_null() && refused["Errors"][0]["OpIndex"] == 1, "{refused}");
    let three = tested.send("GET", &format!("/v1/kv/{}", tested.unique_name("txn/three")), "")?;
    ensure!(three.status == 404, "a rejected transaction was partially applied");
    for key in [one, two] {
        is(tested, "DELETE", &format!("/v1/kv/{key}"), "", "true")?;
    }
    Ok(())
}

/// Creates a session on the local node that is not tied to any check.
fn session(tested: &TestedAgent, ttl: &str) -> Result<String> {
    let body = json!({"Node": tested.local_node, "TTL": ttl, "LockDelay": "0s", "NodeChecks": [], "Checks": []});
    let response = tested.put("/v1/session/create", &body)?.json()?;
    Ok(response["ID"].as_str().context("session response has no ID")?.to_owned())
}

/// Sends a request that must return 200 with exactly the `expected` body.
fn is(tested: &TestedAgent, method: &str, path: &str, body: &str, expected: &str) -> Result<()> {
    let response = expect_ok(method, path, tested.send(method, path, body)?)?;
    let text = response.text();
    ensure!(text.trim_end() == expected, "{method} {path} returned {text:?} instead of {expected:?}");
    Ok(())
}
