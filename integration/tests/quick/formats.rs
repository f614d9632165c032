//! This build reads the configuration, the data directory, the snapshot, the backup and an invitation of every release.
//!
//! Each directory in `integration/releases` has those files, and the responses that the release gave with them.
//! [`fleet`] adds those of hosts in other roles. `UPDATE=1` records what the current version lacks. A file of a
//! published version never changes.
//!
//! 0.1.0 has two: `0.1.0` was recorded when the formats were frozen, and `0.1.0-level3` after feature levels 2 and 3
//! had been added.

mod alerts;
mod contents;
mod coverage;
mod enums;
mod fleet;
mod records;
mod shared_keys;

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_api::invitation::InvitationCode;
use tribune_api::takeover::TakeoverRoute;
use tribune_core::Command;
use tribune_core::acl::InvitedRole;
use tribune_core::state::SnapshotRecord;
use tribune_core::takeover::{ActiveRegistry, TakeoverState};
use tribune_integration::Backend;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::step::{step, wait};

use crate::fixtures::releases::{directory, includes, releases};
use crate::fixtures::{host_archive, released_hosts};
use contents::{BACKUP_READS, HOST_READS, NODE_READS, REMOTE_ADDRESS, STATE_READS};
use fleet::recording;
use records::{ALL_KINDS, RESTORED_KINDS};

const HOST_FILE: &str = "server.tar.gz";
const SNAPSHOT_FILE: &str = "backup.snap";
const BACKUP_FILE: &str = "datacenter.backup";
const SECRET_FILE: &str = "backup-secret.txt";
const INVITATION_FILE: &str = "invitation.txt";
const RESPONSES_FILE: &str = "responses.json";

/// The name under which the responses have the summary of the server's records.
const RECORDS: &str = "records";

