//! The write-ahead journal: the newest entries and votes, in a preallocated file that is written front to back.
//!
//! A commit of the tables writes eight scattered pages. An append to this file is one contiguous write, which takes a
//! quarter of the time and needs no free disk space. When the journal is full, one commit moves its content to the
//! tables:
//!
//! ```text
//!   entries, votes ─▶ journal ─▶ journal ─▶ … ─▶ full: journal and batch ─▶ tables ─▶ header
//!   truncations, purges ─────────────────────────────▶ journal and batch ─▶ tables ─▶ header
//! ```
//!
//! Every commit of the tables starts a new generation, and records of earlier generations are ignored. The commit
//! counts only once the journal's header names the new generation too. redb silently falls back to the previous commit
//! when the last one is damaged; the header is how a start detects that. [`sector`] explains how damage to the journal
//! is detected.
//!
//! The file uses the page cache, because a small append and its fsync take the same time with `O_DIRECT`.

mod sector;

use std::io;

use bytes::Bytes;
use redb::StorageBackend;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::database::LogDatabaseError;
use super::guarded_file::GuardedFile;
use crate::codec::{self, CodecError, LogIdRecord, VoteRecord};
use crate::faults::Fault;

use sector::{PAYLOAD_BYTES, RecordId, SECTOR_BYTES, Sector};

/// The name of the file, next to that of the tables.
pub(crate) const FILE_NAME: &str = "log.journal";

/// The extension of the copy that `-salvage-journal` keeps of a damaged journal.
pub(crate) const SALVAGED_EXTENSION: &str = "damaged";

/// Length of the file in bytes, for about two thousand registrations. Writers wait while the tables commit them.
pub(super) const JOURNAL_BYTES: usize = 512 << 10;

/// One in this many sectors is reserved for votes, so that a server with a full disk can still follow elections.
const VOTE_RESERVE_DIVISOR: usize = 32;

/// The unit of the operating system's file cache.
const PAGE_BYTES: usize = 4096;

/// Each record starts with its length.
const LENGTH_BYTES: usize = size_of::<u32>();

/// Encoded log entries with their indexes.
pub(super) type EncodedEntries = Vec<(u64, Bytes)>;

/// Identifies one commit of one server's tables. Stored in the tables and in the journal's header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogStamp {
    pub(super) server: String,
    /// Counts the commits of the tables, starting at 1.
    pub(super) generation: u64,
}

/// The first sector of the file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JournalHeader {
    /// The commit that the journal follows.
    pub(super) stamp: LogStamp,
    /// Length of the file in bytes.
    length: usize,
}

/// The data that one write appends to the journal.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct JournalRecord {
    /// The last entry known to be committed, as a hint for the next start.
    pub(super) committed: Option<LogIdRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) vote: Option<VoteRecord>,
    pub(super) entries: EncodedEntries,
}

/// The result of reading a journal.
#[derive(Debug, Default)]
pub(super) struct JournalContent {
    /// The complete records, up to the end or up to the damage.
    pub(super) records: Vec<JournalRecord>,
    /// Set if acknowledged records may be missing.
    pub(super) damage: Option<String>,
}

/// The open file, and the records that the tables do not have yet.
#[derive(Debug)]
pub(super) struct Journal {
    file: GuardedFile,
    header: JournalHeader,
    /// The sector at which the next record starts.
    end: usize,
    /// All records of this generation, merged.
    unstored: JournalRecord,
}

impl Journal {
    /// Formats the file, which must hold nothing that is still needed. It accepts no record before the next generation.
    pub(super) fn create(file: GuardedFile, length: usize, stamp: LogStamp) -> Result<Self, io::Error> {
        file.set_len(length as u64)?;
        let header = JournalHeader { stamp, length };
        let end = length / SECTOR_BYTES;
        let journal = Self { file, header, end, unstored: JournalRecord::default() };
        journal.erase_records()?;
        Ok(journal)
    }

