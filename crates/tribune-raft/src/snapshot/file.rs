//! A snapshot as a file.
//!
//! ```text
//! "TRIBUNES"  format (1 byte)  { length (u32)  record } …  length 0  SHA-256 of everything before
//! ```
//!
//! The first record holds the snapshot's position in the log and the membership; the others are those of
//! [`State::records`]. Each record is encoded by [`crate::codec`], with its own checksum; the hash at the end also
//! detects a file that was cut. A file is written under another name and renamed when it is durable: under its own name
//! it is complete, or it was damaged later.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use bytes::{Buf, Bytes};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Index, State};

use crate::codec::{self, CodecError, LogIdRecord, Positional, StoredMembershipRecord};
use crate::disk_space::check_log_reserve;
use crate::faults::Fault;
use crate::types::{Snapshot, SnapshotMeta};

const MAGIC: &[u8; 8] = b"TRIBUNES";
const FORM: u8 = 1;
/// Snapshots that are kept: the newest, and one more in case that one turns out to be damaged.
const SNAPSHOTS_KEPT: usize = 2;
const EXTENSION: &str = "snapshot";
/// The extension of a damaged snapshot that was set aside.
pub(crate) const DAMAGED_EXTENSION: &str = "damaged";
/// The one that is being written; always the same name, so that an interrupted one is overwritten.
const UNFINISHED: &str = "unfinished";
/// The one that a leader sends, until it is installed.
const RECEIVED: &str = "received";
/// Bytes written at once; before each write the free disk space is checked.
const WRITE_BYTES: usize = 64 << 10;
/// Bytes that are written or freed between two syncs. The log waits while the disk works on them: for hundreds of megabytes
/// at once longer than an election timeout.
const SYNC_BYTES: u64 = 4 << 20;
/// Bytes read at once.
const READ_BYTES: usize = 1 << 20;
/// Bytes hashed at once.
const HASH_BYTES: u64 = 64 << 10;
/// No record comes near this; a length beyond it is damage.
const RECORD_BYTES_MAX: u32 = 64 << 20;
/// Records are decoded in batches of this many, so many batches ahead of the state that is built of them.
const BATCH_RECORDS: usize = 1024;
const BATCHES_AHEAD: usize = 4;
/// Length of a chunk of a snapshot that is sent to another server.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// The chunks of a snapshot in their order. The next one may have to be waited for.
pub(crate) type Chunks = Box<dyn Iterator<Item = Bytes> + Send>;

/// Why a snapshot file could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Damaged(String),
    #[error("{0}")]
    Version(String),
}

