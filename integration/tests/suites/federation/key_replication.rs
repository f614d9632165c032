//! A prefix of keys that one datacenter writes and others copy.

mod restores;
mod thin_lines;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains, index_of};
use tribune_integration::step::{hold, report_measurement, step, timing, wait};
use tribune_integration::{Member, eventually};

use super::identity::restore;
use super::lab::{Lab, defaults, single};

const REPLICATION: &str = "/v1/tribune/kv-replication";

pub(crate) fn allow(source: &Agent, prefix: &str, to: &str) -> Result<()> {
    source.ok("PUT", &format!("{REPLICATION}/allowed?prefix={prefix}&to={to}"), &Value::Null).map(drop)
}

pub(crate) fn add(destination: &Agent, prefix: &str, from: &str) -> Result<()> {
    destination.ok("PUT", &format!("{REPLICATION}/copies?prefix={prefix}&from={from}"), &Value::Null).map(drop)
}

/// Returns the operation of a transaction that sets a key to a number.
pub(crate) fn set(key: &str, value: u64) -> Value {
    json!({"KV": {"Verb": "set", "Key": key, "Value": BASE64_STANDARD.encode(value.to_string())}})
}

fn put(agent: &Agent, key: &str, value: u64) -> Result<()> {
    agent.ok("PUT", &format!("/v1/kv/{key}"), &json!(value)).map(drop)
}

/// Checks that an agent has exactly these keys under `config/`, each given as `name=value`.
fn has(agent: &Agent, expected: &[&str]) -> Result<()> {
    let mut found = Vec::new();
    for entry in agent.get("/v1/kv/config/?recurse")?.json()?.as_array().into_iter().flatten() {
        let key = entry["Key"].as_str().unwrap_or_default().trim_start_matches("config/");
        let value = BASE64_STANDARD.decode(entry["Value"].as_str().unwrap_or_default())?;
        found.push(format!("{key}={}", String::from_utf8(value)?));
    }
    ensure!(found == expected, "{agent:?} has {found:?}");
    Ok(())
}

