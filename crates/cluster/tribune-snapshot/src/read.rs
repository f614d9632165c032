//! Snapshot archive reader. Errors start with the same text as Consul's because scripts match on it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};

use flate2::read::GzDecoder;
use sha2::{Digest, Sha256};
use tribune_api::conversion_report::ConversionReport;
use tribune_core::format_bytes;
use tribune_core::state::SnapshotRecord;

use super::consul::{self, ConsulOrigin};
use super::{
    ARCHIVE_VERSION, ArchiveError, ArchiveMeta, META_FILE, RECORD_BYTES_MAX, STATE_FILE, STATE_MAGIC, SUMS_FILE,
};

/// Maximum size of `meta.json` and of `SHA256SUMS`, in bytes.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// Maximum decompressed size of everything but the state, in bytes. tar holds the names of its files in memory.
const OVERHEAD_BYTES_MAX: u64 = 4 * TEXT_BYTES_MAX;

/// Consul's error for a file that is not compressed with gzip.
const INVALID_HEADER: &str = "failed to decompress snapshot: gzip: invalid header";

/// A function that decodes `state.bin`, given with its size in bytes.
type StateReader<'a> = dyn FnMut(&mut dyn Read, u64) -> Result<(), ArchiveError> + 'a;

/// A summary of an archive's contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveInspection {
    /// The archive's metadata.
    pub meta: ArchiveMeta,
    /// Record counts and sizes by kind.
    pub kinds: BTreeMap<String, RecordKindSize>,
    /// For an archive of Consul, what a restore would import and skip. `kinds` is then empty.
    pub conversion: Option<ConversionReport>,
}

/// The verified contents of an archive.
#[derive(Debug, Clone, PartialEq)]
pub struct ArchiveContents {
    /// The archive's metadata.
    pub meta: ArchiveMeta,
    /// The state, converted if necessary.
    pub records: Vec<SnapshotRecord>,
    /// Set if Consul wrote the archive.
    pub consul: Option<ConsulOrigin>,
}

/// The number and total size of the records of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordKindSize {
    /// Number of records.
    pub count: u64,
    /// Total size in bytes.
    pub bytes: u64,
}

/// How many records of Tribune a reader holds at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeldRecords {
    One,
    All,
}

/// Returns the records of an archive of Tribune or Consul after verifying all checksums.
pub fn read_archive(archive: impl Read) -> Result<ArchiveContents, ArchiveError> {
    let mut records = Vec::new();
    let (meta, imported) = read_either_format(archive, HeldRecords::All, &mut |record, _| records.push(record))?;
    Ok(match imported {
        Some(import) => {
            let (records, origin) = import.finish(meta.index)?;
            ArchiveContents { meta, records, consul: Some(origin) }
        }
        None => ArchiveContents { meta, records, consul: None },
    })
}

/// Summarizes an archive of Tribune or Consul after verifying all checksums.
pub fn inspect_archive(archive: impl Read) -> Result<ArchiveInspection, ArchiveError> {
    visit_archive(archive, &mut drop)
}

/// Like [`inspect_archive`], and passes each record to `visit`. The checksums come last, so the records can be trusted
/// only once this has succeeded.
pub fn visit_archive(
    archive: impl Read,
    visit: &mut dyn FnMut(SnapshotRecord),
) -> Result<ArchiveInspection, ArchiveError> {
    let mut kinds: BTreeMap<String, RecordKindSize> = BTreeMap::new();
    let (meta, imported) = read_either_format(archive, HeldRecords::One, &mut |record, bytes| {
        let kind = kinds.entry(record_kind(&record).to_owned()).or_default();
        kind.count += 1;
        kind.bytes += bytes as u64;
        visit(record);
    })?;
    let Some(import) = imported else { return Ok(ArchiveInspection { meta, kinds, conversion: None }) };
    let (records, origin) = import.finish(meta.index)?;
    records.into_iter().for_each(visit);
    Ok(ArchiveInspection { meta, kinds, conversion: Some(origin.report) })
}

/// Returns the unverified metadata in `start`, the first kilobytes of an archive that a server has written.
pub fn peek_archive_meta(start: &[u8]) -> Result<ArchiveMeta, ArchiveError> {
    let mut tar = tar::Archive::new(GzDecoder::new(start));
    let first = tar.entries().map_err(convert_read_error)?.next();
    let first = first.ok_or_else(|| invalid_archive("the archive is empty".to_owned()))?;
    decode_meta(&mut first.map_err(convert_read_error)?)
}