impl From<CodecError> for SnapshotReadError {
    fn from(error: CodecError) -> Self {
        match error.is_newer() {
            true => Self::Version(error.to_string()),
            false => Self::Damaged(error.to_string()),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct SnapshotMetaRecord {
    position: Option<LogIdRecord>,
    members: StoredMembershipRecord,
}

/// Writes a snapshot durably and removes those that are no longer kept; fails as soon as it is abandoned. Blocks.
pub(crate) fn write_snapshot(
    directory: &Path,
    meta: &SnapshotMeta,
    records: impl Iterator<Item = SnapshotRecord>,
    is_abandoned: &AtomicBool,
) -> Result<(), io::Error> {
    write_file(directory, UNFINISHED, is_abandoned, |out| encode_snapshot(out, meta, records).map(drop))?;
    finish_file(directory, UNFINISHED, meta)
}

/// Writes a snapshot that comes in chunks durably, as it is. It counts for nothing before [`finish_received`]. Blocks.
pub(crate) fn write_received(directory: &Path, mut chunks: Chunks, is_abandoned: &AtomicBool) -> io::Result<()> {
    write_file(directory, RECEIVED, is_abandoned, |out| chunks.try_for_each(|chunk| out.write_all(&chunk)))
}

/// Makes the snapshot that was received one of those that are kept. Blocks.
pub(crate) fn finish_received(directory: &Path, meta: &SnapshotMeta) -> Result<(), io::Error> {
    finish_file(directory, RECEIVED, meta)
}

/// Removes the snapshot that was received, if there is one. Blocks.
pub(crate) fn remove_received(directory: &Path) {
    // The next one overwrites what stays.
    let _ = remove_snapshot(&directory.join(RECEIVED));
}

fn write_file(
    directory: &Path,
    name: &str,
    is_abandoned: &AtomicBool,
    write: impl FnOnce(&mut SnapshotFile<'_>) -> Result<(), io::Error>,
) -> Result<(), io::Error> {
    let written = File::create(directory.join(name)).and_then(|file| {
        let mut out = SnapshotFile { file, directory, is_abandoned, unsynced_bytes: 0 };
        write(&mut out)?;
        out.file.sync_all()
    });
    // The incomplete file would only take space, and lack of space may be why it failed.
    written.inspect_err(|_| drop(remove_snapshot(&directory.join(name))))
}

/// Gives a snapshot that is written its lasting name, and removes those that are no longer kept.
fn finish_file(directory: &Path, name: &str, meta: &SnapshotMeta) -> Result<(), io::Error> {
    std::fs::rename(directory.join(name), snapshot_path(directory, meta))?;
    File::open(directory)?.sync_all()?;
    list_snapshots(directory)?.iter().skip(SNAPSHOTS_KEPT).try_for_each(|path| remove_snapshot(path))
}

/// Removes all snapshots that end before the log position `index`, and those that are damaged or unfinished. Blocks.
pub(crate) fn remove_snapshots_before(directory: &Path, index: u64) -> Result<(), io::Error> {
    // Names start with the position, padded to a fixed width.
    let first_kept = directory.join(format!("{index:020}"));
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let is_removed = match path.extension() {
            Some(extension) if extension == EXTENSION => path < first_kept,
            Some(extension) => extension == DAMAGED_EXTENSION,
            None => path.ends_with(UNFINISHED),
        };
        if is_removed {
            remove_snapshot(&path)?;
        }
    }
    File::open(directory)?.sync_all()
}

/// Removes a snapshot, and frees its space in steps where that is possible. Blocks.
fn remove_snapshot(path: &Path) -> Result<(), io::Error> {
    let file = File::options().write(true).open(path);
    std::fs::remove_file(path)?;
    // What is left is freed when the file is closed.
    let _ = file.and_then(|file| shrink_unless_used(&file));
    Ok(())
}

/// Leaves alone what has another name, as in a backup, and what is locked because it is being sent to another server.
fn shrink_unless_used(file: &File) -> Result<(), io::Error> {
    let metadata = file.metadata()?;
    if metadata.nlink() == 0 && file.try_lock().is_ok() {
        for steps_left in (1..metadata.len().div_ceil(SYNC_BYTES)).rev() {
            file.set_len(steps_left * SYNC_BYTES)?;
            file.sync_data()?;
        }
    }
    Ok(())
}

/// The file of the snapshot at this position in the log.
pub(crate) fn snapshot_path(directory: &Path, meta: &SnapshotMeta) -> PathBuf {
    let position = meta.last_log_id.as_ref().map(LogIdRecord::from);
    let (term, index) = position.map_or((0, 0), |position| (position.term, position.index));
    directory.join(format!("{index:020}-{term:020}.{EXTENSION}"))
}

/// Why nothing is written once that is abandoned.
pub(crate) fn abandoned_error() -> io::Error {
    io::Error::other("the replica stops")
}

/// A file whose writes fail before they take the disk space that the log needs, and when nobody waits for them any more.
struct SnapshotFile<'a> {
    file: File,
    directory: &'a Path,
    is_abandoned: &'a AtomicBool,
    unsynced_bytes: u64,
}

impl Write for SnapshotFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_abandoned.load(Ordering::Relaxed) {
            return Err(abandoned_error());
        }
        check_log_reserve(self.directory)?;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        let written = self.file.write(&bytes[..bytes.len().min(WRITE_BYTES)])?;
        self.unsynced_bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Writes records in the format of a snapshot.
fn encode_snapshot<W: Write>(
    out: W,
    meta: &SnapshotMeta,
    records: impl Iterator<Item = SnapshotRecord>,
) -> Result<W, io::Error> {
    let mut out = BufWriter::with_capacity(WRITE_BYTES, HashingWriter::new(out));
    out.write_all(MAGIC)?;
    out.write_all(&[FORM])?;
    let position = meta.last_log_id.as_ref().map(Into::into);
    write_record(&mut out, &SnapshotMetaRecord { position, members: (&meta.last_membership).into() })?;
    for record in records {
        write_record(&mut out, &Positional(&record))?;
    }
    out.write_all(&0u32.to_le_bytes())?;
    let HashingWriter { mut inner, hasher } = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    inner.write_all(hasher.finish().as_ref())?;
    Ok(inner)
}

/// Encodes records in the format of a snapshot, as chunks of bounded length that can be sent to another server. Blocks.
pub(crate) fn encode_chunks(
    meta: &SnapshotMeta,
    records: impl Iterator<Item = SnapshotRecord>,
) -> Result<Vec<Bytes>, io::Error> {
    Ok(encode_snapshot(ChunkWriter::default(), meta, records)?.into_chunks())
}

/// Cuts what is written into chunks.
#[derive(Debug, Default)]
struct ChunkWriter {
    full: Vec<Bytes>,
    filling: Vec<u8>,
}

impl ChunkWriter {
    fn into_chunks(mut self) -> Vec<Bytes> {
        if !self.filling.is_empty() {
            self.full.push(self.filling.into());
        }
        self.full
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.filling.len());
        self.filling.extend_from_slice(&bytes[..taken]);
        if self.filling.len() == CHUNK_BYTES {
            self.full.push(std::mem::take(&mut self.filling).into());
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads chunks one after the other.
struct ChunkReader {
    current: Bytes,
    later: Chunks,
}

impl ChunkReader {
    fn new(chunks: Chunks) -> Self {
        Self { current: Bytes::new(), later: chunks }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(next) = self.later.next() else { return Ok(0) };
            self.current = next;
        }
        let taken = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..taken]);
        Ok(taken)
    }
}

/// Reads and verifies a snapshot that came in chunks. Blocks.
pub(crate) fn decode_chunks(pieces: Vec<Bytes>) -> Result<Snapshot, SnapshotReadError> {
    decode_changed_chunks(pieces, |record| record)
}

/// The same while the chunks come. It takes two copies of them: one is decoded, the other hashed. Blocks.
pub(crate) fn decode_arriving_chunks(twice: [Chunks; 2]) -> Result<Snapshot, SnapshotReadError> {
    decode_verified(twice.map(ChunkReader::new), |record| record)
}

/// Reads and verifies records that came in chunks, to replace the state at `index`. Blocks.
pub(crate) fn decode_rebased_chunks(pieces: Vec<Bytes>, index: Index) -> Result<State, SnapshotReadError> {
    let rebase = |record: SnapshotRecord| match Fault::RestoredUnchanged.is_planted() {
        true => record,
        false => record.rebased_to(index),
    };
    decode_changed_chunks(pieces, rebase).map(|decoded| State::clone(&decoded.snapshot))
}

fn decode_changed_chunks(
    pieces: Vec<Bytes>,
    change: impl Fn(SnapshotRecord) -> SnapshotRecord,
) -> Result<Snapshot, SnapshotReadError> {
    decode_verified([pieces.clone(), pieces].map(|pieces| ChunkReader::new(Box::new(pieces.into_iter()))), change)
}

fn write_record<T: Serialize>(out: &mut impl Write, record: &T) -> Result<(), io::Error> {
    let bytes = codec::encode(record).map_err(io::Error::other)?;
    let length = u32::try_from(bytes.len()).ok().filter(|length| *length <= RECORD_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::other("a snapshot record is too long"))?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&bytes)
}

