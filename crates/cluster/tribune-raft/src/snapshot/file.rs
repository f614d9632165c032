//! The snapshot file format.
//!
//! ```text
//! "TRIBUNES"  format (1 byte)  { length (u32)  record } …  length 0  SHA-256 of everything before
//! ```
//!
//! The first record holds the snapshot's log position and the membership; the rest come from [`State::records`]. Each
//! record is encoded by [`crate::codec`] with its own checksum, and the trailing hash also detects truncation. A file
//! is written under a temporary name and renamed once it is durable, so a file with its final name is either complete
//! or was damaged later.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Index, KvValue, State};

use crate::codec::{self, CodecError, LogIdRecord, Positional, StoredMembershipRecord};
use crate::disk_space::check_log_reserve;
use crate::faults::Fault;
use crate::types::{Snapshot, SnapshotMeta};

const MAGIC: &[u8; 8] = b"TRIBUNES";
const FORM: u8 = 1;
/// Number of snapshots retained: the newest, and one more in case the newest is damaged.
const SNAPSHOTS_KEPT: usize = 2;
const EXTENSION: &str = "snapshot";
/// The extension of a damaged snapshot that was set aside.
pub(crate) const DAMAGED_EXTENSION: &str = "damaged";
/// Name of the snapshot being written. The name is fixed, so that an interrupted write is overwritten.
const UNFINISHED: &str = "unfinished";
/// Name of a snapshot received from a leader, until it is installed.
const RECEIVED: &str = "received";
/// Bytes written at once; before each write the free disk space is checked.
const WRITE_BYTES: usize = 64 << 10;
/// Bytes written or freed between fsyncs. Log writes stall while the disk processes them, which for hundreds of
/// megabytes would exceed an election timeout.
const SYNC_BYTES: u64 = 4 << 20;
/// Bytes read at once.
const READ_BYTES: usize = 1 << 20;
/// Bytes hashed at once.
const HASH_BYTES: u64 = 64 << 10;
/// Maximum record size. No valid record comes close, so a larger length indicates damage.
const RECORD_BYTES_MAX: u32 = 64 << 20;
/// Number of records per decoded batch, and of batches that decoding may run ahead of building the state.
const BATCH_RECORDS: usize = 1024;
const BATCHES_AHEAD: usize = 4;
/// Encoded size at which a batch ends sooner, because values may be large.
const BATCH_BYTES: usize = 4 << 20;
/// Length of a chunk of a snapshot that is sent to another server.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// The chunks of a snapshot, in order. Iteration may block until the next chunk arrives.
pub(crate) type Chunks = Box<dyn Iterator<Item = Bytes> + Send>;

/// An error reading a snapshot.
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
        if error.is_newer() { Self::Version(error.to_string()) } else { Self::Damaged(error.to_string()) }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct SnapshotMetaRecord {
    position: Option<LogIdRecord>,
    members: StoredMembershipRecord,
}

/// Writes a snapshot durably and removes expired ones. Fails as soon as it is abandoned. Blocks the thread.
pub(crate) fn write_snapshot(
    directory: &Path,
    meta: &SnapshotMeta,
    records: impl Iterator<Item = SnapshotRecord>,
    is_abandoned: &AtomicBool,
) -> Result<(), io::Error> {
    write_file(directory, UNFINISHED, is_abandoned, |out| encode_snapshot(out, meta, records).map(drop))?;
    finish_file(directory, UNFINISHED, meta, is_abandoned)
}

/// Durably writes received chunks as they are. The file is ignored until [`finish_received`]. Blocks the thread.
pub(crate) fn write_received(directory: &Path, mut chunks: Chunks, is_abandoned: &AtomicBool) -> io::Result<()> {
    write_file(directory, RECEIVED, is_abandoned, |out| chunks.try_for_each(|chunk| out.write_all(&chunk)))
}

/// Promotes the received snapshot to a retained one. Blocks the thread.
pub(crate) fn finish_received(
    directory: &Path,
    meta: &SnapshotMeta,
    is_abandoned: &AtomicBool,
) -> Result<(), io::Error> {
    finish_file(directory, RECEIVED, meta, is_abandoned)
}

