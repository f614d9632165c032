//! A source that is restored, rolled back or lost.

use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::json;
use tribune_integration::Member;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{hold, step, wait};

use super::{add, allow, has, is_frozen, put};
use crate::federation::identity::restore;
use crate::federation::lab::{Lab, defaults, single};

const FOLLOW: &str = "kv replication add -from=source -replace config/";

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_restored_source_freezes_the_copy_until_an_operator_chooses() {
    let mut lab = Lab::start([Member::new("copy", 3, 1), single("source")], &defaults());
    let copy = lab.agents(0).pop().unwrap();
    let source = lab.agents(1).pop().unwrap();
    wait("set up", || allow(&source, "config/", "copy").and_then(|()| add(&copy, "config/", "source")));
    step("write", || put(&source, "config/a", 1));
    let last_night = step("save a snapshot", || source.get("/v1/snapshot")).body;
    step("write more", || put(&source, "config/a", 2).and_then(|()| put(&source, "config/b", 2)));
    wait("that arrives", || has(&copy, &["a=2", "b=2"]));
    let of_copy = step("save a snapshot of the copy", || copy.get("/v1/snapshot")).body;

    step("restore the source", || restore(&source, "/v1/snapshot", last_night.clone()));
    wait("the copy is frozen", || is_frozen(&copy, "diverged"));
    let ways = ["kv export config/", "kv import @keys.json", "add -from=source -replace config/"];
    step("status has both ways out", || copy.reports(&ways));
    step("repeating `add` gives up no key", || add(&copy, "config/", "source"));
    let leader = step("find the leader", || lab.dc(0).wait_leader());
    step("kill it", || lab.dc_mut(0).kill(leader));
    wait("the next one freezes the copy too", || is_frozen(&copy, "diverged"));
    step("restart it", || lab.dc_mut(0).restart(leader));
    wait("restore the copy as well", || restore(&copy, "/v1/snapshot", of_copy.clone()));
    wait("it is still frozen", || is_frozen(&copy, "diverged"));
    hold("the keys stay", 2, || has(&copy, &["a=2", "b=2"]));

    let exported = tempfile::NamedTempFile::new().unwrap();
    step("export the keys", || Ok(std::fs::write(&exported, copy.run("kv export config/")?)?));
    step("import them", || source.run(&format!("kv import @{}", exported.path().display())));
    wait("the copy resumes by itself", || contains(&copy.run("kv replication list")?, &["current"]));
    step("write", || put(&source, "config/c", 3));
    wait("it arrives", || has(&copy, &["a=2", "b=2", "c=3"]));

    let current = step("save a snapshot", || source.get("/v1/snapshot")).body;
    step("restore the same keys", || restore(&source, "/v1/snapshot", current));
    hold("nothing changes", 2, || has(&copy, &["a=2", "b=2", "c=3"]));
    wait("the copy is current", || contains(&copy.run("kv replication list")?, &["current"]));
    step("write", || put(&source, "config/c", 4));
    wait("that needs no command", || has(&copy, &["a=2", "b=2", "c=4"]));

    step("restore the old keys again", || restore(&source, "/v1/snapshot", last_night));
    wait("the copy is frozen", || is_frozen(&copy, "diverged"));
    step("follow the source", || copy.run(FOLLOW));
    step("the command has waited for its keys", || has(&copy, &["a=1"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_rolled_back_source_is_found_after_it_has_passed_its_old_index() {
    let mut lab = Lab::start_with_pki([single("copy"), single("source")], &defaults());
    let [copy, source] = lab.servers();
    step("set up", || allow(&source, "config/", "copy").and_then(|()| add(&copy, "config/", "source")));
    step("write", || put(&source, "config/a", 1));

    let data = lab.dc(1).node(0).data_dir();
    let image = data.with_extension("image");
    lab.kill(1);
    assert!(Command::new("cp").arg("-a").arg(&data).arg(&image).status().unwrap().success());
    step("start the source", || lab.dc_mut(1).restart(0));
    wait("write", || put(&source, "config/b", 2));
    wait("it arrives", || has(&copy, &["a=1", "b=2"]));

    step("cut the link", || lab.cut(0, 1));
    lab.kill(1);
    step("roll the disk back", || Ok(std::fs::remove_dir_all(&data).and_then(|()| std::fs::rename(&image, &data))?));
    step("start the source", || lab.dc_mut(1).restart(0));
    for value in 0..100 {
        wait("pass the old index", || put(&source, "other", value));
    }
    step("write under the prefix", || put(&source, "config/c", 3));
    step("heal", || lab.heal());
    wait("the copy is frozen", || is_frozen(&copy, "diverged"));
    step("it has no mixture of the two histories", || has(&copy, &["a=1", "b=2"]));
    step("status reports it", || copy.reports(&["rolled back", FOLLOW]));

    lab.restart(0, &defaults());
    wait("it stays frozen", || is_frozen(&copy, "diverged"));
    step("follow the source", || copy.run(FOLLOW));
    step("the copy has its keys", || has(&copy, &["a=1", "c=3"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn taking_over_ends_the_keys_that_would_have_ended_with_their_session() {
    let mut lab = Lab::start([Member::new("copy", 3, 1), single("source")], &defaults());
    let copy = lab.agents(0).pop().unwrap();
    let source = lab.agents(1).pop().unwrap();
    let lock = |agent: &Agent, key: &str, behavior: &str| {
        let session = agent.ok("PUT", "/v1/session/create", &json!({"Behavior": behavior, "Checks": []}))?.json()?;
        let id = session["ID"].as_str().context("no ID")?;
        ensure!(agent.ok("PUT", &format!("/v1/kv/config/{key}?acquire={id}"), &json!(1))?.json()? == true);
        Ok(())
    };
    wait("a leader holds a key", || lock(&source, "leader", "delete"));
    wait("set up", || allow(&source, "config/", "copy").and_then(|()| add(&copy, "config/", "source")));
    step("write", || put(&source, "config/member", 1).and_then(|()| put(&source, "config/plain", 1)));
    wait("the keys arrive", || has(&copy, &["leader=1", "member=1", "plain=1"]));
    step("lock a key without changing it", || lock(&source, "member", "delete"));
    step("lock one that outlasts its session", || lock(&source, "released", "release"));
    wait("that arrives", || has(&copy, &["leader=1", "member=1", "plain=1", "released=1"]));

    lab.kill(1);
    lab.restart(0, &defaults());
    wait("the copy is frozen", || is_frozen(&copy, "unreachable"));
    let output = step("take over", || copy.run("kv replication remove config/"));
    step("the other keys stay", || has(&copy, &["plain=1", "released=1"]));
    step("the command reports it", || contains(&output, &["Deleted 2 keys"]));
    wait("a local application becomes the leader", || lock(&copy, "leader", "delete"));
}