/// Names the directory to record instead of that of this version, for an older build in `TRIBUNE_PROGRAM`.
const RELEASE_VARIABLE: &str = "TRIBUNE_TEST_RELEASE";

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_current_version_has_its_files() {
    let name = std::env::var(RELEASE_VARIABLE).unwrap_or_else(|_| env!("CARGO_PKG_VERSION").to_owned());
    let release = directory().join(name);
    let hosts = release.join(released_hosts::HOSTS_DIR);
    if std::env::var_os("UPDATE").is_some() {
        if !release.exists() {
            step("record the release", || record(&release));
        }
        if !hosts.exists() {
            step("record its other hosts", || recording::record(&hosts));
        }
    }
    assert!(hosts.exists(), "run UPDATE=1 cargo test --test quick formats::the_current_version");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_server_starts_on_the_files_of_every_release() {
    for_each_release(|release| {
        let mut server = host();
        step("unpack", || unpack(release, &server));
        server.start();
        server.wait_for_management();

        let agent = server.operator();
        let reads = [STATE_READS.as_slice(), &NODE_READS].concat();
        // The end of the history moves when the server starts.
        wait("the responses are unchanged", || has_responses(&agent, release, &reads, "Cursor"));
        wait("the same hosts are enrolled", || has_responses(&agent, release, &HOST_READS, "Address"));
        wait("the records are unchanged", || has_records(&records::read(&agent)?, release, &ALL_KINDS));
        wait("the other datacenter is still cached", || agent.resolves_stale("web.service.dc2", &[REMOTE_ADDRESS]));
        Machine::new("client").joined(&server.invite("-client"));
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_snapshot_of_every_release_can_be_restored() {
    for_each_release(|release| {
        let original = host();
        step("unpack", || unpack(release, &original));
        let server = Machine::new("replacement").initialized();
        step("empty the new cluster", || server.run("kv delete ready"));
        step("restore", || server.run(&format!("snapshot restore {}", release.join(SNAPSHOT_FILE).display())));

        let agent = server.with_token(&original.management_token());
        // A restore gives every record a new index.
        wait("the responses are unchanged", || has_responses(&agent, release, &STATE_READS, "ModifyIndex"));
        wait("the records are unchanged", || has_records(&records::read(&agent)?, release, &RESTORED_KINDS));
        step("the file also has the records that a restore changes", || {
            has_records(&records::summarize(&fs::read(release.join(SNAPSHOT_FILE))?)?, release, &ALL_KINDS)
        });
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_datacenter_is_rebuilt_from_the_backup_of_every_release() {
    for_each_release(|release| {
        let original = host();
        step("unpack", || unpack(release, &original));
        let mut server = Machine::new("replacement");
        // Another test may be listening at the address of the recorded server.
        let mut init = server.host_command("init -force");
        init.arg(format!("-restore={}", release.join(BACKUP_FILE).display()));
        init.arg(format!("-secret-file={}", release.join(SECRET_FILE).display()));
        step("restore", || succeeded(init.output()?));
        assert_eq!(server.signing_key_line(), original.signing_key_line());
        server.start();

        let agent = server.with_token(&original.management_token());
        wait("the responses are unchanged", || has_responses(&agent, release, &BACKUP_READS, "ModifyIndex"));
    });
}

/// It cannot be redeemed, because no invitation lasts longer than a year.
#[test]
fn the_invitation_of_every_release_is_parsed() {
    for release in releases() {
        let text = fs::read_to_string(release.join(INVITATION_FILE)).unwrap();
        let code = InvitationCode::parse(&text).unwrap();
        assert_eq!((&code.role, code.datacenter.as_str()), (&InvitedRole::Client, "dc1"));
        assert_eq!(code.encode(), text);
    }
}

/// No release has a migration in progress, or its log entries, because recording them would need a running Consul.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_takeover_state_of_the_first_release_is_decoded() {
    let registry = ActiveRegistry::Tribune;
    let state = TakeoverState { version: 3, registry, is_paused: true, is_idle: true, is_finished: true };
    let stored = json!({"version": 3, "registry": "Tribune", "is_paused": true, "is_idle": true, "is_finished": true});
    let entry: Command = serde_json::from_value(json!({"SetTakeover": stored})).unwrap();
    assert!(matches!(entry, Command::SetTakeover(decoded) if decoded == state));
    let record: SnapshotRecord = serde_json::from_value(json!({"Takeover": stored})).unwrap();
    assert_eq!(record, SnapshotRecord::Takeover(state));

    let file = r#"{"Registry": "Tribune", "Paused": true, "Finished": true}"#;
    let route: TakeoverRoute = serde_json::from_str(file).unwrap();
    assert_eq!(route, TakeoverRoute { registry, paused: true, finished: true });
}

#[test]
fn the_takeover_route_of_every_release_is_decoded() {
    for fleet in released_hosts::fleets() {
        let files = host_archive::read_files(&released_hosts::archive_of(&fleet, "migrated")).unwrap();
        let route: TakeoverRoute = serde_json::from_slice(&files[Path::new("data/tribune/takeover.json")]).unwrap();
        assert_eq!(route, TakeoverRoute { registry: ActiveRegistry::Tribune, paused: false, finished: true });
    }
}

/// Runs a test for all releases at once. It mostly waits for servers, so another release adds little time.
fn for_each_release(test: impl Fn(&Path) + Sync) {
    let test = &test;
    std::thread::scope(|scope| {
        for release in releases() {
            // The name tells which release has failed.
            let thread = std::thread::Builder::new().name(release.display().to_string());
            thread.spawn_scoped(scope, move || test(&release)).unwrap();
        }
    });
}

/// Returns a host on which neither the history nor the cache of other datacenters expires.
fn host() -> Machine {
    Machine::new("server").configured(&json!({"history_max_age": "876000h", "federation": {"max_stale": "876000h"}}))
}

/// Writes the files of a release. The server has one copy of the contents in its Raft snapshot and another in its log.
fn record(release: &Path) -> Result<()> {
    let mut server = host().configured(&snapshot_often());
    let mut webhook = Backend::start("webhook", Ipv4Addr::LOCALHOST)?;
    server = server.configured(&json!({"alerts": {"webhook": format!("http://{}/", webhook.address())}})).initialized();
    let remote = Machine::new("remote").federated(&server.invite("-datacenter=dc2"));
    let agent = server.operator();
    // The cache of the other datacenter then has the record with which a slice carries a rule.
    let rule = json!({"Kind": "service-traffic", "Name": "web", "Shares": [{"Tag": "blue", "Share": 1}]});
    remote.operator().ok("PUT", "/v1/config", &rule)?;
    remote.operator().register("web", REMOTE_ADDRESS)?;
    wait("cache the other datacenter", || agent.resolves("web.service.dc2", &[REMOTE_ADDRESS]));
    enroll_and_expel(&server, "expelled-in-snapshot")?;
    contents::write(&agent, "snapshot")?;
    shared_keys::write(&agent, &remote.operator(), "snapshot")?;
    alerts::write(&agent, &mut webhook, "snapshot")?;
    purge_a_key(&server, "purged-in-snapshot")?;
    wait_for_raft_snapshot(&agent)?;

    server.stop();
    server = server.configured(&json!({"raft_snapshot_threshold": 16384}));
    server.start();
    server.wait_for_management();
    let snapshot_index = raft_index(&agent, "last_snapshot_index")?;
    enroll_and_expel(&server, "expelled-in-log")?;
    Machine::new("enrolled").join("", &server.invite("-client"))?;
    contents::write(&agent, "log")?;
    shared_keys::write(&agent, &remote.operator(), "log")?;
    alerts::write(&agent, &mut webhook, "log")?;
    alerts::wait_for_last_alert(&agent);
    purge_a_key(&server, "purged-in-log")?;
    succeeded(tribune(&format!("backup secret -new -data-dir={}", server.path("data").display())).output()?)?;

    fs::create_dir_all(release)?;
    let read = |target: &&'static str| Ok((*target, agent.get(target)?.json()?));
    let targets = STATE_READS.iter().chain(&NODE_READS).chain(&HOST_READS);
    let mut responses = targets.map(read).collect::<Result<BTreeMap<_, _>>>()?;
    let snapshot = agent.get("/v1/snapshot")?.body;
    responses.insert(RECORDS, records::summarize(&snapshot)?);
    fs::write(release.join(RESPONSES_FILE), serde_json::to_string_pretty(&responses)? + "\n")?;
    fs::write(release.join(SNAPSHOT_FILE), snapshot)?;
    fs::write(release.join(INVITATION_FILE), server.invite("-client"))?;
    server.run(&format!("backup save {}", release.join(BACKUP_FILE).display()))?;
    let secret = tribune(&format!("backup secret -data-dir={}", server.path("data").display())).output()?;
    fs::write(release.join(SECRET_FILE), succeeded(secret)?)?;
    ensure!(raft_index(&agent, "last_snapshot_index")? == snapshot_index, "a snapshot has replaced the log");
    ensure!(records::read(&agent)? == responses[RECORDS], "a record has changed meanwhile; record the files again");
    server.kill();
    host_archive::pack(&server, &["config", "data"], &release.join(HOST_FILE))
}

/// Returns the configuration that [`wait_for_raft_snapshot`] needs.
fn snapshot_often() -> Value {
    json!({"raft_snapshot_threshold": 1, "raft_snapshot_interval": "1s"})
}

fn wait_for_raft_snapshot(agent: &Agent) -> Result<()> {
    let written = raft_index(agent, "applied_index")?;
    wait("the Raft snapshot has every write", || {
        // Only a write starts a snapshot, and only if the interval has passed since the previous one.
        agent.ok("PUT", "/v1/kv/filler", &json!(raft_index(agent, "applied_index")?))?;
        let included = raft_index(agent, "last_snapshot_index")?;
        ensure!(included >= written, "it ends at index {included} instead of {written}");
        Ok(())
    });
    Ok(())
}

fn raft_index(agent: &Agent, name: &str) -> Result<u64> {
    let description = agent.get("/v1/agent/self")?.json()?;
    Ok(description["Stats"]["raft"][name].as_str().with_context(|| format!("no {name}"))?.parse()?)
}

fn purge_a_key(server: &Machine, name: &str) -> Result<()> {
    server.run(&format!("kv put {name}/password secret"))?;
    server.run(&format!("kv delete {name}/password"))?;
    wait("the history has it", || contains(&server.run(&format!("history -prefix={name}/"))?, &["password"]));
    server.run(&format!("history purge -prefix={name}/")).map(drop)
}

/// Leaves a used invitation, the tombstone of a host and a rotated gossip key.
fn enroll_and_expel(server: &Machine, name: &str) -> Result<()> {
    Machine::new(name).join("", &server.invite("-client"))?;
    server.run(&format!("expel {name}")).map(drop)
}

fn unpack(release: &Path, server: &Machine) -> Result<()> {
    host_archive::unpack(&release.join(HOST_FILE), server)
}

/// Checks the responses to those of `targets` that the release has recorded, except for the field `ignored`.
fn has_responses(agent: &Agent, release: &Path, targets: &[&str], ignored: &str) -> Result<()> {
    let recorded = recorded_responses(release)?;
    for (target, expected) in targets.iter().filter_map(|target| Some((target, recorded.get(target)?))) {
        let found = agent.get(target)?.json()?;
        includes(&found, expected, ignored).with_context(|| format!("{}: {target}", release.display()))?;
    }
    Ok(())
}

/// Checks the records of these kinds in a summary, as far as the release has recorded them.
fn has_records(summary: &Value, release: &Path, kinds: &[&str]) -> Result<()> {
    let recorded = recorded_responses(release)?;
    for (kind, expected) in kinds.iter().filter_map(|kind| Some((kind, recorded[RECORDS].get(kind)?))) {
        includes(&summary[kind], expected, "").with_context(|| format!("{}: {kind}", release.display()))?;
    }
    Ok(())
}

fn recorded_responses(release: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(release.join(RESPONSES_FILE))?)?)
}
