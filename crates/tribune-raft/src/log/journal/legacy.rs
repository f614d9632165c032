//! Reads the first journal format, which an older version leaves behind when it is killed.
//!
//! That format has one checksum per record, so damage to the last record is indistinguishable from an interrupted
//! write.

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::sector::SECTOR_BYTES;
use super::{JournalContent, JournalRecord};
use crate::codec;

#[derive(Deserialize)]
struct LegacyHeader {
    /// Length of the file in bytes.
    length: u64,
}

/// The field that a record of this format has in addition to those of [`JournalRecord`].
#[derive(Deserialize)]
struct LegacyGeneration {
    filling: u64,
}

/// Returns the records of a generation, up to the first that is incomplete.
pub(in crate::log) fn read_records(file: &[u8], generation: u64) -> JournalContent {
    if read_value::<LegacyHeader>(file, 0).is_none_or(|(header, _)| header.length != file.len() as u64) {
        return JournalContent {
            records: Vec::new(),
            damage: Some("it is missing, truncated or not a journal".into()),
        };
    }
    let read_record = |at| {
        read_value::<LegacyGeneration>(file, at).filter(|(record, _)| record.filling == generation)?;
        read_value::<JournalRecord>(file, at)
    };
    let mut records = Vec::new();
    let mut at = SECTOR_BYTES;
    while let Some((record, end)) = read_record(at) {
        records.push(record);
        at = end;
    }
    // A record is written only after the previous one is durable, so none can follow an incomplete one.
    let is_damaged = (at..file.len()).step_by(SECTOR_BYTES).any(|later| read_record(later).is_some());
    JournalContent { records, damage: is_damaged.then(|| format!("the record at byte {at} is invalid")) }
}

/// Decodes the length-prefixed value at `at`, and returns it with the offset of the next one.
fn read_value<T: DeserializeOwned>(file: &[u8], at: usize) -> Option<(T, usize)> {
    let (prefix, rest) = file.get(at..)?.split_first_chunk()?;
    let encoded = rest.get(..u32::from_le_bytes(*prefix) as usize)?;
    Some((codec::decode(encoded).ok()?, (at + prefix.len() + encoded.len()).next_multiple_of(SECTOR_BYTES)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn sector(value: &Value) -> Vec<u8> {
        let encoded = codec::encode(value).unwrap();
        let mut sector = [&(encoded.len() as u32).to_le_bytes(), encoded.as_slice()].concat();
        sector.resize(SECTOR_BYTES, 0);
        sector
    }

    #[test]
    fn records_of_the_generation_are_read_and_a_gap_is_damage() {
        let record =
            |filling, index| sector(&json!({"filling": filling, "committed": null, "entries": [[index, [7]]]}));
        let mut file =
            [sector(&json!({"length": 4 * SECTOR_BYTES})), record(5, 0), record(5, 1), record(4, 9)].concat();
        let content = read_records(&file, 5);
        let indexes: Vec<_> = content.records.iter().map(|record| record.entries[0].0).collect();
        assert_eq!((indexes, content.damage), (vec![0, 1], None));
        assert!(read_records(&file[..3 * SECTOR_BYTES], 5).damage.is_some());
        file[SECTOR_BYTES + 20] ^= 1;
        assert!(read_records(&file, 5).damage.is_some());
    }
}
