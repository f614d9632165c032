//! Blocking queries and indexes.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{TestedAgent, expect_ok, index};

/// Wait time of the blocking queries. The change arrives much earlier.
const WAIT: Duration = Duration::from_secs(30);

pub(super) fn wakes(tested: &TestedAgent) -> Result<()> {
    let node = tested.unique_name("wake-node");
    let name = tested.unique_name("wake");
    let key = tested.unique_name("wake-key");
    let service = |port: u16| json!({"Node": node, "Address": "10.9.0.5", "Service": {"Service": name, "Port": port}});
    tested.catalog("register", service(1))?;
    expect_ok("PUT", &key, tested.send("PUT", &format!("/v1/kv/{key}"), "before")?)?;

    let queries = [
        format!("/v1/health/service/{name}"),
        format!("/v1/catalog/service/{name}"),
        format!("/v1/catalog/node/{node}"),
        format!("/v1/kv/{key}"),
    ];
    let blocked_queries = queries
        .iter()
        .map(|path| Ok((path, index(&expect_ok("GET", path, tested.send("GET", path, "")?)?)?)))
        .collect::<Result<Vec<_>>>()?;
    thread::scope(|scope| {
        let waiting: Vec<_> =
            blocked_queries.iter().map(|(path, from)| scope.spawn(move || blocked(tested, path, *from))).collect();
        // The queries may or may not be blocked yet; they must not miss the change either way.
        tested.catalog("register", service(2))?;
        expect_ok("PUT", &key, tested.send("PUT", &format!("/v1/kv/{key}"), "after")?)?;
        for waiter in waiting {
            waiter.join().ok().context("a waiter panicked")??;
        }
        anyhow::Ok(())
    })?;
    tested.catalog("deregister", json!({"Node": node}))?;
    expect_ok("DELETE", &key, tested.send("DELETE", &format!("/v1/kv/{key}"), "")?).map(drop)
}

/// Repeats a blocking query until the change appears. Returning without a change is allowed; missing one is not.
fn blocked(tested: &TestedAgent, path: &str, mut from: u64) -> Result<()> {
    let started = Instant::now();
    loop {
        let target = format!("{path}?index={from}&wait={}s", WAIT.as_secs());
        let response = expect_ok("GET", &target, tested.send("GET", &target, "")?)?;
        let now = index(&response)?;
        ensure!(now >= from, "{path}: index decreased from {from} to {now}");
        ensure!(started.elapsed() < WAIT, "{path} missed the change");
        let text = response.text();
        // Port 2, or the base64 of the new value.
        if text.contains("Port\":2,") || text.contains("YWZ0ZXI=") {
            ensure!(now > from, "{path}: index did not increase with the change");
            return Ok(());
        }
        from = now;
    }
}

pub(super) fn times_out(tested: &TestedAgent) -> Result<()> {
    let path = format!("/v1/health/service/{}", tested.unique_name("nobody"));
    let from = index(&expect_ok("GET", &path, tested.send("GET", &path, "")?)?)?;
    let started = Instant::now();
    let target = format!("{path}?index={}&wait=300ms", from + 1_000_000);
    let response = expect_ok("GET", &target, tested.send("GET", &target, "")?)?;
    let waited = started.elapsed();
    ensure!(waited >= Duration::from_millis(300), "query returned after {waited:?}");
    ensure!(waited < WAIT / 2, "query returned after {waited:?}");
    ensure!(response.text() == "[]", "{}", response.text());
    Ok(())
}

pub(super) fn indexes_rise(tested: &TestedAgent) -> Result<()> {
    let node = tested.unique_name("rise-node");
    let name = tested.unique_name("rise");
    let path = format!("/v1/health/service/{name}?consistent");
    let index_now = || index(&expect_ok("GET", &path, tested.send("GET", &path, "")?)?);
    let mut last = index_now()?;
    for port in 1..8 {
        let service = json!({"Service": name, "Port": port});
        let body = json!({"Node": node, "Address": "10.9.0.6", "Service": service});
        tested.catalog("register", body.clone())?;
        let now = index_now()?;
        ensure!(now > last, "change {port}: index {now} after {last}");
        tested.catalog("register", body)?;
        ensure!(index_now()? == now, "an unchanged registration moved the index");
        last = now;
    }

    tested.catalog("deregister", json!({"Node": node}))?;
    ensure!(index_now()? >= last, "index decreased when the service was deregistered");
    Ok(())
}