/// The snapshot files of a directory, the newest first.
pub(crate) fn list_snapshots(directory: &Path) -> Result<Vec<PathBuf>, io::Error> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == EXTENSION) {
            files.push(path);
        }
    }
    files.sort_unstable_by(|a, b| b.cmp(a));
    Ok(files)
}

/// Reads and verifies a snapshot. Blocks.
pub(crate) fn read_snapshot(path: &Path) -> Result<Snapshot, SnapshotReadError> {
    let open = || File::open(path).map(|file| BufReader::with_capacity(READ_BYTES, file));
    decode_verified([open()?, open()?], |record| record)
}

/// Decodes one reader of a snapshot while another thread hashes a second one: decoding is what a start waits for.
fn decode_verified(
    [decoded, hashed]: [impl Read + Send; 2],
    change: impl Fn(SnapshotRecord) -> SnapshotRecord,
) -> Result<Snapshot, SnapshotReadError> {
    thread::scope(|scope| {
        let hashing = scope.spawn(|| verify_hash(hashed));
        let snapshot = decode_snapshot(decoded, change)?;
        hashing.join().unwrap_or_else(|panic| resume_unwind(panic)).map(|()| snapshot)
    })
}

/// Decodes on a thread of its own while this one builds the state: both take about as long.
fn decode_snapshot(
    mut input: impl Read + Send,
    change: impl Fn(SnapshotRecord) -> SnapshotRecord,
) -> Result<Snapshot, SnapshotReadError> {
    let mut start = [0; MAGIC.len() + 1];
    read_exact(&mut input, &mut start)?;
    if !start.starts_with(MAGIC) {
        return Err(SnapshotReadError::Damaged("it does not begin like a snapshot".into()));
    }
    if start[MAGIC.len()] != FORM {
        let form = start[MAGIC.len()];
        return Err(SnapshotReadError::Version(format!("it has format {form}, this version knows format {FORM}")));
    }
    let meta: SnapshotMetaRecord = read_record(&mut input, &mut Vec::new())?
        .ok_or_else(|| SnapshotReadError::Damaged("it holds nothing".into()))?;
    let (batches, decoded) = mpsc::sync_channel(BATCHES_AHEAD);
    let (state, decoding) = thread::scope(|scope| {
        let decoder = scope.spawn(|| decode_records(&mut input, batches));
        let state = State::from_records(decoded.into_iter().flatten().map(change));
        (state, decoder.join())
    });
    decoding.unwrap_or_else(|panic| resume_unwind(panic))?;
    let state = state.map_err(|error| SnapshotReadError::Damaged(error.to_string()))?;
    verify_end(input)?;
    let last_log_id = meta.position.map(Into::into);
    Ok(Snapshot {
        meta: SnapshotMeta { last_log_id, last_membership: meta.members.try_into()? },
        snapshot: state.into(),
    })
}