/// Removes the snapshot that was received, if there is one. Blocks.
pub(crate) fn remove_received(directory: &Path, is_abandoned: &AtomicBool) {
    // If removal fails, the next snapshot overwrites the file.
    let _ = remove_snapshot(&directory.join(RECEIVED), is_abandoned);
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
    // Remove the incomplete file, because lack of space may be the cause of the failure.
    written.inspect_err(|_| drop(remove_snapshot(&directory.join(name), is_abandoned)))
}

/// Renames a written snapshot to its final name and removes expired ones.
fn finish_file(directory: &Path, name: &str, meta: &SnapshotMeta, is_abandoned: &AtomicBool) -> Result<(), io::Error> {
    tribune_os::rename_durably(&directory.join(name), &snapshot_path(directory, meta))?;
    list_snapshots(directory)?.iter().skip(SNAPSHOTS_KEPT).try_for_each(|path| remove_snapshot(path, is_abandoned))
}

/// Removes all snapshots but the newest. Blocks.
pub(crate) fn remove_spare_snapshots(directory: &Path, is_abandoned: &AtomicBool) -> Result<(), io::Error> {
    list_snapshots(directory)?.iter().skip(1).try_for_each(|path| remove_snapshot(path, is_abandoned))
}

/// Removes all snapshots that end before the log position `index`, and those that are damaged or unfinished. Blocks.
pub(crate) fn remove_snapshots_before(
    directory: &Path,
    index: u64,
    is_abandoned: &AtomicBool,
) -> Result<(), io::Error> {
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
            remove_snapshot(&path, is_abandoned)?;
        }
    }
    tribune_os::sync_directory(directory)
}

/// Removes a snapshot, and frees its space in steps where that is possible. Blocks.
fn remove_snapshot(path: &Path, is_abandoned: &AtomicBool) -> Result<(), io::Error> {
    let file = File::options().write(true).open(path);
    std::fs::remove_file(path)?;
    // Any remaining space is freed when the file is closed.
    let _ = file.and_then(|file| shrink_unless_used(&file, is_abandoned));
    Ok(())
}

/// Shrinks a file in steps, unless it has another hard link (as in a backup) or is locked because it is being sent to
/// another server.
fn shrink_unless_used(file: &File, is_abandoned: &AtomicBool) -> Result<(), io::Error> {
    let metadata = file.metadata()?;
    if metadata.nlink() == 0 && file.try_lock().is_ok() {
        for steps_left in (1..metadata.len().div_ceil(SYNC_BYTES)).rev() {
            // The steps protect log writes. Once Raft has stopped, they would only delay the shutdown.
            if is_abandoned.load(Ordering::Relaxed) {
                break;
            }
            file.set_len(steps_left * SYNC_BYTES)?;
            file.sync_data()?;
        }
    }
    Ok(())
}

/// Returns the path of the snapshot at this log position.
pub(crate) fn snapshot_path(directory: &Path, meta: &SnapshotMeta) -> PathBuf {
    let position = meta.last_log_id.as_ref().map(LogIdRecord::from);
    let (term, index) = position.map_or((0, 0), |position| (position.term, position.index));
    directory.join(format!("{index:020}-{term:020}.{EXTENSION}"))
}

/// Returns the error for writes after the store has been abandoned.
pub(crate) fn abandoned_error() -> io::Error {
    io::Error::other("the replica is shutting down")
}

/// A file whose writes fail before they use the disk space reserved for the log, or once the snapshot is abandoned.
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

/// A writer that splits its input into chunks.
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

/// A reader over a sequence of chunks.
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

/// Decodes and verifies a snapshot from its chunks. Blocks the thread.
#[cfg(feature = "testing")]
pub(crate) fn decode_chunks(chunks: Vec<Bytes>) -> Result<Snapshot, SnapshotReadError> {
    decode_changed_chunks(chunks, |record| record)
}