pub(crate) fn is_frozen(agent: &Agent, failure: &str) -> Result<()> {
    let status = agent.get(REPLICATION)?.json()?;
    ensure!(status["Copies"][0]["Failure"] == failure, "{status}");
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_copy_is_read_only_and_outlasts_elections_a_partition_and_a_restart() {
    let mut lab = Lab::start([Member::new("dc1", 3, 1), Member::new("dc2", 3, 1)], &defaults());
    let source = lab.agents(0).pop().unwrap();
    let copy = lab.agents(1).pop().unwrap();
    let reader = step("create a token", || source.create_token("r", r#"key_prefix "config/" { policy = "read" }"#));
    let rules =
        r#"key_prefix "config/" { policy = "write" } key "config/secret" { policy = "deny" } operator = "write""#;
    let partial = step("create another", || source.create_token("p", rules));
    step("write", || source.ok("PUT", "/v1/kv/config/a?flags=42", &json!(1)));
    step("write another", || put(&source, "config/b", 1));

    let adding = format!("{REPLICATION}/copies?prefix=config/&from=dc1");
    let allowing = format!("{REPLICATION}/allowed?prefix=config/&to=dc2");
    step("adding needs a grant", || contains(&add(&copy, "config/", "dc1").unwrap_err().to_string(), &["allow"]));
    step("allowing needs the whole prefix", || source.using(&partial).fails("PUT", &allowing, 403, "Permission"));
    step("and operator:write", || source.using(&reader).fails("PUT", &allowing, 403, "operator:write"));
    let rules = r#"key_prefix "config/" { policy = "read" } operator = "write""#;
    let operator = step("create a token that has it", || source.create_token("o", rules));
    step("allow", || allow(&source.using(&operator), "config/", "dc2"));
    for token in [&reader, &partial] {
        wait("adding needs to write all of it", || copy.using(token).fails("PUT", &adding, 403, "Permission denied"));
    }
    step("add", || add(&copy, "config/", "dc1"));
    wait("the first copy ends", || has(&copy.using(&reader), &["a=1", "b=1"]));
    step("flags are copied", || contains(&copy.get("/v1/kv/config/a")?.text(), &["\"Flags\":42"]));
    step("a cycle is refused", || contains(&allow(&copy, "config/", "dc1").unwrap_err().to_string(), &["overlap"]));

    let session = step("create a session", || copy.ok("PUT", "/v1/session/create", &json!({}))?.json());
    let lock = format!("config/a?acquire={}", session["ID"].as_str().unwrap());
    let deletes = ["config/a", "conf?recurse", "?recurse"].map(|target| ("DELETE", target));
    for (method, target) in
        [("PUT", "config/new"), ("PUT", &lock), ("PUT", "config/a?cas=1")].into_iter().chain(deletes)
    {
        step("a write is refused", || copy.fails(method, &format!("/v1/kv/{target}"), 400, "datacenter dc1"));
    }
    let response = step("transact", || copy.send("PUT", "/v1/txn", &json!([set("own", 1), set("config/a", 2)])));
    assert!(response.status == 409 && response.text().contains("datacenter dc1"), "{}", response.text());

    for (datacenter, value) in [(0, 2), (1, 3)] {
        let leader = step("find the leader", || lab.dc(datacenter).wait_leader());
        step("kill it", || lab.dc_mut(datacenter).kill(leader));
        wait("write", || put(&source, "config/b", value));
        wait("the change arrives, and no key is missing meanwhile", || {
            let listed = copy.send("GET", "/v1/kv/config/a?stale", &Value::Null)?;
            assert_ne!(listed.status, 404);
            has(&copy, &["a=1", &format!("b={value}")])
        });
        step("restart it", || lab.dc_mut(datacenter).restart(leader));
    }

    step("cut the link", || lab.cut(0, 1));
    step("delete a key", || source.ok("DELETE", "/v1/kv/config/a", &Value::Null));
    lab.restart(1, &defaults());
    wait("the copy is frozen", || is_frozen(&copy, "unreachable"));
    wait("status names it", || copy.reports(&["config/", "dc1"]));
    hold("the keys stay", 2, || has(&copy, &["a=1", "b=3"]));
    step("heal", || lab.heal());
    wait("the deletion arrives", || has(&copy, &["b=3"]));

    step("take over", || copy.ok("DELETE", &format!("{REPLICATION}/copies?prefix=config/"), &Value::Null));
    step("write on both sides", || put(&copy, "config/c", 4).and_then(|()| put(&source, "config/b", 5)));
    hold("nothing is copied anymore", 2, || has(&copy, &["b=3", "c=4"]));
    step("the keys are protected", || copy.fails("PUT", &adding, 400, "-replace"));
    step("replace them", || copy.ok("PUT", &format!("{adding}&replace"), &Value::Null));
    wait("they are those of the source", || has(&copy, &["b=5"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn only_the_original_source_deletes_keys() {
    let mut lab = Lab::start_with_pki([single("copy"), single("source")], &defaults());
    let [copy, source] = lab.servers();
    step("set up", || allow(&source, "config/", "copy").and_then(|()| add(&copy, "config/", "source")));
    step("write", || put(&source, "config/a", 1));
    wait("it arrives", || has(&copy, &["a=1"]));
    let [of_copy, of_source] = [&copy, &source].map(|agent| step("save a snapshot", || agent.get("/v1/snapshot")).body);

    step("replace the key", || put(&source, "config/b", 2).and(source.ok("DELETE", "/v1/kv/config/a", &Value::Null)));
    wait("that arrives", || has(&copy, &["b=2"]));
    step("restore the copy", || restore(&copy, "/v1/snapshot", of_copy));
    wait("it catches up", || has(&copy, &["b=2"]));
    step("restore the source", || restore(&source, "/v1/snapshot", of_source.clone()));
    wait("the copy is frozen", || is_frozen(&copy, "diverged"));
    step("its keys stay", || has(&copy, &["b=2"]));
    step("give them up", || copy.run("kv replication add -from=source -replace config/"));
    step("the copy has gone back with its source", || has(&copy, &["a=1"]));

    let revoking = format!("{REPLICATION}/allowed?prefix=config/&to=copy");
    step("revoke the grant", || source.ok("DELETE", &revoking, &Value::Null));
    step("write", || put(&source, "config/b", 3));
    wait("the copy is frozen", || is_frozen(&copy, "not-allowed"));
    step("the open call has not disclosed the key", || has(&copy, &["a=1"]));
    step("allow it again", || allow(&source, "config/", "copy"));
    wait("the copy resumes", || has(&copy, &["a=1", "b=3"]));

    step("rebuild the source without its data", || lab.dc_mut(1).rebuild());
    wait("its link is lost", || copy.shows("source", "State", "unreachable"));
    step("admit it", || copy.run("federation add source"));
    wait("allow the prefix, as a playbook would", || allow(&source, "config/", "copy"));
    wait("the copy is frozen", || is_frozen(&copy, "other-origin"));
    hold("the keys stay", 2, || has(&copy, &["a=1", "b=3"]));

    step("status has the remedy", || copy.reports(&["tribune kv export config/", "add -from=source -replace config/"]));
    let exported = tempfile::NamedTempFile::new().unwrap();
    step("export the keys", || Ok(std::fs::write(&exported, copy.run("kv export config/")?)?));
    step("import them", || source.run(&format!("kv import @{}", exported.path().display())));
    step("a new source needs the flag", || {
        contains(&add(&copy, "config/", "source").unwrap_err().to_string(), &["-replace"])
    });
    step("follow the new source", || copy.run("kv replication add -from=source -replace config/"));
    step("the keys are the same", || has(&copy, &["a=1", "b=3"]));
    step("write", || put(&source, "config/b", 4));
    wait("it arrives", || has(&copy, &["a=1", "b=4"]));

    step("remove the source", || copy.run("federation remove source"));
    wait("the copy is frozen", || is_frozen(&copy, "not-federated"));
    step("the keys stay", || has(&copy, &["a=1", "b=4"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_frozen_copy_that_is_restored_lags_by_the_age_of_the_backup() {
    let lab = Lab::start_with_pki([single("copy"), single("source")], &defaults());
    let [copy, source] = lab.servers();
    step("set up", || allow(&source, "config/", "copy").and_then(|()| add(&copy, "config/", "source")));
    step("write", || put(&source, "config/a", 1));
    wait("it arrives", || has(&copy, &["a=1"]));
    let backup = step("save a snapshot", || copy.get("/v1/snapshot")).body;
    let saved = Instant::now();
    hold("the backup ages", 3, || has(&copy, &["a=1"]));
    step("write again", || put(&source, "config/a", 2));
    wait("that arrives", || has(&copy, &["a=2"]));

    step("stop the link", || lab.cut(0, 1));
    wait("the copy is frozen", || is_frozen(&copy, "unreachable"));
    step("restore the copy", || restore(&copy, "/v1/snapshot", backup));
    wait("the lag covers the age of the keys", || {
        let age = saved.elapsed().as_secs();
        let status = copy.get(REPLICATION)?.json()?;
        ensure!(status["Copies"][0]["LagSeconds"].as_u64() >= Some(age), "{status} after {age} s");
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn keys_pass_a_hub_and_reach_restricted_and_outbound_only_sites() {
    let spoke = |name| single(name).configured(&json!({"federation": {"via": ["hub"]}}));
    let lab = Lab::invite([single("hub"), spoke("a"), spoke("b"), Member { is_restricted: true, ..spoke("shop") }]);
    let [hub, a, b, shop] = lab.operators();
    step("make the shop outbound-only", || lab.cut_one_way(0, 3).and_then(|()| lab.lose_connections()));
    step("write", || put(&a, "config/a", 1).and_then(|()| put(&a, "private", 1)));
    for (name, site) in [("b", &b), ("shop", &shop)] {
        wait("allow", || allow(&a, "config/", name));
        wait("add", || add(site, "config/", "a"));
        wait("the keys arrive", || has(site, &["a=1"]));
    }
    step("a grant is only for its prefix", || contains(&add(&shop, "p", "a").unwrap_err().to_string(), &["allow"]));
    step("and its site", || contains(&add(&hub, "config/", "a").unwrap_err().to_string(), &["allow"]));

    step("the shop writes", || put(&shop, "sales/today", 7));
    for (name, site) in [("hub", &hub), ("b", &b)] {
        wait("allow", || allow(&shop, "sales/", name));
        wait("add", || add(site, "sales/", "shop"));
        wait("its keys arrive", || site.get("/v1/kv/sales/today").map(drop));
    }
}

/// Prints the figures of a prefix of 100,000 keys. They mean something only if `TRIBUNE_PROGRAM` is a release build.
#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_large_prefix_is_copied_at_once_and_a_change_costs_only_its_size() {
    const KEYS: u64 = 100_000;
    const CHANGES: u64 = 20;
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let is_optimized = std::env::var_os("TRIBUNE_TEST_OPTIMIZED").is_some();
    let shared = if is_optimized { json!({"performance": {"raft_multiplier": 1}}) } else { defaults() };
    let lab = Lab::start([single("dc1"), Member::new("dc2", 3, 0)], &shared);
    let [source, copy] = lab.servers();
    for first in (0..KEYS).step_by(125) {
        let operations: Vec<Value> = (first..first + 125).map(|it| set(&format!("config/{it:06}/limit"), it)).collect();
        step("fill the prefix", || source.ok("PUT", "/v1/txn", &json!(operations)));
    }
    step("slow the link", || lab.delay(ROUND_TRIP));
    let terms = || [lab.dc(0).term(0).unwrap(), lab.dc(1).term(0).unwrap()];
    let terms_before = terms();

    let started = Instant::now();
    step("set up", || allow(&source, "config/", "dc2").and_then(|()| add(&copy, "config/", "dc1")));
    let exists = |number: u64| -> Result<bool> {
        let response = copy.send("GET", &format!("/v1/kv/config/{number:06}/limit"), &Value::Null)?;
        Ok(response.status == 200)
    };
    step("the first key arrives", || eventually("it exists", Duration::from_secs(300), || exists(0)));
    assert!(exists(KEYS - 1).unwrap(), "a part of the prefix was visible");
    timing("the first copy of 100,000 keys", started.elapsed(), "no election");

    let bytes = || [lab.traffic(0), lab.traffic(1)].iter().map(|it| it.to_target + it.from_target).sum::<u64>();
    wait("the copy is current", || {
        let status = copy.get(REPLICATION)?.json()?;
        ensure!(status["Copies"][0]["LagSeconds"].as_f64().context("no lag")? == 0.0);
        Ok(())
    });
    let bytes_before = bytes();
    let mut delays = Vec::new();
    for value in 1..=CHANGES {
        let index = step("read the key", || index_of(&copy.get("/v1/kv/config/000000/limit")?));
        step("change it", || put(&source, "config/000000/limit", value));
        let written = Instant::now();
        let watched = step("watch it", || copy.get(&format!("/v1/kv/config/000000/limit?raw&index={index}")));
        delays.push(written.elapsed());
        assert_eq!(watched.text(), value.to_string());
    }
    delays.sort();
    timing("median delay of changes in a row", delays[delays.len() / 2], "0.15 s");
    timing("longest delay", delays[delays.len() - 1], "0.15 s");
    let cost = (bytes() - bytes_before) / CHANGES;
    report_measurement("WAN bytes of a change", cost, "under 2 kB");
    assert!(cost < 2000, "a change costs {cost} bytes");
    assert_eq!(terms(), terms_before, "there was an election");
}
