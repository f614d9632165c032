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

pub(crate) mod recording;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::fixtures::host_archive::read_files;
use crate::fixtures::released_hosts::{RECORDS_FILE, decode, fleets, parse_records};
use crate::fixtures::releases::includes;

/// A snapshot of a server's state.
pub(super) const STATE_FILE: &str = "state.snap";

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

/// Returns the archives in such a directory.
pub(super) fn archives(fleet: &Path) -> Vec<PathBuf> {
    fs::read_dir(fleet).unwrap().map(|entry| entry.unwrap().path()).collect()
}