/// Checks that `start`, the first kilobytes of a file, can begin an archive of any version of Tribune or Consul.
pub fn check_archive_start(start: &[u8]) -> Result<(), ArchiveError> {
    let mut tar = tar::Archive::new(GzDecoder::new(start));
    let first = tar.entries().map_err(convert_read_error)?.next();
    let first = first.ok_or_else(|| invalid_archive("the archive is empty".to_owned()))?.map_err(convert_read_error)?;
    let name = first.path().map_err(convert_read_error)?.to_string_lossy().into_owned();
    if ![META_FILE, STATE_FILE, SUMS_FILE].contains(&name.as_str()) {
        return Err(invalid_archive(format!("unexpected file {name:?} in snapshot")));
    }
    Ok(())
}

/// Passes the records of a Tribune state to `take`, or returns the import of a Consul state.
fn read_either_format(
    mut archive: impl Read,
    held: HeldRecords,
    take: &mut dyn FnMut(SnapshotRecord, usize),
) -> Result<(ArchiveMeta, Option<consul::ConsulImport>), ArchiveError> {
    let mut imported = None;
    let mut meta = read_sized_files(&mut archive, &mut |file, state_bytes| {
        let mark = read_up_to(file, consul::STATE_PREFIX.len() as u64)?;
        let mut file = mark.as_slice().chain(file);
        let is_of_consul = mark == consul::STATE_PREFIX;
        if is_of_consul || held == HeldRecords::All {
            require_memory(state_bytes)?;
        }
        if !is_of_consul {
            return read_records(&mut file, take);
        }
        imported = Some(consul::ConsulImport::read(&mut file)?);
        Ok(())
    })?;
    if let Some(import) = &imported {
        meta.datacenter = import.datacenter().map(str::to_owned);
    }
    Ok((meta, imported))
}

/// Refuses a state that cannot fit into memory three times, as a restore needs. If that is unknown, the attempt decides.
fn require_memory(state_bytes: u64) -> Result<(), ArchiveError> {
    match tribune_os::memory_limit() {
        Ok(limit) if state_bytes > limit / 3 => Err(invalid_archive(format!(
            "the state of {} takes more than a third of this host's memory, {}; use a host with more memory",
            format_bytes(state_bytes),
            format_bytes(limit)
        ))),
        _ => Ok(()),
    }
}

/// Returns the name of a record's kind in the snapshot format.
fn record_kind(record: &SnapshotRecord) -> &'static str {
    match record {
        SnapshotRecord::Header { .. } => "Header",
        SnapshotRecord::FeatureLevel(_) => "FeatureLevel",
        SnapshotRecord::Restored(_) => "Restored",
        SnapshotRecord::Node(_) => "Node",
        SnapshotRecord::Instance(_) => "Instance",
        SnapshotRecord::Check(_) => "Check",
        SnapshotRecord::Autopilot(_) => "Autopilot",
        SnapshotRecord::Coordinate(_) => "Coordinate",
        SnapshotRecord::Query(_) => "Query",
        SnapshotRecord::Topic(..) => "Topic",
        SnapshotRecord::Leasing { .. } => "Leasing",
        SnapshotRecord::Kv(_) => "Kv",
        SnapshotRecord::Session(_) => "Session",
        SnapshotRecord::LockDelay(..) => "LockDelay",
        SnapshotRecord::Acl(_) => "Acl",
        SnapshotRecord::AclJournal(_) => "AclJournal",
        SnapshotRecord::AclBootstrapped(_) => "AclBootstrapped",
        SnapshotRecord::AclSecretsHashed(_) => "AclSecretsHashed",
        SnapshotRecord::Host(_) => "Host",
        SnapshotRecord::CutLink(_) => "CutLink",
        SnapshotRecord::BackupSecret(_) => "BackupSecret",
        SnapshotRecord::HistoryPurged(_) => "HistoryPurged",
        SnapshotRecord::Alert(..) => "Alert",
        SnapshotRecord::KvReplication(_) => "KVReplication",
        SnapshotRecord::Takeover(_) => "Takeover",
        SnapshotRecord::Identity(_)
        | SnapshotRecord::Datacenter(_)
        | SnapshotRecord::Promotion(_)
        | SnapshotRecord::AclVersion(_)
        | SnapshotRecord::AclPartialVersion(_)
        | SnapshotRecord::Restrictions(_)
        | SnapshotRecord::Inviter(_)
        | SnapshotRecord::AclOrigin(_) => "Federation",
        SnapshotRecord::ConfigEntry(_) | SnapshotRecord::SliceTraffic(..) => "ConfigEntry",
        SnapshotRecord::DepartedNode(..) => "DepartedNode",
    }
}