/// Checks that chunks are a valid state, and returns its size. It drops the values of keys, which may take most of the
/// memory. Blocks.
pub(crate) fn check_chunks(chunks: Vec<Bytes>) -> Result<u64, SnapshotReadError> {
    let value_bytes = Cell::new(0);
    let without_value = |mut record| {
        if let SnapshotRecord::Kv(entry) = &mut record {
            value_bytes.update(|bytes| bytes + entry.value.value.as_bytes().len() as u64);
            entry.value.value = KvValue::default();
        }
        record
    };
    let decoded = decode_changed_chunks(chunks, without_value)?;
    Ok(decoded.snapshot.size().total() + value_bytes.get())
}

/// Decodes and verifies a snapshot while its chunks arrive. Takes two copies of the stream, one to decode and one to
/// hash. Blocks the thread.
pub(crate) fn decode_arriving_chunks(twice: [Chunks; 2]) -> Result<Snapshot, SnapshotReadError> {
    decode_verified(twice.map(ChunkReader::new), |record| record)
}

/// Decodes and verifies chunks as the state that replaces the current one at `index`. Blocks the thread.
pub(crate) fn decode_rebased_chunks(chunks: Vec<Bytes>, index: Index) -> Result<State, SnapshotReadError> {
    let rebase =
        |record: SnapshotRecord| if Fault::RestoredUnchanged.is_planted() { record } else { record.rebased_to(index) };
    decode_changed_chunks(chunks, rebase).map(|decoded| State::clone(&decoded.snapshot))
}

fn decode_changed_chunks(
    chunks: Vec<Bytes>,
    change: impl Fn(SnapshotRecord) -> SnapshotRecord,
) -> Result<Snapshot, SnapshotReadError> {
    decode_verified([chunks.clone(), chunks].map(|chunks| ChunkReader::new(Box::new(chunks.into_iter()))), change)
}

fn write_record<T: Serialize>(out: &mut impl Write, record: &T) -> Result<(), io::Error> {
    let bytes = codec::encode(record).map_err(io::Error::other)?;
    let length = u32::try_from(bytes.len()).ok().filter(|length| *length <= RECORD_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::other("a snapshot record is too long"))?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&bytes)
}

/// Returns the snapshot files in a directory, newest first.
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

/// Decodes one reader of a snapshot while another thread hashes a second one, because decoding is on the critical path
/// of startup.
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

/// Decodes on a separate thread while this one builds the state, because both take about equally long.
fn decode_snapshot(
    mut input: impl Read + Send,
    change: impl Fn(SnapshotRecord) -> SnapshotRecord,
) -> Result<Snapshot, SnapshotReadError> {
    let mut start = [0; MAGIC.len() + 1];
    read_exact(&mut input, &mut start)?;
    if !start.starts_with(MAGIC) {
        return Err(SnapshotReadError::Damaged("invalid snapshot header".into()));
    }
    if start[MAGIC.len()] != FORM {
        let form = start[MAGIC.len()];
        return Err(SnapshotReadError::Version(format!(
            "unsupported format {form}, this version supports format {FORM}"
        )));
    }

    let mut buffer = Vec::new();
    let first = read_record(&mut input, &mut buffer)?
        .ok_or_else(|| SnapshotReadError::Damaged("snapshot has no records".into()))?;
    let meta: SnapshotMetaRecord = codec::decode(first)?;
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

/// Decodes all records. Stops early if the receiver is dropped, which means that a record was invalid.
fn decode_records(input: &mut impl Read, batches: SyncSender<Vec<SnapshotRecord>>) -> Result<(), SnapshotReadError> {
    let mut batch = Vec::with_capacity(BATCH_RECORDS);
    let mut batch_bytes = 0;
    let mut buffer = Vec::new();
    while let Some(bytes) = read_record(input, &mut buffer)? {
        batch.push(SnapshotRecord::decode(codec::verify(bytes)?).map_err(CodecError::from)?);
        batch_bytes += bytes.len();
        if batch.len() == BATCH_RECORDS || batch_bytes >= BATCH_BYTES {
            batch_bytes = 0;
            let full = std::mem::replace(&mut batch, Vec::with_capacity(BATCH_RECORDS));
            if batches.send(full).is_err() {
                return Ok(());
            }
        }
    }
    // The state builder may have already failed.
    let _ = batches.send(batch);
    Ok(())
}

/// Reads the bytes of the next record, or returns `None` at the end marker.
fn read_record<'a>(input: &mut impl Read, buffer: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, SnapshotReadError> {
    let mut length = [0; 4];
    read_exact(input, &mut length)?;
    let length = u32::from_le_bytes(length);
    if length == 0 {
        return Ok(None);
    }
    if length > RECORD_BYTES_MAX {
        return Err(SnapshotReadError::Damaged(format!("invalid record length of {length} bytes")));
    }
    buffer.resize(length as usize, 0);
    read_exact(input, buffer)?;
    Ok(Some(buffer.as_slice()))
}