/// Decodes all records, until nobody takes them any more: then one of them was wrong.
fn decode_records(input: &mut impl Read, batches: SyncSender<Vec<SnapshotRecord>>) -> Result<(), SnapshotReadError> {
    let (mut batch, mut buffer) = (Vec::with_capacity(BATCH_RECORDS), Vec::new());
    while let Some(record) = read_record(input, &mut buffer)? {
        batch.push(record);
        if batch.len() == BATCH_RECORDS {
            let full = std::mem::replace(&mut batch, Vec::with_capacity(BATCH_RECORDS));
            if batches.send(full).is_err() {
                return Ok(());
            }
        }
    }
    // Whoever builds the state may have given up.
    let _ = batches.send(batch);
    Ok(())
}

/// The next record; `None` at the mark after the last.
fn read_record<T: DeserializeOwned>(
    input: &mut impl Read,
    buffer: &mut Vec<u8>,
) -> Result<Option<T>, SnapshotReadError> {
    let mut length = [0; 4];
    read_exact(input, &mut length)?;
    let length = u32::from_le_bytes(length);
    if length == 0 {
        return Ok(None);
    }
    if length > RECORD_BYTES_MAX {
        return Err(SnapshotReadError::Damaged(format!("a record claims to be {length} bytes long")));
    }
    buffer.resize(length as usize, 0);
    read_exact(input, buffer)?;
    Ok(Some(codec::decode(buffer)?))
}

