//! Imports mutated records of Consul behind valid checksums.

use tribune_core::Timestamp;

use super::stream::read_records;
use super::tests::{ARCHIVE, import, with_state};
use super::{ForeignRecords, STATE_PREFIX, export_archive};
use crate::fuzzer::fuzz_target;
use crate::tests::unpacked;

#[test]
fn fuzz_consul_record() {
    let mut seeds = Vec::new();
    read_records(&mut unpacked(ARCHIVE)[1].1.as_slice(), &mut |record| {
        seeds.push(record.encoded.to_vec());
        Ok(())
    })
    .unwrap();

    fuzz_target!(seeds, "", |records| {
        let Ok((state, _)) = import(&with_state(&[STATE_PREFIX, &[1], records].concat())) else { return false };
        let export = export_archive(&state, "dc1", &ForeignRecords::default(), Timestamp(0)).unwrap();
        let (again, _) = import(&export.archive).unwrap();
        let count = |state: &tribune_core::State| state.records().count();
        assert!(count(&again) >= count(&state), "the export has lost a record");
        true
    });
}
