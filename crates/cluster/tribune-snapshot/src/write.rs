//! Snapshot archive writer.
//!
//! An archive states the size of the state before the state. To hold only one record at a time, the writer therefore
//! encodes the records twice: once to measure them, and once into the archive.

use std::io::{self, Cursor, Read, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use tribune_core::state::SnapshotRecord;

use super::chunk_reader::ArchiveChunkReader;
use super::read::HashingReader;
use super::{ArchiveError, ArchiveMeta, META_FILE, RECORD_BYTES_MAX, STATE_FILE, STATE_MAGIC, SUMS_FILE};

/// Writes a state of any size as an archive. `records` must return the same records each time. `seconds` is the
/// modification time of the files.
pub fn write_archive<I: Iterator<Item = SnapshotRecord>>(
    output: &mut dyn Write,
    mut meta: ArchiveMeta,
    seconds: u64,
    records: impl Fn() -> I,
) -> Result<(), ArchiveError> {
    let state = || Cursor::new(STATE_MAGIC).chain(ArchiveChunkReader::new(records().map(|it| encode_record(&it))));
    meta.size = io::copy(&mut state(), &mut io::sink()).map_err(write_failure)?;
    write_files(output, &meta, seconds, &mut state(), Compression::default()).map_err(write_failure)
}

/// Puts an encoded state into an archive.
pub(super) fn pack_state(
    mut meta: ArchiveMeta,
    seconds: u64,
    state: Vec<u8>,
    compression: Compression,
) -> Result<Vec<u8>, ArchiveError> {
    meta.size = state.len() as u64;
    let mut archive = Vec::new();
    write_files(&mut archive, &meta, seconds, &mut state.as_slice(), compression).map_err(write_failure)?;
    Ok(archive)
}

/// Writes an archive whose state has `meta.size` bytes.
fn write_files(
    output: &mut dyn Write,
    meta: &ArchiveMeta,
    seconds: u64,
    state: &mut dyn Read,
    compression: Compression,
) -> io::Result<()> {
    let mut tar = tar::Builder::new(GzEncoder::new(output, compression));
    let mut append = |name: &str, size: u64, content: &mut dyn Read| {
        let mut header = tar::Header::new_gnu();
        header.set_size(size);
        header.set_mode(0o600);
        header.set_mtime(seconds);
        header.set_entry_type(tar::EntryType::Regular);
        tar.append_data(&mut header, name, content)
    };

    let mut text = serde_json::to_vec(meta)?;
    text.push(b'\n');
    append(META_FILE, text.len() as u64, &mut text.as_slice())?;
    let mut state = HashingReader::new(state);
    append(STATE_FILE, meta.size, &mut state)?;
    let sums = format!("{}  {META_FILE}\n{}  {STATE_FILE}\n", sha256_hex(&text), state.into_hex());
    append(SUMS_FILE, sums.len() as u64, &mut sums.as_bytes())?;
    tar.into_inner()?.finish()?.flush()
}

/// Returns a record after its length.
fn encode_record(record: &SnapshotRecord) -> io::Result<Vec<u8>> {
    let mut encoded = vec![0; size_of::<u32>()];
    rmp_serde::encode::write_named(&mut encoded, record).map_err(io::Error::other)?;
    let length = encoded.len() - size_of::<u32>();
    if length > RECORD_BYTES_MAX {
        return Err(io::Error::other(format!("a record of {length} bytes is larger than {RECORD_BYTES_MAX} bytes")));
    }
    encoded[..size_of::<u32>()].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(encoded)
}

pub(super) fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn write_failure(error: io::Error) -> ArchiveError {
    ArchiveError(format!("failed to write snapshot: {error}"))
}