/// Reads and verifies an archive, and passes `state.bin` to `read_state`, which must read it to its end and may keep it.
pub(super) fn read_files(
    mut archive: impl Read,
    read_state: &mut dyn FnMut(&mut dyn Read) -> Result<(), ArchiveError>,
) -> Result<ArchiveMeta, ArchiveError> {
    read_sized_files(&mut archive, &mut |file, state_bytes| {
        require_memory(state_bytes)?;
        read_state(file)
    })
}

fn read_sized_files(archive: &mut dyn Read, read_state: &mut StateReader<'_>) -> Result<ArchiveMeta, ArchiveError> {
    let mut archive = archive.take(u64::MAX);
    let files = unpack_files(&mut archive, read_state).map_err(|ArchiveError(text)| match text.as_str() {
        INVALID_HEADER => ArchiveError(text),
        _ => ArchiveError(format!("{text}, after reading {} bytes of the archive", u64::MAX - archive.limit())),
    })?;
    files.verify_checksums()
}

fn unpack_files(archive: &mut dyn Read, read_state: &mut StateReader<'_>) -> Result<ArchiveFiles, ArchiveError> {
    let mut files = ArchiveFiles::default();
    let bytes_left = Cell::new(OVERHEAD_BYTES_MAX);
    let mut tar = tar::Archive::new(BudgetedReader { file: GzDecoder::new(archive), bytes_left: &bytes_left });
    for entry in tar.entries().map_err(convert_read_error)? {
        let mut entry = entry.map_err(convert_read_error)?;
        let name = entry.path().map_err(convert_read_error)?.to_string_lossy().into_owned();
        let size = entry.size();
        if name == STATE_FILE {
            bytes_left.set(bytes_left.get().saturating_add(size));
        }
        files.read_file(&name, size, &mut entry, read_state)?;
    }

    // Read to the end, where gzip's own checksum is.
    let mut unpacked = tar.into_inner();
    io::copy(&mut unpacked, &mut io::sink()).map_err(convert_read_error)?;
    // What carries the archive, such as a backup, is checked at its own end.
    io::copy(&mut unpacked.file.into_inner().take(TEXT_BYTES_MAX), &mut io::sink()).map_err(convert_read_error)?;
    Ok(files)
}

/// A reader that ends at a limit, which can be raised while tar owns the reader.
struct BudgetedReader<'a, R> {
    file: R,
    bytes_left: &'a Cell<u64>,
}

impl<R: Read> Read for BudgetedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.by_ref().take(self.bytes_left.get()).read(buffer)?;
        self.bytes_left.set(self.bytes_left.get() - read as u64);
        Ok(read)
    }
}

/// The files read from an archive so far.
#[derive(Debug, Default)]
struct ArchiveFiles {
    meta: Option<ArchiveMeta>,
    sums: Option<String>,
    found: BTreeMap<&'static str, String>,
}

impl ArchiveFiles {
    fn read_file(
        &mut self,
        name: &str,
        size: u64,
        file: &mut dyn Read,
        read_state: &mut StateReader<'_>,
    ) -> Result<(), ArchiveError> {
        let known = [META_FILE, STATE_FILE, SUMS_FILE].into_iter().find(|known| *known == name);
        let Some(known) = known else {
            return Err(invalid_archive(format!("unexpected file {name:?} in snapshot")));
        };
        if self.found.contains_key(known) {
            return Err(invalid_archive(format!("duplicate file {name:?} in snapshot")));
        }

        let mut file = HashingReader::new(file);
        match known {
            STATE_FILE => read_state(&mut file, size)?,
            META_FILE => self.meta = Some(decode_meta(&mut file)?),
            _ => self.sums = Some(String::from_utf8_lossy(&read_up_to(&mut file, TEXT_BYTES_MAX)?).into_owned()),
        }

        self.found.insert(known, file.into_hex());
        Ok(())
    }

