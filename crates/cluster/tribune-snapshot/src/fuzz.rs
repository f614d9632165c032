//! Reads archives with a mutated tar stream behind a valid gzip checksum, or a mutated record behind all checksums.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use tribune_core::{Command, Index, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName, State};

use super::tests::{archive, packed, summed, unpacked};
use super::{ArchiveContents, STATE_FILE, STATE_MAGIC, read_archive, write_archive};
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_snapshot_archive() {
    let original = read_archive(archive().as_slice()).unwrap();
    let mut tar = Vec::new();
    GzDecoder::new(archive().as_slice()).read_to_end(&mut tar).unwrap();
    fuzz_target!([tar], "", |tar| {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::none());
        gzip.write_all(tar).unwrap();
        let Ok(read) = read_archive(gzip.finish().unwrap().as_slice()) else { return false };
        assert_eq!(read, original, "damage went unnoticed");
        true
    });
}

#[test]
fn fuzz_snapshot_record() {
    let node = Node::new(NodeName::new("web-1.eu-west.example.com").unwrap(), "2001:db8:85a3::8a2e:370:7334");
    let service = ServiceInstance::new(InstanceId::new("web-8080").unwrap(), ServiceName::new("web").unwrap());
    let mut state = State::default();
    state.apply(Index(1), &Command::from(Registration { service: Some(service), ..Registration::new(node) }));

    let seeds = state.records().map(|record| rmp_serde::to_vec_named(&record).unwrap());
    let mut files = unpacked(&archive());
    files.retain(|(name, _)| name != STATE_FILE);

    fuzz_target!(seeds, "", |record| {
        let content = [STATE_MAGIC, (record.len() as u32).to_le_bytes().as_slice(), record].concat();
        let files = [files.clone(), vec![(STATE_FILE.to_owned(), content)]].concat();
        let Ok(ArchiveContents { meta, records, .. }) = read_archive(packed(&summed(files)).as_slice()) else {
            return false;
        };
        let mut rewritten = Vec::new();
        write_archive(&mut rewritten, meta, 0, || records.iter().cloned()).unwrap();
        assert_eq!(read_archive(rewritten.as_slice()).unwrap().records, records);
        let _ = State::from_records(state.records().chain(records));
        true
    });
}