    /// Overwrites the records of all generations. The current generation must have none.
    pub(super) fn erase_records(&self) -> Result<(), io::Error> {
        let mut content = encode_header(&self.header)?;
        (1..self.header.length / SECTOR_BYTES)
            .for_each(|position| Sector { record: RecordId::default(), payload: &[] }.encode(position, &mut content));
        // Page by page, because Linux caches one large write as one unit, and writes all of it back after each change.
        for (page, offset) in content.chunks(PAGE_BYTES).zip((0..).step_by(PAGE_BYTES)) {
            self.file.write(offset, page)?;
        }
        Ok(self.file.sync_data()?)
    }

    /// Writes a record durably. Returns `false` if it does not fit.
    pub(super) fn append(&mut self, record: &JournalRecord) -> Result<bool, LogDatabaseError> {
        let sectors = self.header.length / SECTOR_BYTES;
        let usable = if record.vote.is_some() { sectors } else { sectors - sectors / VOTE_RESERVE_DIVISOR };
        let id = RecordId { generation: self.header.stamp.generation, first_sector: self.end as u32 };
        let encoded = match encode_record(record, id, usable.saturating_sub(self.end)) {
            Err(CodecError::TooLong(_)) => return Ok(false),
            encoded => encoded.map_err(|error| LogDatabaseError::from_codec(FILE_NAME, error))?,
        };

        self.file.write((self.end * SECTOR_BYTES) as u64, &encoded)?;
        if !Fault::SyncLeftOut.is_planted() {
            self.file.sync_data()?;
        }

        self.end += encoded.len() / SECTOR_BYTES;
        self.unstored.committed = record.committed.or(self.unstored.committed);
        self.unstored.vote = record.vote.or(self.unstored.vote);
        self.unstored.entries.extend_from_slice(&record.entries);
        Ok(true)
    }

    /// Returns the records that the next commit of the tables must include.
    pub(super) fn unstored(&self) -> &JournalRecord {
        &self.unstored
    }

    /// Returns the stamp that the next commit of the tables must store.
    pub(super) fn next_stamp(&self) -> LogStamp {
        LogStamp { generation: self.header.stamp.generation + 1, ..self.header.stamp.clone() }
    }

    /// Records durably that the tables have committed with [`Self::next_stamp`], and empties the journal.
    pub(super) fn start_next_generation(&mut self) -> Result<(), io::Error> {
        self.header.stamp = self.next_stamp();
        self.end = 1;
        self.unstored = JournalRecord::default();
        self.file.write(0, &encode_header(&self.header)?)?;
        Ok(self.file.sync_data()?)
    }
}

/// Returns the header of a journal, or `None` if it is damaged or the file has another format.
pub(super) fn read_header(file: &[u8]) -> Option<JournalHeader> {
    decode_record(Sector::decode(0, file.get(..SECTOR_BYTES)?)?.payload).ok()
}

/// Returns the records that follow the commit with this stamp.
pub(super) fn read_records(file: &[u8], stamp: &LogStamp) -> JournalContent {
    let sectors = file.chunks(SECTOR_BYTES).enumerate().map(|(position, bytes)| Sector::decode(position, bytes));
    let sectors: Vec<_> = sectors.collect();
    let mut records = Vec::new();
    let scanned = scan_records(&sectors, stamp.generation, &mut records);
    JournalContent { records, damage: check_header(file, stamp).and(scanned).err() }
}

fn check_header(file: &[u8], stamp: &LogStamp) -> Result<(), String> {
    match read_header(file) {
        None if file.is_empty() => Err("it is missing or empty".to_owned()),
        None => Err("its header is invalid".to_owned()),
        Some(header) if header.stamp.server != stamp.server => {
            Err(format!("it belongs to server {}", header.stamp.server))
        }
        Some(header) if header.length != file.len() => {
            Err(format!("it has {} bytes instead of {}", file.len(), header.length))
        }
        // The header is one generation behind after a crash between the commit and the header's update.
        Some(header) if header.stamp.generation + 1 < stamp.generation => Err("it is older than the log".to_owned()),
        Some(_) => Ok(()),
    }
}

