//! Snapshot archive writer.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use tribune_core::state::SnapshotRecord;

use super::{
    ArchiveError, ArchiveMeta, META_FILE, RECORD_BYTES_MAX, STATE_BYTES_MAX, STATE_FILE, STATE_MAGIC, SUMS_FILE,
};

/// Encodes a state as an archive. `seconds` is the modification time of its files.
pub fn write_archive(
    meta: ArchiveMeta,
    seconds: u64,
    records: impl IntoIterator<Item = SnapshotRecord>,
) -> Result<Vec<u8>, ArchiveError> {
    pack_state(meta, seconds, encode_state(records)?, Compression::default())
}

/// Puts an encoded state into an archive.
pub(super) fn pack_state(
    mut meta: ArchiveMeta,
    seconds: u64,
    state: Vec<u8>,
    compression: Compression,
) -> Result<Vec<u8>, ArchiveError> {
    meta.size = state.len() as u64;
    let mut text = serde_json::to_vec(&meta).map_err(write_failure)?;
    text.push(b'\n');
    let sums = format!("{}  {META_FILE}\n{}  {STATE_FILE}\n", sha256_hex(&text), sha256_hex(&state));
    let gzip = GzEncoder::new(Vec::with_capacity(state.len() / 8), compression);
    let mut tar = tar::Builder::new(gzip);
    for (name, bytes) in [(META_FILE, text.as_slice()), (STATE_FILE, &state), (SUMS_FILE, sums.as_bytes())] {
        append_file(&mut tar, name, bytes, seconds).map_err(write_failure)?;
    }
    tar.into_inner().and_then(GzEncoder::finish).map_err(write_failure)
}

fn encode_state(records: impl IntoIterator<Item = SnapshotRecord>) -> Result<Vec<u8>, ArchiveError> {
    let mut state = STATE_MAGIC.to_vec();
    for record in records {
        let start = state.len();
        state.extend([0; 4]);
        rmp_serde::encode::write_named(&mut state, &record).map_err(write_failure)?;
        let length = state.len() - start - 4;
        if length > RECORD_BYTES_MAX || state.len() as u64 > STATE_BYTES_MAX {
            return Err(ArchiveError(format!(
                "the state exceeds the snapshot size limit: {STATE_BYTES_MAX} bytes in total and {RECORD_BYTES_MAX} \
                 per record"
            )));
        }
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        state[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }
    Ok(state)
}

fn append_file<W: Write>(tar: &mut tar::Builder<W>, name: &str, bytes: &[u8], seconds: u64) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(seconds);
    header.set_entry_type(tar::EntryType::Regular);
    tar.append_data(&mut header, name, bytes)
}

pub(super) fn sha256_hex(bytes: &[u8]) -> String {
    to_hex(&Sha256::digest(bytes))
}

pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn write_failure(error: impl std::fmt::Display) -> ArchiveError {
    ArchiveError(format!("failed to write snapshot: {error}"))
}
