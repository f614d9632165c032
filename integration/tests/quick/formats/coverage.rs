//! Every kind of record and of file is among the files of some release. A change that breaks one which none has would
//! pass all other tests of the formats.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;
use serde_json::Value;

use super::enums::decoded_enums;
use super::fleet::{STATE_FILE, archives};
use super::{HOST_FILE, SNAPSHOT_FILE};
use crate::fixtures::host_archive::read_files;
use crate::fixtures::released_hosts::fleets;
use crate::fixtures::releases::releases;
use crate::repository;
use crate::tidy::sources;

const REMEDY: &str = "have `record` in formats.rs or formats/fleet/recording.rs bring it about, delete the directory of \
                      the unreleased version in integration/releases, and run \
                      UPDATE=1 cargo test --test quick formats::the_current_version";

/// The enums whose variants are the kinds of records, each with its place in the JSON of a record.
const RECORD_ENUMS: [(&str, &str); 4] = [
    ("SnapshotRecord", ""),
    ("AclObject", "/Acl/value"),
    ("HostTableRecord", "/Host"),
    ("KvReplicationRecord", "/KvReplication"),
];

/// The crates that name the files of a host.
const STORING_CRATES: [&str; 5] = ["agent", "gossip", "history", "local", "raft"];

/// The names that need no fixture.
const EXEMPT_FILES: [&str; 12] = [
    // No agent reads them.
    "callers.damaged",
    "clean-up",
    // They are ordinary configuration, which an operator may edit.
    "00-tribune-takeover.hcl",
    "01-from-consul.hcl",
    "01-https-from-consul.hcl",
    "01-open-acls.hcl",
    "02-takeover.hcl",
    "03-consul-flags.hcl",
    // A socket.
    "operator.sock",
    // An operator writes it.
    "acl-bootstrap-reset",
    // It is empty, and only an agent with `-dev` reads it.
    "development",
    // It has Consul's format, which `recorded_migration.rs` covers, and the first start removes it.
    "import",
];

#[test]
fn every_kind_of_record_is_in_a_release() {
    let mut snapshots = Vec::from_iter(releases().iter().map(|it| fs::read(it.join(SNAPSHOT_FILE)).unwrap()));
    let mut other_files = Vec::new();
    for (name, content) in archived_files() {
        if name == Path::new(STATE_FILE) {
            snapshots.push(content);
        } else if name.extension().is_some_and(|extension| extension == "snapshot" || extension == "cache") {
            other_files.push(content);
        }
    }
    let mut present = BTreeSet::new();
    for snapshot in snapshots {
        for record in tribune_snapshot::read_archive(snapshot.as_slice()).unwrap().records {
            present.extend(kinds_of(&serde_json::to_value(record).unwrap()));
        }
    }

    let mut missing = Vec::new();
    for (name, variant) in record_kinds() {
        // Saved snapshots omit secrets and the records of slices. In those of Raft and in the copy of another
        // datacenter, such a record is a MessagePack map with its kind as the key.
        let encoded = [&[0x81], rmp_serde::to_vec(&variant).unwrap().as_slice()].concat();
        let is_elsewhere = || other_files.iter().any(|file| file.windows(encoded.len()).any(|bytes| bytes == encoded));
        let kind = format!("{name}::{variant}");
        if !present.contains(&kind) && !is_elsewhere() {
            missing.push(kind);
        }
    }
    assert!(missing.is_empty(), "no release has {missing:?}: {REMEDY}");
}

#[test]
fn every_kind_of_file_is_in_a_release() {
    let constant = Regex::new(r#"(?:_FILE|FILE_NAME|_DIR)(?:: &str)? = "([a-z0-9.-]+)";"#).unwrap();
    let directories = STORING_CRATES.map(|name| crate::crate_directory(&format!("tribune-{name}")).join("src"));
    let mut missing = BTreeSet::new();
    for source in sources().into_iter().filter(|file| directories.iter().any(|it| file.starts_with(it))) {
        let text = fs::read_to_string(source).unwrap();
        missing.extend(constant.captures_iter(&text).map(|found| found[1].to_owned()));
    }
    for name in EXEMPT_FILES {
        assert!(missing.remove(name), "no constant names {name}");
    }

    for (path, _) in archived_files() {
        for name in &path {
            missing.remove(name.to_str().unwrap());
        }
    }
    assert!(missing.is_empty(), "no release has {missing:?}: {REMEDY}");
}

/// Returns the path and the content of each file of each host of each release.
fn archived_files() -> impl Iterator<Item = (PathBuf, Vec<u8>)> {
    let mut hosts = Vec::from_iter(releases().iter().map(|release| release.join(HOST_FILE)));
    hosts.extend(fleets().iter().flat_map(|fleet| archives(fleet)));
    hosts.into_iter().flat_map(|archive| read_files(&archive).unwrap())
}

/// Returns the name of each of [`RECORD_ENUMS`] with each of its variants, from the sources.
fn record_kinds() -> Vec<(&'static str, String)> {
    let core = repository().join("crates/model/tribune-core/src");
    let mut enums = BTreeMap::new();
    for source in sources().into_iter().filter(|file| file.starts_with(&core)) {
        for line in decoded_enums(&fs::read_to_string(source).unwrap()) {
            let (name, variants) = line.split_once(": ").unwrap();
            enums.insert(name.to_owned(), variants.to_owned());
        }
    }
    let mut kinds = Vec::new();
    for (name, _) in RECORD_ENUMS {
        kinds.extend(enums[name].split(' ').map(|variant| (name, variant.to_owned())));
    }
    kinds
}

/// Returns the variants that a record consists of. Serde writes each as an object whose only key is its name.
fn kinds_of(record: &Value) -> Vec<String> {
    let mut kinds = Vec::new();
    for (name, place) in RECORD_ENUMS {
        if let Some(Value::Object(tagged)) = record.pointer(place) {
            kinds.extend(tagged.keys().map(|variant| format!("{name}::{variant}")));
        }
    }
    kinds
}