    fn verify_checksums(self) -> Result<ArchiveMeta, ArchiveError> {
        let unsound = |detail: String| invalid_archive(format!("failed checking integrity of snapshot: {detail}"));
        let Some(sums) = self.sums else { return Err(unsound(format!("{SUMS_FILE} is missing"))) };
        for name in [META_FILE, STATE_FILE] {
            let Some(sum) = self.found.get(name) else {
                return Err(unsound(format!("file missing for {name:?}")));
            };
            let listed = sums.lines().filter_map(|line| line.split_once("  "));
            let Some((listed, _)) = listed.into_iter().find(|(_, of)| *of == name) else {
                return Err(unsound(format!("list missing hash for {name:?}")));
            };
            if !listed.eq_ignore_ascii_case(sum) {
                return Err(unsound(format!("hash check failed for {name:?}")));
            }
        }

        let meta = self.meta.unwrap_or_default();
        if meta.version != ARCHIVE_VERSION {
            return Err(invalid_archive(format!(
                "the snapshot has version {}, but this binary supports version {ARCHIVE_VERSION}",
                meta.version
            )));
        }
        Ok(meta)
    }
}

fn decode_meta(file: &mut dyn Read) -> Result<ArchiveMeta, ArchiveError> {
    serde_json::from_slice(&read_up_to(file, TEXT_BYTES_MAX)?)
        .map_err(|error| invalid_archive(format!("failed to decode snapshot metadata: {error}")))
}

/// Reads up to `bytes_max` bytes, returning fewer only at the end of the file.
fn read_up_to(file: &mut dyn Read, bytes_max: u64) -> Result<Vec<u8>, ArchiveError> {
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes).map_err(convert_read_error)?;
    Ok(bytes)
}

/// Reads the state's records until the end of the file.
fn read_records(file: &mut dyn Read, take: &mut dyn FnMut(SnapshotRecord, usize)) -> Result<(), ArchiveError> {
    let mark = read_up_to(file, STATE_MAGIC.len() as u64)?;
    if mark != STATE_MAGIC {
        let (name, version) = STATE_MAGIC.split_at(STATE_MAGIC.len() - 1);
        return Err(invalid_archive(match mark.strip_prefix(name) {
            Some(other) if other != version => {
                "the state was written by another version of Tribune: restore it with that version, and convert \
                 it there with `tribune snapshot save -format=consul`"
                    .to_owned()
            }
            _ => "the state was written by neither Tribune nor Consul".to_owned(),
        }));
    }

    while let Some(length) = read_record_length(file)? {
        if length > RECORD_BYTES_MAX {
            return Err(invalid_archive(format!("a record of {length} bytes is larger than {RECORD_BYTES_MAX} bytes")));
        }
        let bytes = read_up_to(file, length as u64)?;
        if bytes.len() < length {
            return Err(convert_read_error(ErrorKind::UnexpectedEof.into()));
        }
        let record = SnapshotRecord::decode(&bytes).map_err(|error| {
            invalid_archive(format!("a record is corrupt or was written by a newer version of Tribune: {error}"))
        })?;
        take(record, length);
    }
    Ok(())
}

fn read_record_length(file: &mut dyn Read) -> Result<Option<usize>, ArchiveError> {
    match read_up_to(file, 4)?[..] {
        [] => Ok(None),
        [a, b, c, d] => Ok(Some(u32::from_le_bytes([a, b, c, d]) as usize)),
        _ => Err(convert_read_error(ErrorKind::UnexpectedEof.into())),
    }
}

/// A reader that hashes the bytes it passes on.
pub(super) struct HashingReader<'a> {
    file: &'a mut dyn Read,
    hasher: Sha256,
}

impl<'a> HashingReader<'a> {
    pub(super) fn new(file: &'a mut dyn Read) -> Self {
        Self { file, hasher: Sha256::new() }
    }

    /// Returns the SHA-256 of what has been read.
    pub(super) fn into_hex(self) -> String {
        hex::encode(self.hasher.finalize())
    }
}

impl Read for HashingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

pub(super) fn invalid_archive(detail: String) -> ArchiveError {
    ArchiveError(format!("failed to read snapshot file: {detail}"))
}

fn convert_read_error(error: io::Error) -> ArchiveError {
    match error.kind() {
        ErrorKind::InvalidInput if error.to_string().contains("header") => ArchiveError(INVALID_HEADER.to_owned()),
        ErrorKind::UnexpectedEof => invalid_archive("unexpected EOF".to_owned()),
        _ => invalid_archive(error.to_string()),
    }
}