fn verify_end(mut input: impl Read) -> Result<(), SnapshotReadError> {
    read_exact(&mut input, &mut [0; SHA256_OUTPUT_LEN])?;
    if input.read(&mut [0])? != 0 {
        return Err(SnapshotReadError::Damaged("trailing data after the end of the snapshot".into()));
    }
    Ok(())
}

/// Verifies the trailing hash. The last bytes read are held back, because they may be the hash itself.
fn verify_hash(mut input: impl Read) -> Result<(), SnapshotReadError> {
    let mut hasher = Context::new(&SHA256);
    let mut unhashed = Vec::new();
    while input.by_ref().take(HASH_BYTES).read_to_end(&mut unhashed)? > 0 {
        let content = unhashed.len().saturating_sub(SHA256_OUTPUT_LEN);
        hasher.update(&unhashed[..content]);
        unhashed.drain(..content);
    }
    if unhashed != hasher.finish().as_ref() {
        return Err(SnapshotReadError::Damaged("snapshot hash mismatch".into()));
    }
    Ok(())
}

fn read_exact(input: &mut impl Read, buffer: &mut [u8]) -> Result<(), SnapshotReadError> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => SnapshotReadError::Damaged("snapshot is truncated".into()),
        _ => error.into(),
    })
}

/// A writer that hashes its input. Uses AWS-LC, which is faster than sha2 on CPUs without SHA instructions.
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

    /// Returns how much of a large snapshot is left for the OS to free when it is removed during `use_it`.
    fn left_after_removal<T>(is_abandoned: bool, use_it: impl FnOnce(&Path, &Path) -> T) -> u64 {
        let directory = tempfile::tempdir().unwrap();
        let path = snapshot_path(directory.path(), &SnapshotMeta::default());
        let file = File::create(&path).unwrap();
        file.set_len(LONG).unwrap();
        let _user = use_it(directory.path(), &path);
        remove_snapshot(&path, &AtomicBool::new(is_abandoned)).unwrap();
        assert!(!path.exists());
        file.metadata().unwrap().len()
    }

    #[test]
    fn a_snapshot_is_freed_in_steps_unless_it_is_linked_or_being_sent() {
        assert_eq!(left_after_removal(false, |_, _| ()), SYNC_BYTES);
        let link = |directory: &Path, path: &Path| std::fs::hard_link(path, directory.join("backup")).unwrap();
        assert_eq!(left_after_removal(false, link), LONG);
        let send = |directory: &Path, _: &Path| {
            let location = SnapshotLocation::Directory(directory.to_owned());
            OutgoingSnapshot::open(&location, &SnapshotMeta::default(), &State::default()).unwrap()
        };
        assert_eq!(left_after_removal(false, send), LONG);
    }

    #[test]
    fn a_snapshot_is_freed_at_once_during_a_shutdown() {
        assert_eq!(left_after_removal(true, |_, _| ()), LONG);
    }

    /// The null device accepts all writes but fails fsync, which reveals when fsync is called.
    #[test]
    fn a_snapshot_is_synced_while_it_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let is_abandoned = &AtomicBool::new(false);
        let file = File::options().write(true).open("/dev/null").unwrap();
        let mut file = SnapshotFile { file, directory: directory.path(), is_abandoned, unsynced_bytes: 0 };
        file.write_all(&vec![0; SYNC_BYTES as usize]).unwrap();
        assert_eq!(file.write(&[0]).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