/// Collects the complete records of a generation. Fails unless it is certain that no acknowledged record follows them.
fn scan_records(
    sectors: &[Option<Sector<'_>>],
    generation: u64,
    records: &mut Vec<JournalRecord>,
) -> Result<(), String> {
    let mut at = 1;
    let last = loop {
        let id = RecordId { generation, first_sector: at as u32 };
        let Some(payload) = read_payload(sectors, id)? else { break id };
        let offset = at * SECTOR_BYTES;
        records.push(decode_record(&payload).map_err(|error| format!("the record at byte {offset}: {error}"))?);
        at += payload.len() / PAYLOAD_BYTES;
    };

    let unused = sectors.get(at..).unwrap_or_default();
    let offset = at * SECTOR_BYTES;
    let mut written = unused.iter().flatten().filter(|sector| sector.record.generation == generation);
    // A record is written only after the previous one is durable, so none can follow an incomplete one.
    if written.clone().any(|sector| sector.record != last) {
        return Err(format!("the record at byte {offset} is incomplete, but later ones exist"));
    }
    if written.next().is_some() {
        tracing::warn!(
            file = FILE_NAME,
            offset,
            "discarded an incomplete write at the end of the Raft log; no acknowledged data was lost"
        );
    }

    if unused.iter().any(Option::is_none) {
        tracing::warn!(
            file = FILE_NAME,
            "found damage in unused sectors of the Raft journal; no data was lost, but check the disk"
        );
    }
    Ok(())
}

/// Returns the payload of all sectors of a record, or `None` if the record was not written completely.
fn read_payload(sectors: &[Option<Sector<'_>>], id: RecordId) -> Result<Option<Vec<u8>>, String> {
    let mut payload = Vec::new();
    for (position, sector) in sectors.iter().enumerate().skip(id.first_sector as usize) {
        let offset = position * SECTOR_BYTES;
        let sector = sector.ok_or_else(|| format!("the checksum of the sector at byte {offset} does not match"))?;
        if sector.record != id {
            break;
        }
        payload.extend_from_slice(sector.payload);
        if encoded_part(&payload).is_some() {
            return Ok(Some(payload));
        }
    }
    Ok(None)
}

fn encode_header(header: &JournalHeader) -> Result<Vec<u8>, io::Error> {
    encode_record(header, RecordId::default(), 1).map_err(io::Error::other)
}

/// Encodes a value into at most `sectors_max` sectors.
fn encode_record<T: Serialize>(value: &T, record: RecordId, sectors_max: usize) -> Result<Vec<u8>, CodecError> {
    let encoded = codec::encode_within(value, (sectors_max * PAYLOAD_BYTES).saturating_sub(LENGTH_BYTES))?;
    let prefixed = [&(encoded.len() as u32).to_le_bytes(), encoded.as_slice()].concat();
    let mut sectors = Vec::with_capacity(prefixed.len().div_ceil(PAYLOAD_BYTES) * SECTOR_BYTES);
    for (payload, position) in prefixed.chunks(PAYLOAD_BYTES).zip(record.first_sector as usize..) {
        Sector { record, payload }.encode(position, &mut sectors);
    }
    Ok(sectors)
}

fn decode_record<T: DeserializeOwned>(payload: &[u8]) -> Result<T, CodecError> {
    codec::decode(encoded_part(payload).ok_or(CodecError::Truncated(payload.len()))?)
}

/// Strips the length prefix and the padding. Returns `None` if the payload is shorter than its prefix says.
fn encoded_part(payload: &[u8]) -> Option<&[u8]> {
    let (length, rest) = payload.split_first_chunk()?;
    rest.get(..u32::from_le_bytes(*length) as usize)
}

#[cfg(test)]
mod tests {
    use super::super::test_file::TestFile;
    use super::*;

    const SECTORS: usize = VOTE_RESERVE_DIVISOR;

    fn stamp(generation: u64) -> LogStamp {
        LogStamp { server: "one".into(), generation }
    }

    /// A record of three sectors.
    fn record(index: u64) -> JournalRecord {
        JournalRecord { entries: vec![(index, vec![7; 2 * SECTOR_BYTES].into())], ..JournalRecord::default() }
    }

    /// A journal of generation 2 with this many records.
    fn journal_with(count: u64) -> (Journal, TestFile) {
        let stored = TestFile::default();
        let file = GuardedFile::inspect(stored.clone());
        file.accept().unwrap();
        let mut journal = Journal::create(file, SECTORS * SECTOR_BYTES, stamp(1)).unwrap();
        assert!(!journal.append(&record(0)).unwrap(), "the tables do not refer to the journal yet");
        journal.start_next_generation().unwrap();
        assert!((0..count).all(|index| journal.append(&record(index)).unwrap()));
        (journal, stored)
    }

    fn indexes(file: &[u8], stamp: &LogStamp) -> Result<Vec<u64>, String> {
        let JournalContent { records, damage } = read_records(file, stamp);
        damage.map_or_else(|| Ok(records.iter().flat_map(|record| &record.entries).map(|it| it.0).collect()), Err)
    }

    #[test]
    fn only_records_of_the_current_generation_are_read() {
        let (mut journal, file) = journal_with(3);
        assert_eq!(indexes(&file.content(), &stamp(2)), Ok(vec![0, 1, 2]));
        assert_eq!(indexes(&file.content(), &stamp(3)), Ok(vec![]), "a crash before the header was updated");
        journal.start_next_generation().unwrap();
        assert!(journal.append(&record(3)).unwrap());
        assert_eq!(indexes(&file.content(), &stamp(3)), Ok(vec![3]));
    }

    #[test]
    fn a_full_journal_still_accepts_a_vote() {
        let (mut journal, _) = journal_with(10);
        assert!(!journal.append(&JournalRecord::default()).unwrap());
        let vote = Some(VoteRecord::from(&crate::types::Vote::new(3, 1)));
        assert!(journal.append(&JournalRecord { vote, ..JournalRecord::default() }).unwrap());
        assert_eq!((journal.unstored().entries.len(), journal.unstored().vote), (10, vote));
    }

    #[test]
    fn every_torn_write_is_discarded() {
        let before = journal_with(1).1.content();
        let after = journal_with(2).1.content();
        for written in 0..0b111 {
            let mut torn = before.clone();
            for sector in (0..3).filter(|sector| written >> sector & 1 == 1) {
                let bytes = (4 + sector) * SECTOR_BYTES..(5 + sector) * SECTOR_BYTES;
                torn[bytes.clone()].copy_from_slice(&after[bytes]);
            }
            assert_eq!(indexes(&torn, &stamp(2)), Ok(vec![0]), "sectors {written:03b}");
        }
    }

    #[test]
    fn every_flipped_bit_up_to_the_end_of_the_records_is_damage() {
        let whole = journal_with(2).1.content();
        // The sector after the last record shows that there is no further one.
        let needed = (1 + 2 * 3 + 1) * SECTOR_BYTES;
        for at in 0..needed + SECTOR_BYTES {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            assert_eq!(indexes(&flipped, &stamp(2)).ok(), (at >= needed).then(|| vec![0, 1]), "byte {at}");
        }
    }

    #[test]
    fn a_zeroed_truncated_foreign_or_outdated_journal_is_damage() {
        let whole = journal_with(3).1.content();
        let check = |file: &[u8], stamp: LogStamp, expected: &str| {
            let damage = indexes(file, &stamp).unwrap_err();
            assert!(damage.contains(expected), "{damage}");
        };
        let replaced = |sector: usize, with: &[u8]| {
            let mut file = whole.clone();
            file[sector * SECTOR_BYTES..][..with.len()].copy_from_slice(with);
            file
        };

        check(&[], stamp(2), "missing");
        check(&whole[..20 * SECTOR_BYTES], stamp(2), "bytes instead of");
        check(&whole, LogStamp { server: "two".into(), generation: 2 }, "belongs to server one");
        check(&whole, stamp(4), "older than the log");
        check(&replaced(4, &[0; (SECTORS - 4) * SECTOR_BYTES]), stamp(2), "checksum");
        check(&replaced(7, &whole[SECTOR_BYTES..2 * SECTOR_BYTES]), stamp(2), "checksum");
        let never_written = &journal_with(0).1.content()[4 * SECTOR_BYTES..7 * SECTOR_BYTES];
        check(&replaced(4, never_written), stamp(2), "later ones exist");
    }
}

#[cfg(test)]
mod fuzz;
