//! The newest entries of the log, in a file that is written from front to back.
//!
//! A commit of the tables writes eight pages in as many places of the disk, an addition to this file one piece in one
//! place, which takes a quarter of the time. When it is full, the tables take over what it holds, in one commit:
//!
//! ```text
//!   entries ─▶ journal ─▶ journal ─▶ … ─▶ full: journal and entries ─▶ tables
//!   votes, truncations, purges ─────────────────────▶ journal and they ─▶ tables
//! ```
//!
//! Each filling of the file has a number that the tables know. So the commit that takes one over also begins the next,
//! and what is left in the file of earlier ones means nothing. Nobody can guess the numbers: what is left holds values of
//! clients, who could write there what looks like a record of the next filling.

use std::io;

use bytes::Bytes;
use redb::StorageBackend;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::database::LogDatabaseError;
use crate::codec::{self, CodecError, LogIdRecord};
use crate::faults::Fault;
use crate::runtime::random_number;

/// The name of the file, beside that of the tables.
pub(super) const FILE_NAME: &str = "log.journal";

/// Length of the file in bytes, for some two thousand registrations. Writers wait while the tables commit them.
pub(crate) const JOURNAL_BYTES: usize = 512 << 10;

/// Records begin at multiples of what a disk writes as a whole or not at all.
const SECTOR_BYTES: usize = 512;

/// What the system's cache of files is made of.
const PAGE_BYTES: usize = 4096;

/// In front of each record stands its length.
const LENGTH_BYTES: usize = size_of::<u32>();

/// The encoded entries of a log, by their index.
pub(super) type EncodedEntries = Vec<(u64, Bytes)>;

/// What the file begins with, so that one that was cut or replaced is noticed.
#[derive(Debug, Serialize, Deserialize)]
struct JournalHeader {
    /// Length of the file in bytes.
    length: u64,
}

/// What one write adds to the journal.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct JournalRecord {
    /// The number of the filling.
    filling: u64,
    pub(super) committed: Option<LogIdRecord>,
    pub(super) entries: EncodedEntries,
}

/// The file, and what the tables have not taken over yet.
#[derive(Debug)]
pub(super) struct Journal {
    file: Box<dyn StorageBackend>,
    bytes_max: usize,
    /// Where the next record begins.
    end: usize,
    /// All records of this filling in one.
    unstored: JournalRecord,
}

impl Journal {
    /// Makes the file anew. Nothing that it holds may be needed. It counts as full until the tables know a filling.
    pub(super) fn create(file: Box<dyn StorageBackend>, bytes_max: usize) -> Result<Self, io::Error> {
        file.set_len(bytes_max as u64)?;
        // Where something was written before, a sync need not change the file's metadata. Page by page, for Linux keeps what
        // is written at once in one piece, and counts all of that as written at each change.
        for page in (0..bytes_max).step_by(PAGE_BYTES) {
            file.write(page as u64, &[0; PAGE_BYTES][..PAGE_BYTES.min(bytes_max - page)])?;
        }
        let header = JournalHeader { length: bytes_max as u64 };
        file.write(0, &encode_piece(&header, SECTOR_BYTES).map_err(io::Error::other)?)?;
        file.sync_data()?;
        let unstored = JournalRecord { filling: random_number(), ..JournalRecord::default() };
        Ok(Self { file, bytes_max, end: bytes_max, unstored })
    }

    /// Writes entries durably, and the last committed position as a hint; `false` if there is no room for them.
    pub(super) fn append(
        &mut self,
        entries: &EncodedEntries,
        committed: Option<LogIdRecord>,
    ) -> Result<bool, LogDatabaseError> {
        let record = JournalRecord { filling: self.unstored.filling, committed, entries: entries.clone() };
        let written = match encode_piece(&record, self.bytes_max.saturating_sub(self.end)) {
            Err(CodecError::TooLong(_)) => return Ok(false),
            encoded => encoded.map_err(|error| LogDatabaseError::from_codec(FILE_NAME, error))?,
        };
        self.file.write(self.end as u64, &written)?;
        if !Fault::SyncLeftOut.is_planted() {
            self.file.sync_data()?;
        }
        self.end = (self.end + written.len()).next_multiple_of(SECTOR_BYTES);
        self.unstored.committed = committed.or(self.unstored.committed);
        self.unstored.entries.extend(record.entries);
        Ok(true)
    }

    /// What the tables have to take over.
    pub(super) fn unstored(&self) -> &JournalRecord {
        &self.unstored
    }

    /// The number that the tables have to know when they have taken over this filling.
    pub(super) fn next_filling(&self) -> u64 {
        self.unstored.filling.wrapping_add(1)
    }

    /// Begins the next filling, now that the tables know its number.
    pub(super) fn start_next_filling(&mut self) {
        self.end = SECTOR_BYTES;
        self.unstored = JournalRecord { filling: self.next_filling(), ..JournalRecord::default() };
    }
}

/// The records of a filling, up to the first that was not written to its end: that one was never acknowledged.
pub(super) fn read_records(file: &dyn StorageBackend, filling: u64) -> Result<Vec<JournalRecord>, LogDatabaseError> {
    let damaged = |what: &str| LogDatabaseError::Damaged(format!("{FILE_NAME}, which has its newest entries, {what}"));
    let mut content = vec![0; file.len()? as usize];
    if content.is_empty() {
        return Err(damaged("is missing"));
    }
    file.read(0, &mut content)?;
    match read_piece::<JournalHeader>(&content, 0)? {
        None => return Err(damaged("does not begin like a journal")),
        Some((header, _)) if header.length != content.len() as u64 => return Err(damaged("is not whole")),
        Some(_) => {}
    }
    let (mut records, mut at) = (Vec::new(), SECTOR_BYTES);
    while let Some((record, end)) = read_record(&content, at, filling)? {
        records.push(record);
        at = end;
    }
    // A record is written when the one before it is safe, so none can follow one that is not whole.
    for later in (at..content.len()).step_by(SECTOR_BYTES).skip(1) {
        if read_record(&content, later, filling)?.is_some() {
            return Err(damaged(&format!("is damaged at byte {at}")));
        }
    }
    Ok(records)
}

