//! Requests between datacenters go on while one of them is restored, and its backups reach the others.

use std::io::Read as _;
use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};
use flate2::read::GzDecoder;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, READ_ALL, Token};
use tribune_integration::machine::{Machine, has_text};
use tribune_integration::step::{LIMIT, hold, step, wait};

use super::backups::{restore, save};

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn no_request_fails_while_a_rebuilt_secondary_restores_a_snapshot() {
    let dc1 = Machine::new("dc1-1").initialized();
    let mut lost = Machine::new("lost").federated(&dc1.invite("-datacenter=dc2"));
    let deleted = step("create a token", || dc1.operator().create_token("deleted", READ_ALL));
    wait("it is replicated", || lost.agent().accepts(&deleted));
    let snapshot = lost.path("old.snap").display().to_string();
    step("save a snapshot", || lost.run(&format!("snapshot save {snapshot}")));
    save(&lost);
    lost.kill();

    let mut rebuilt = Machine::new("rebuilt");
    step("restore", || restore(&rebuilt, &lost, ""));
    rebuilt.start();
    step("delete the token", || dc1.operator().ok("DELETE", &deleted.path, &Value::Null));
    let body = json!({"Policies": [{"Name": "global-management"}]});
    let later = step("create another", || Token::created(&dc1.operator().ok("PUT", "/v1/acl/token", &body)?.json()?));
    let [primary, secondary] = [&dc1, &rebuilt].map(|server| server.agent().using(&later));
    let to_secondary = || primary.ok("PUT", "/v1/kv/request?dc=dc2", &json!(1)).map(drop);
    let to_primary = || secondary.ok("PUT", "/v1/kv/request?dc=dc1", &json!(1)).map(drop);
    wait("the sites are linked", || to_secondary().and_then(|()| to_primary()));
    let identity = step("read its ID", || primary.row("dc2"))["ClusterID"].take();

    let arguments = format!("snapshot restore {snapshot}");
    thread::scope(|scope| {
        let restoring = scope.spawn(|| {
            step("restore the snapshot", || secondary.run(&arguments));
            hold("the deleted token stays invalid", 3, || rebuilt.agent().rejects(&deleted));
        });
        while !restoring.is_finished() {
            step("write to the secondary", to_secondary);
            step("write to the primary", to_primary);
        }
    });
    step("it has kept its ID", || primary.shows("dc2", "ClusterID", identity.as_str().unwrap()));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_backup_from_the_first_moment_of_a_link_reaches_the_other_site() {
    let mut dc1 = Machine::new("dc1-1").initialized();
    let token = dc1.management_token();
    let mut dc2 = Machine::new("dc2-1");
    step("join the WAN", || dc2.join("-wan", &dc1.invite("-datacenter=dc2")));
    dc2.start();
    thread::scope(|scope| {
        scope.spawn(|| step("the primary has the address", || has_address_once_linked(&dc1.operator(), "dc2", &dc2)));
        step("so has the secondary", || has_address_once_linked(&dc2.operator(), "dc1", &dc1));
    });
    save(&dc1);
    dc1.kill();

    let mut rebuilt = Machine::new("dc1-2");
    step("restore at a new address", || restore(&rebuilt, &dc1, ""));
    rebuilt.start();
    wait("it reaches the site", || rebuilt.with_token(&token).reaches("dc2"));
    wait("the site reaches it", || dc2.with_token(&token).reaches("dc1"));
}

/// Checks that a snapshot has the address of `remote` as soon as its datacenter is listed. The polls have no pause.
fn has_address_once_linked(operator: &Agent, datacenter: &str, remote: &Machine) -> Result<()> {
    let started = Instant::now();
    while !operator.get("/v1/catalog/datacenters").is_ok_and(|names| names.text().contains(datacenter)) {
        ensure!(started.elapsed() < LIMIT, "{datacenter} is not listed");
    }
    let mut state = Vec::new();
    GzDecoder::new(&operator.get("/v1/snapshot")?.body[..]).read_to_end(&mut state)?;
    ensure!(has_text(&state, &remote.wan().to_string()), "the snapshot lacks the address of {datacenter}");
    Ok(())
}
