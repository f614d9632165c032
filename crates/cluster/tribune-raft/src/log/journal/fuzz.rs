//! Checks that a record is never lost or altered silently, with mutations both outside and behind the checksums.

use super::*;
use crate::fuzzer::fuzz_target;

const SECTORS: usize = 8;

#[test]
fn fuzz_journal_file() {
    let whole = journal(&contents());
    let written = format!("{:?}", read_records(&whole, &stamp()).records);
    fuzz_target!([whole], "", |file| {
        let JournalContent { records, damage } = read_records(file, &stamp());
        let read = format!("{records:?}");
        assert!(written.starts_with(read.trim_end_matches(']')), "a record was altered");
        assert!(damage.is_some() || read == written, "a record was lost");
        !records.is_empty()
    });
}

#[test]
fn fuzz_journal_record() {
    let [first, last] = contents();
    fuzz_target!(contents(), "committed", |content| {
        let file = journal(&[first.clone(), content.to_vec(), last.clone()]);
        let JournalContent { records, damage } = read_records(&file, &stamp());
        assert_eq!(records.len(), if damage.is_some() { 1 } else { 3 });
        let Some(record) = records.get(1) else { return false };
        let again: JournalRecord = codec::decode(&codec::encode(record).unwrap()).unwrap();
        assert_eq!(format!("{again:?}"), format!("{record:?}"));
        true
    });
}

fn stamp() -> LogStamp {
    LogStamp { server: "one".into(), generation: 2 }
}

/// Returns the MessagePack of a record of one sector and of a record of two.
fn contents() -> [Vec<u8>; 2] {
    let vote = Some(VoteRecord::from(&crate::types::Vote::new(3, 1)));
    [(vote, 8), (None, SECTOR_BYTES)].map(|(vote, bytes)| {
        let record = JournalRecord { committed: None, vote, entries: vec![(1, vec![0; bytes].into())] };
        rmp_serde::to_vec_named(&record).unwrap()
    })
}

/// Returns a journal file with valid checksums around arbitrary record contents.
fn journal(contents: &[Vec<u8>]) -> Vec<u8> {
    let mut file = encode_header(&JournalHeader { stamp: stamp(), length: SECTORS * SECTOR_BYTES }).unwrap();
    let version = codec::encode(&()).unwrap()[0];
    for content in contents {
        let checksum = crc32fast::hash(&[[version].as_slice(), content.as_slice()].concat());
        let encoded = [[version].as_slice(), checksum.to_le_bytes().as_slice(), content.as_slice()].concat();
        let prefixed = [(encoded.len() as u32).to_le_bytes().as_slice(), encoded.as_slice()].concat();
        let record = RecordId { generation: stamp().generation, first_sector: (file.len() / SECTOR_BYTES) as u32 };
        for payload in prefixed.chunks(PAYLOAD_BYTES) {
            Sector { record, payload }.encode(file.len() / SECTOR_BYTES, &mut file);
        }
    }

    for position in file.len() / SECTOR_BYTES..SECTORS {
        Sector { record: RecordId::default(), payload: &[] }.encode(position, &mut file);
    }
    file
}