/// The record that begins at a place, if a whole one of this filling does, and where the next one would.
fn read_record(content: &[u8], at: usize, filling: u64) -> Result<Option<(JournalRecord, usize)>, LogDatabaseError> {
    let read = read_piece::<JournalRecord>(content, at)?;
    Ok(read.filter(|(record, _)| record.filling == filling))
}

/// A value behind its length, together no longer than `bytes_max`.
fn encode_piece<T: Serialize>(value: &T, bytes_max: usize) -> Result<Vec<u8>, CodecError> {
    let encoded = codec::encode_within(value, bytes_max.saturating_sub(LENGTH_BYTES))?;
    let length = u32::try_from(encoded.len()).map_err(|_| CodecError::TooLong(u32::MAX as usize))?;
    Ok([&length.to_le_bytes(), encoded.as_slice()].concat())
}

/// The value that begins at a place, if a whole one does, and where the next one would.
fn read_piece<T: DeserializeOwned>(content: &[u8], at: usize) -> Result<Option<(T, usize)>, LogDatabaseError> {
    let Some((length, rest)) = content.get(at..).and_then(<[u8]>::split_first_chunk) else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    let Some(encoded) = rest.get(..length) else { return Ok(None) };
    match codec::decode(encoded) {
        Ok(value) => Ok(Some((value, (at + LENGTH_BYTES + length).next_multiple_of(SECTOR_BYTES)))),
        Err(error) if error.is_newer() => Err(LogDatabaseError::from_codec(FILE_NAME, error)),
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use redb::backends::InMemoryBackend;

    use super::*;

    /// A disk that outlives its journal.
    #[derive(Debug, Clone, Default)]
    struct SharedFile(Arc<InMemoryBackend>);

    impl StorageBackend for SharedFile {
        fn len(&self) -> Result<u64, io::Error> {
            self.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), io::Error> {
            self.0.read(offset, out)
        }

        fn set_len(&self, len: u64) -> Result<(), io::Error> {
            self.0.set_len(len)
        }

        fn sync_data(&self) -> Result<(), io::Error> {
            self.0.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> Result<(), io::Error> {
            self.0.write(offset, data)
        }
    }

    fn entry(index: u64) -> EncodedEntries {
        vec![(index, vec![7; 300].into())]
    }

    fn indexes(file: &SharedFile, filling: u64) -> Result<Vec<u64>, String> {
        let records = read_records(file, filling).map_err(|error| error.to_string())?;
        Ok(records.iter().flat_map(|record| &record.entries).map(|(index, _)| *index).collect())
    }

    #[test]
    fn a_filling_is_read_back_up_to_what_was_never_acknowledged() {
        let file = SharedFile::default();
        let mut journal = Journal::create(Box::new(file.clone()), 5 * SECTOR_BYTES).unwrap();
        assert!(!journal.append(&entry(0), None).unwrap(), "the tables know no filling yet");
        let (first, second) = (journal.next_filling(), journal.next_filling().wrapping_add(1));
        journal.start_next_filling();
        for index in 0..4 {
            assert!(journal.append(&entry(index), None).unwrap());
        }
        assert!(!journal.append(&entry(4), None).unwrap(), "it is full");
        assert_eq!(journal.unstored().entries.len(), 4);
        assert_eq!((indexes(&file, first), indexes(&file, second)), (Ok(vec![0, 1, 2, 3]), Ok(vec![])));

        journal.start_next_filling();
        assert!(journal.append(&entry(4), None).unwrap() && journal.append(&entry(5), None).unwrap());
        assert_eq!(indexes(&file, second), Ok(vec![4, 5]), "what is left of the first filling means nothing");
        file.write(2 * SECTOR_BYTES as u64 + 100, &[0]).unwrap();
        assert_eq!(indexes(&file, second), Ok(vec![4]), "the power may have failed in the middle of the last record");
        file.write(SECTOR_BYTES as u64 + 100, &[0]).unwrap();
        assert_eq!(indexes(&file, second), Ok(vec![]));
    }

    #[test]
    fn no_client_can_know_the_next_filling() {
        let next = || Journal::create(Box::new(SharedFile::default()), 2 * SECTOR_BYTES).unwrap().next_filling();
        assert_ne!(next(), next());
    }

    #[test]
    fn damage_in_front_of_a_whole_record_and_a_cut_or_lost_file_are_noticed() {
        let file = SharedFile::default();
        assert!(indexes(&file, 1).unwrap_err().contains("is missing"));
        let mut journal = Journal::create(Box::new(file.clone()), 5 * SECTOR_BYTES).unwrap();
        let filling = journal.next_filling();
        journal.start_next_filling();
        assert!(journal.append(&entry(0), None).unwrap() && journal.append(&entry(1), None).unwrap());
        file.write(SECTOR_BYTES as u64 + 100, &[0]).unwrap();
        assert!(indexes(&file, filling).unwrap_err().contains("damaged at byte 512"));
        file.set_len(4 * SECTOR_BYTES as u64).unwrap();
        assert!(indexes(&file, 1).unwrap_err().contains("is not whole"));
        file.write(0, &[0; SECTOR_BYTES]).unwrap();
        assert!(indexes(&file, 1).unwrap_err().contains("does not begin like a journal"));
    }
}