fn verify_end(mut input: impl Read) -> Result<(), SnapshotReadError> {
    read_exact(&mut input, &mut [0; SHA256_OUTPUT_LEN])?;
    if input.read(&mut [0])? != 0 {
        return Err(SnapshotReadError::Damaged("something follows its end".into()));
    }
    Ok(())
}

/// What may be the hash at the end is held back until more follows.
fn verify_hash(mut input: impl Read) -> Result<(), SnapshotReadError> {
    let (mut hasher, mut unhashed) = (Context::new(&SHA256), Vec::new());
    while input.by_ref().take(HASH_BYTES).read_to_end(&mut unhashed)? > 0 {
        let content = unhashed.len().saturating_sub(SHA256_OUTPUT_LEN);
        hasher.update(&unhashed[..content]);
        unhashed.drain(..content);
    }
    if unhashed != hasher.finish().as_ref() {
        return Err(SnapshotReadError::Damaged("its hash does not match its content".into()));
    }
    Ok(())
}

fn read_exact(input: &mut impl Read, buffer: &mut [u8]) -> Result<(), SnapshotReadError> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => SnapshotReadError::Damaged("it is cut off".into()),
        _ => error.into(),
    })
}

/// Hashes what is written, by ring: on processors without instructions for it that is faster than sha2.
struct HashingWriter<W> {
    inner: W,
    hasher: Context,
}

impl<W> HashingWriter<W> {
    fn new(inner: W) -> Self {
        Self { inner, hasher: Context::new(&SHA256) }
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::SnapshotLocation;
    use crate::snapshot::outgoing::OutgoingSnapshot;

    const LONG: u64 = 3 * SYNC_BYTES + 1;

    /// How much of a long snapshot is left for the system to free when it is removed while it is used so.
    fn left_after_removal<T>(use_it: impl FnOnce(&Path, &Path) -> T) -> u64 {
        let directory = tempfile::tempdir().unwrap();
        let path = snapshot_path(directory.path(), &SnapshotMeta::default());
        let file = File::create(&path).unwrap();
        file.set_len(LONG).unwrap();
        let _user = use_it(directory.path(), &path);
        remove_snapshot(&path).unwrap();
        assert!(!path.exists());
        file.metadata().unwrap().len()
    }

    #[test]
    fn a_snapshot_is_freed_in_steps_unless_it_is_linked_or_being_sent() {
        assert_eq!(left_after_removal(|_, _| ()), SYNC_BYTES);
        let link = |directory: &Path, path: &Path| std::fs::hard_link(path, directory.join("backup")).unwrap();
        assert_eq!(left_after_removal(link), LONG);
        let send = |directory: &Path, _: &Path| {
            let place = SnapshotLocation::Directory(directory.to_owned());
            OutgoingSnapshot::open(&place, &SnapshotMeta::default(), &State::default()).unwrap()
        };
        assert_eq!(left_after_removal(send), LONG);
    }

    /// The null device takes all writes and refuses to sync, and so tells when that is tried.
    #[test]
    fn a_snapshot_is_synced_while_it_is_written() {
        let (directory, is_abandoned) = (tempfile::tempdir().unwrap(), &AtomicBool::new(false));
        let file = File::options().write(true).open("/dev/null").unwrap();
        let mut file = SnapshotFile { file, directory: directory.path(), is_abandoned, unsynced_bytes: 0 };
        file.write_all(&vec![0; SYNC_BYTES as usize]).unwrap();
        assert_eq!(file.write(&[0]).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
