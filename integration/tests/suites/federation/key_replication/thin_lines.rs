//! Large values, on a line that is slow or that has to be spared.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{step, timing, wait};

use super::{REPLICATION, add, allow, is_frozen, put, set};
use crate::federation::lab::{Lab, defaults, single};

/// Writes a value of this size that starts with the generation.
fn put_large(agent: &Agent, key: &str, generation: u64, bytes: usize) -> Result<()> {
    agent.ok("PUT", &format!("/v1/kv/{key}"), &json!(format!("{generation} {}", "x".repeat(bytes)))).map(drop)
}

fn generation_of(agent: &Agent, key: &str) -> Result<u64> {
    let value = agent.get(&format!("/v1/kv/{key}?raw"))?.json()?;
    Ok(value.as_str().and_then(|text| text.split(' ').next()).context("no generation")?.parse()?)
}

fn traffic(lab: &Lab) -> u64 {
    [lab.traffic(0), lab.traffic(1)].iter().map(|it| it.to_target + it.from_target).sum()
}

fn start() -> (Lab, [Agent; 2]) {
    let lab = Lab::start_with_pki([single("copy"), single("source")], &defaults());
    let [copy, source] = lab.servers();
    step("allow", || allow(&source, "config/", "copy"));
    (lab, [copy, source])
}

/// Stops a writer also when the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_copy_starts_at_one_megabit_and_other_requests_pass_its_pages() {
    let (lab, [copy, source]) = start();
    for number in 0..3 {
        step("write", || put_large(&source, &format!("config/{number}"), 1, 400_000));
    }
    step("write a small key", || put(&source, "small", 1));
    step("slow the line", || lab.delay(Duration::from_millis(100)).and_then(|()| lab.limit_rate(125_000)));
    step("add", || add(&copy, "config/", "source"));

    // A request that waits behind a page lets no other follow until that has arrived.
    let mut delays = Vec::new();
    wait("the first copy ends", || {
        let started = Instant::now();
        step("read across the line", || copy.get("/v1/kv/small?dc=source"));
        delays.push(started.elapsed());
        generation_of(&copy, "config/2").map(drop)
    });
    timing("longest delay of another request", delays.iter().copied().max().unwrap(), "under 1 s");
    assert!(delays.len() >= 10, "only these requests have passed the copy: {delays:?}");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_copy_advances_while_large_values_change_and_a_long_lag_is_a_problem() {
    let (lab, [copy, source]) = start();
    step("add", || add(&copy, "config/", "source"));
    // Even on a busy machine, the writer replaces all values while one set of them is in transit.
    step("slow the line", || lab.limit_rate(300_000));
    let written = AtomicU64::new(0);
    let is_stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(Ordering::SeqCst) {
                let generation = written.fetch_add(1, Ordering::SeqCst) + 1;
                for number in 0..5 {
                    step("write", || put_large(&source, &format!("config/{number}"), generation, 300_000));
                }
                std::thread::park_timeout(Duration::from_millis(300));
            }
        });
        for _ in 0..2 {
            let wanted = written.load(Ordering::SeqCst) + 2;
            wait("the copy advances", || {
                let [first, last] = [generation_of(&copy, "config/0")?, generation_of(&copy, "config/4")?];
                ensure!(first.min(last) >= wanted, "it has generations {first} and {last}, not {wanted}");
                Ok(())
            });
        }

        step("slow the line further", || lab.limit_rate(20_000));
        wait("status reports the lag", || contains(&copy.try_run("status -format=json")?.1, &["kv-copy-behind"]));
    });
    step("restore the line", || lab.limit_rate(100_000_000));
    wait("the problem ends", || {
        ensure!(generation_of(&copy, "config/4")? == written.load(Ordering::SeqCst));
        ensure!(!copy.try_run("status -format=json")?.1.contains("kv-copy"));
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_copy_that_fills_the_line_moves_no_name() {
    const PRIMARY: &str = "10.1.0.1";
    let (lab, [copy, source]) = start();
    step("register the primary", || source.register("db", PRIMARY));
    step("register the standby", || copy.register("db", "10.0.0.1"));
    let members = json!([{"Peer": "source"}, {"Peer": "copy"}]);
    let group = json!({"Kind": "sameness-group", "Name": "home", "Members": members});
    step("prefer the source", || copy.ok("PUT", "/v1/config", &group));
    wait("the name leads there", || copy.resolves("db.service.home.sg", &[PRIMARY]));
    step("write", || put_large(&source, "config/large", 1, 70_000));
    // Even the smallest part of a page then takes longer than a confirmation may.
    step("slow the line", || lab.delay(Duration::from_millis(600)).and_then(|()| lab.limit_rate(5_000)));
    step("add", || add(&copy, "config/", "source"));
    wait("the first copy ends", || {
        let found = step("resolve", || copy.addresses("db.service.home.sg"));
        assert_eq!(found, [PRIMARY]);
        generation_of(&copy, "config/large").map(drop)
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_copy_that_is_too_large_resumes_once_the_source_has_shrunk() {
    let (_lab, [copy, source]) = start();
    let delete = |key: &str| source.ok("DELETE", &format!("/v1/kv/config/{key}"), &Value::Null);
    for key in ["m", "n", "o", "p"] {
        step("write", || put_large(&source, &format!("config/{key}"), 1, 400_000));
    }
    let adding = format!("{REPLICATION}/copies?prefix=config/&from=source&max-bytes=1300000");
    step("add", || copy.ok("PUT", &adding, &Value::Null));
    wait("the copy is frozen", || is_frozen(&copy, "too-large"));
    step("delete a key that is staged", || delete("m"));
    wait("the copy resumes", || generation_of(&copy, "config/p").map(drop));

    // The new keys come in an earlier page than the deletions that make room for them.
    for key in ["a", "b", "c"] {
        step("write", || put_large(&source, &format!("config/{key}"), 2, 400_000));
    }
    wait("the copy is frozen", || is_frozen(&copy, "too-large"));
    step("its keys stay", || generation_of(&copy, "config/n"));
    for key in ["n", "o", "p"] {
        step("delete an old key", || delete(key));
    }
    wait("the copy resumes", || {
        ensure!(copy.get("/v1/kv/config/?keys")?.json()? == json!(["config/a", "config/b", "config/c"]));
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn unrelated_deletions_do_not_resend_the_prefix() {
    let (lab, [copy, source]) = start();
    step("write", || put_large(&source, "config/large", 1, 400_000).and_then(|()| put(&source, "config/gone", 1)));
    step("add", || copy.run("kv replication add -from=source config/"));
    for first in (0..9000).step_by(125) {
        let operations: Vec<Value> = (first..first + 125).map(|it| set(&format!("other/{it}"), it)).collect();
        step("write unrelated keys", || source.ok("PUT", "/v1/txn", &json!(operations)));
    }

    let before = traffic(&lab);
    let deletions = json!([
        {"KV": {"Verb": "delete", "Key": "config/gone"}},
        {"KV": {"Verb": "delete-tree", "Key": "other/"}},
    ]);
    step("delete them, and one of the prefix", || source.ok("PUT", "/v1/txn", &deletions));
    wait("that arrives", || copy.fails("GET", "/v1/kv/config/gone", 404, ""));
    let cost = traffic(&lab) - before;
    assert!(cost < 100_000, "the deletion has cost {cost} bytes");
}
