//! The hosts of a release besides its main server, in its directory `hosts`. They have the files and records that only
//! another role or a rare event brings about.
//!
//! | Host | Is |
//! |---|---|
//! | `primary` | The server of dc1, after a restore, a rotation of its CA, a partition and the loss of a lock's holder |
//! | `client`, `unattended` | Its client hosts, set up by `join` and by a configured invitation |
//! | `interrupted` | A host whose `join` was killed |
//! | `departed` | A server that has left |
//! | `secondary` | The server of dc2 |
//! | `promoted` | The same after a promotion, with half of a change of the ACLs |
//! | `invited` | The first server of dc3, before its first start |
//! | `restored` | A server from a backup of dc1, before its first start |
//! | `migrated` | A server in a data directory of Consul, after `takeover finish` |
//!
//! The archive of a running server also has a snapshot, and its records as the release has decoded them.

pub(super) mod recording;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::machine::{HOSTS_FILE, Machine, tribune};

use super::host_archive::read_files;
use super::{includes, releases};

/// The subdirectory of a release with these hosts.
pub(super) const HOSTS_DIR: &str = "hosts";
/// A snapshot of a server's state.
pub(super) const STATE_FILE: &str = "state.snap";
/// The output of `snapshot decode` for that snapshot.
pub(crate) const RECORDS_FILE: &str = "records.jsonl";
/// The backup secret in the state of `primary`, as the API has returned it.
pub(crate) const SECRET_FILE: &str = "backup-secret.json";

/// The name by which the hosts find `primary`, whose address differs in each test.
const PRIMARY_NAME: &str = "primary.example.test";
/// The stored addresses have these ports. Each host has an address of its own, so all can use the same.
const SERVER_PORT: u16 = 18300;
const GOSSIP_PORT: u16 = 18301;
const WAN_PORT: u16 = 18302;

/// The management token in Consul's snapshot.
pub(crate) const MIGRATED_TOKEN: &str = "00000000-aaaa-4000-8000-000000000001";

#[test]
fn every_record_of_every_host_is_decoded_whole() {
    let scratch = tempfile::tempdir().unwrap();
    let snapshot = scratch.path().join(STATE_FILE);
    let mut compared = 0;
    for archive in fleets().iter().flat_map(|fleet| archives(fleet)) {
        let files = read_files(&archive).unwrap();
        let Some(state) = files.get(Path::new(STATE_FILE)) else { continue };
        fs::write(&snapshot, state).unwrap();
        let found = json!(parse_records(&decode(&snapshot).unwrap()).unwrap());
        let expected = json!(parse_records(&files[Path::new(RECORDS_FILE)]).unwrap());
        includes(&found, &expected, "").unwrap_or_else(|error| panic!("{}: {error:#}", archive.display()));
        compared += 1;
    }
    assert!(compared > 0, "no host has a snapshot");
}

/// Returns the directory of the hosts of each release that has one.
pub(crate) fn fleets() -> Vec<PathBuf> {
    releases().iter().map(|release| release.join(HOSTS_DIR)).filter(|fleet| fleet.exists()).collect()
}

/// Returns the archives in such a directory.
pub(super) fn archives(fleet: &Path) -> Vec<PathBuf> {
    fs::read_dir(fleet).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Returns the archive of the host with this name.
pub(crate) fn archive_of(fleet: &Path, name: &str) -> PathBuf {
    fleet.join(format!("{name}.tar.gz"))
}

/// Returns an empty host with the configuration that its archive lacks. Nothing on it expires.
pub(crate) fn host(name: &str) -> Machine {
    let machine = match name {
        "promoted" => Machine::new("secondary"),
        "unattended" => Machine::unattended(name),
        // Consul's data directory is that of a node with this name.
        "migrated" => Machine::unattended("client").configured(&json!({
            "server": true, "bootstrap_expect": 1, "encrypt": "chKIAViCKOAA9i0hV3W8fRWWvMSd+LPtNzBk0F7EiRY=",
            "acl": {"enabled": true, "default_policy": "deny", "enable_token_persistence": true},
        })),
        _ => Machine::new(name),
    };
    let ports = json!({"server": SERVER_PORT, "serf_lan": GOSSIP_PORT, "serf_wan": WAN_PORT});
    machine.configured(&json!({"ports": ports, "restored_node_timeout": "876000h"}))
}

/// Lets a host resolve the name in its invitation.
pub(crate) fn point_at(primary: &Machine, host: &Machine) -> Result<()> {
    Ok(fs::write(host.path(HOSTS_FILE), format!("{} {PRIMARY_NAME}\n", primary.address))?)
}

/// Returns the output of `snapshot decode`.
pub(crate) fn decode(snapshot: &Path) -> Result<Vec<u8>> {
    let output = tribune("snapshot decode").arg(snapshot).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

/// Parses that output into objects with a `Type` and `Data`.
pub(crate) fn parse_records(lines: &[u8]) -> Result<Vec<Value>> {
    serde_json::Deserializer::from_slice(lines).into_iter().map(|record| record.context("invalid record")).collect()
}
