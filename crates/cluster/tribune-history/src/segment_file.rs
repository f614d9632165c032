//! The record file format. Each record is prefixed with its length and checksum, so a truncated file is readable up to
//! the last complete record.
//!
//! Appended records are never fsynced: data lost in a power failure is replayed from the log or becomes a gap.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::record::HistoryRecord;

/// The magic bytes of the format that this version reads.
const MAGIC: &[u8] = b"tribune history 1\n";

/// Length and checksum in front of each record.
const HEADER_BYTES: usize = 8;

/// A file that is appended to.
#[derive(Debug)]
pub(crate) struct RecordFile {
    path: PathBuf,
    file: File,
    /// The length of the valid prefix.
    length: u64,
}

impl RecordFile {
    /// Creates a file, replacing any existing one.
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        let mut file = File::create(&path)?;
        file.write_all(MAGIC)?;
        Ok(Self { path, file, length: MAGIC.len() as u64 })
    }

    /// Reopens a file for appending after its last complete record.
    pub(crate) fn reopen(path: PathBuf, length: u64) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).open(&path)?;
        file.set_len(length)?;
        Ok(Self { path, file, length })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Appends encoded records, all or none.
    pub(crate) fn append(&mut self, encoded: &[u8]) -> io::Result<()> {
        if let Err(error) = self.file.write_all(encoded) {
            // If this fails too, readers stop at the truncated record.
            let _ = self.file.set_len(self.length);
            return Err(error);
        }
        self.length += encoded.len() as u64;
        Ok(())
    }
}

/// Appends a record with its header to `out`.
pub(crate) fn encode_record(record: &HistoryRecord, out: &mut Vec<u8>) -> io::Result<()> {
    encode_with_header(out, |out| record.encode(out))
}

fn encode_with_header(
    out: &mut Vec<u8>,
    encode: impl FnOnce(&mut Vec<u8>) -> Result<(), rmp_serde::encode::Error>,
) -> io::Result<()> {
    let start = out.len();
    out.extend([0; HEADER_BYTES]);
    if let Err(error) = encode(out) {
        out.truncate(start);
        return Err(io::Error::other(error));
    }
    let content = &out[start + HEADER_BYTES..];
    let length = u32::try_from(content.len()).map_err(io::Error::other)?.to_le_bytes();
    let checksum = crc32fast::hash(content).to_le_bytes();
    out[start..start + 4].copy_from_slice(&length);
    out[start + 4..start + HEADER_BYTES].copy_from_slice(&checksum);
    Ok(())
}

/// Returns a file's complete records and the length that they occupy. A file of another version has none. Unreadable
/// data is logged.
pub(crate) fn read_records(path: &Path) -> io::Result<(Vec<HistoryRecord>, u64)> {
    let mut records = Vec::new();
    let length = visit_records(path, |record, _| records.push(record))?;
    Ok((records, length))
}

/// Like [`read_records`], but passes each record to `visit` with its place in the file.
pub(crate) fn visit_records(path: &Path, visit: impl FnMut(HistoryRecord, Range<u64>)) -> io::Result<u64> {
    visit_decoded(path, HistoryRecord::decode, visit)
}

fn visit_decoded<T>(
    path: &Path,
    decode: fn(&[u8]) -> Option<T>,
    mut visit: impl FnMut(T, Range<u64>),
) -> io::Result<u64> {
    let bytes = fs::read(path)?;
    let Some(mut rest) = bytes.strip_prefix(MAGIC) else {
        tracing::warn!(path = %path.display(), "ignoring a history file that is damaged or has an unknown format");
        return Ok(0);
    };

    let offset_of = |rest: &[u8]| (bytes.len() - rest.len()) as u64;
    while let Some((record, after)) = split_record(rest, decode) {
        visit(record, offset_of(rest)..offset_of(after));
        rest = after;
    }

    let offset = offset_of(rest);
    if !rest.is_empty() {
        tracing::warn!(path = %path.display(), offset, "ignoring the end of a history file that is truncated or damaged");
    }
    Ok(offset)
}

/// Returns the records at this place of a file, or `None` unless complete records fill it.
pub(crate) fn read_records_at(mut file: &File, place: &Range<u64>) -> Option<Vec<HistoryRecord>> {
    let mut bytes = vec![0; usize::try_from(place.end - place.start).ok()?];
    file.seek(SeekFrom::Start(place.start)).ok()?;
    file.read_exact(&mut bytes).ok()?;

    let mut records = Vec::new();
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        let (record, after) = split_record(rest, HistoryRecord::decode)?;
        records.push(record);
        rest = after;
    }
    Some(records)
}

fn split_record<T>(bytes: &[u8], decode: fn(&[u8]) -> Option<T>) -> Option<(T, &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let [a, b, c, d, checksum @ ..] = *header;
    let (content, rest) = rest.split_at_checked(u32::from_le_bytes([a, b, c, d]) as usize)?;
    if crc32fast::hash(content) != u32::from_le_bytes(checksum) {
        return None;
    }
    Some((decode(content)?, rest))
}

/// Atomically writes a file that contains one record.
pub(crate) fn write_whole<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    let mut bytes = MAGIC.to_vec();
    encode_with_header(&mut bytes, |out| rmp_serde::encode::write(out, record))?;
    tribune_os::replace_file_unsynced(path, &bytes, tribune_os::DEFAULT_MODE)
}

/// Atomically and durably replaces the records of a file. Returns its new length.
pub(crate) fn replace_records(path: &Path, records: &[HistoryRecord]) -> io::Result<u64> {
    let mut bytes = MAGIC.to_vec();
    for record in records {
        encode_record(record, &mut bytes)?;
    }
    tribune_os::replace_file(path, &bytes, tribune_os::DEFAULT_MODE)?;
    Ok(bytes.len() as u64)
}

/// Reads a single-record file, or returns `None` if it is missing or damaged.
pub(crate) fn read_whole<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let mut last = None;
    visit_decoded(path, |bytes| rmp_serde::from_slice::<T>(bytes).ok(), |record, _| last = Some(record)).ok()?;
    last
}
