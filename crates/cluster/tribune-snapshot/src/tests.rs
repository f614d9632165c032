//! Tests with valid and corrupt snapshot archives.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use tribune_core::State;
use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, Command, Index, Node, NodeName, Registration};

use super::*;

fn state() -> State {
    let mut state = State::default();
    for number in 1..=3_u64 {
        let node = Node::new(NodeName::new(format!("n{number}")).unwrap(), "10.0.0.1");
        state.apply(Index(number), &Command::from(Registration::new(node)));
    }
    state
}

pub(super) fn archive() -> Vec<u8> {
    let server = ArchiveServer { suffrage: 0, id: "s1".into(), address: "10.0.0.1:8300".into() };
    let meta = ArchiveMeta::new(4, 3, 1_795_619_892_590, vec![server]);
    let state = state();
    let mut archive = Vec::new();
    write_archive(&mut archive, meta, 1_795_619_892, || state.records()).unwrap();
    archive
}

pub(super) type Files = Vec<(String, Vec<u8>)>;

pub(super) fn unpacked(archive: &[u8]) -> Files {
    let mut tar = tar::Archive::new(GzDecoder::new(archive));
    let entries = tar.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        (entry.path().unwrap().to_string_lossy().into_owned(), bytes)
    });
    entries.collect()
}

pub(super) fn packed(files: &Files) -> Vec<u8> {
    let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        tar.append_data(&mut header, name, bytes.as_slice()).unwrap();
    }
    tar.into_inner().unwrap().finish().unwrap()
}

/// Returns the files with correct checksums.
pub(super) fn summed(mut files: Files) -> Files {
    files.retain(|(name, _)| name != SUMS_FILE);
    let sums = files.iter().map(|(name, bytes)| {
        use sha2::Digest;
        format!("{}  {name}\n", hex::encode(sha2::Sha256::digest(bytes)))
    });
    let sums: String = sums.collect();
    files.push((SUMS_FILE.to_owned(), sums.into_bytes()));
    files
}

fn refused(archive: &[u8]) -> String {
    let inspected = inspect_archive(archive).unwrap_err();
    assert_eq!(read_archive(archive).unwrap_err(), inspected);
    inspected.0
}

#[test]
fn archive_round_trips() {
    let ArchiveContents { meta, records, .. } = read_archive(archive().as_slice()).unwrap();
    assert_eq!((meta.index, meta.term, meta.id.as_str()), (3, 4, "4-3-1795619892590"));
    let again = State::from_records(records).unwrap();
    assert_eq!(again, state());
    assert_eq!(again.view(&Authority::unrestricted()).nodes().count(), 3);
    let inspection = inspect_archive(archive().as_slice()).unwrap();
    assert_eq!(inspection.meta, meta);
    assert_eq!(inspection.kinds["Node"].count, 3);
    assert_eq!(inspection.kinds["Header"].count, 1);
    let names: Vec<String> = unpacked(&archive()).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, [META_FILE, STATE_FILE, SUMS_FILE]);
}

#[test]
fn modified_archive_is_rejected() {
    let files = unpacked(&archive());
    let with = |change: &dyn Fn(&mut Files)| {
        let mut files = files.clone();
        change(&mut files);
        refused(&packed(&files))
    };

    let unsound = "failed to read snapshot file: failed checking integrity of snapshot:";
    let text = with(&|files| *files[1].1.last_mut().unwrap() ^= 1);
    assert!(text.starts_with("failed to read snapshot file:"), "{text}");
    assert_eq!(with(&|files| files[0].1.push(b' ')), format!("{unsound} hash check failed for \"meta.json\""));

    let text = with(&|files| files.push(("foo".into(), vec![])));
    let expected = "failed to read snapshot file: unexpected file \"foo\" in snapshot, after reading ";
    assert!(text.starts_with(expected), "{text}");
    assert_eq!(with(&|files| drop(files.remove(1))), format!("{unsound} file missing for \"state.bin\""));
    assert_eq!(with(&|files| drop(files.remove(2))), format!("{unsound} SHA256SUMS is missing"));
    assert_eq!(with(&|files| files[2].1.clear()), format!("{unsound} list missing hash for \"meta.json\""));
    assert!(with(&|files| files.push(files[0].clone())).contains("duplicate file"));
    assert_eq!(with(&Vec::clear), format!("{unsound} SHA256SUMS is missing"));
}

#[test]
fn archive_truncated_at_any_offset_is_rejected() {
    let whole = archive();
    for length in 0..whole.len() {
        refused(&whole[..length]);
    }
    assert_eq!(refused(b"Hello, I am no archive"), "failed to decompress snapshot: gzip: invalid header");
}

#[test]
fn foreign_state_formats_are_detected() {
    let with_state = |bytes: &[u8]| {
        let mut files = unpacked(&archive());
        files[1].1 = bytes.to_vec();
        refused(&packed(&summed(files)))
    };
    assert!(with_state(b"").contains("neither Tribune nor Consul"));
    assert!(with_state(b"tribune state\x01").contains("another version of Tribune"));
    assert!(with_state(b"tribune state\x02\x03\x00\x00\x00abc").contains("a record is corrupt"));
    assert!(with_state(b"tribune state\x02\xff\xff\xff\xff").contains("is larger than"));
    assert!(with_state(b"tribune state\x02\x03\x00").contains("unexpected EOF"));

    let mut files = unpacked(&archive());
    files[0].1 = br#"{"Version":2,"Index":1}"#.to_vec();
    assert!(refused(&packed(&summed(files))).contains("has version 2"));
    assert_eq!(read_archive(packed(&summed(unpacked(&archive()))).as_slice()).unwrap().meta.index, 3);
}

#[test]
fn decompressed_size_is_limited() {
    // A state whose header declares more than any host's memory, and a huge file of spaces.
    let mut header = tar::Header::new_gnu();
    header.set_path(STATE_FILE).unwrap();
    header.set_size(1 << 50);
    header.set_cksum();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(header.as_bytes()).unwrap();
    let error = read_archive(gzip.finish().unwrap().as_slice()).unwrap_err();
    assert!(error.0.contains("of this host's memory"), "{error}");

    let mut header = tar::Header::new_gnu();
    header.set_path(META_FILE).unwrap();
    header.set_size(64 << 20);
    header.set_cksum();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(header.as_bytes()).unwrap();
    let blanks = vec![b' '; 1 << 20];
    (0..64).for_each(|_| gzip.write_all(&blanks).unwrap());
    assert!(refused(&gzip.finish().unwrap()).contains("failed to decode snapshot metadata"));
}

#[test]
fn records_round_trip() {
    let before: Vec<SnapshotRecord> = state().records().collect();
    assert_eq!(read_archive(archive().as_slice()).unwrap().records, before);
}
