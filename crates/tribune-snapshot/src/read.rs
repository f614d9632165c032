//! Snapshot archive reader. Errors start with the same text as Consul's because scripts match on it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};

use flate2::read::GzDecoder;
use sha2::{Digest, Sha256};
use tribune_api::conversion_report::ConversionReport;
use tribune_core::state::SnapshotRecord;

use super::consul::{self, ConsulOrigin};
use super::write::to_hex;
use super::{
    ARCHIVE_VERSION, ArchiveError, ArchiveMeta, META_FILE, RECORD_BYTES_MAX, STATE_BYTES_MAX, STATE_FILE, STATE_MAGIC,
    SUMS_FILE,
};

/// Maximum size of `meta.json` and of `SHA256SUMS`, in bytes.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// Maximum decompressed size of an archive in bytes, including tar overhead.
const UNPACKED_BYTES_MAX: u64 = STATE_BYTES_MAX + 4 * TEXT_BYTES_MAX;

/// Consul's error for a file that is not compressed with gzip.
const INVALID_HEADER: &str = "failed to decompress snapshot: gzip: invalid header";

/// A function that decodes `state.bin`.
pub(super) type StateReader<'a> = dyn FnMut(&mut dyn Read) -> Result<(), ArchiveError> + 'a;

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

/// Returns the records of an archive of Tribune or Consul after verifying all checksums.
pub fn read_archive(archive: impl Read) -> Result<ArchiveContents, ArchiveError> {
    let mut records = Vec::new();
    let (meta, imported) = read_either_format(archive, &mut |record, _| records.push(record))?;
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
    let mut kinds: BTreeMap<String, RecordKindSize> = BTreeMap::new();
    let (meta, imported) = read_either_format(archive, &mut |record, bytes| {
        let kind = kinds.entry(record_kind(&record).to_owned()).or_default();
        kind.count += 1;
        kind.bytes += bytes as u64;
    })?;
    let conversion = imported.map(|import| import.finish(meta.index)).transpose()?.map(|(_, origin)| origin.report);
    Ok(ArchiveInspection { meta, kinds, conversion })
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
    archive: impl Read,
    take: &mut dyn FnMut(SnapshotRecord, usize),
) -> Result<(ArchiveMeta, Option<consul::ConsulImport>), ArchiveError> {
    let mut imported = None;
    let mut meta = read_files(archive, &mut |file| {
        let mark = read_up_to(file, consul::STATE_PREFIX.len() as u64)?;
        let mut file = mark.as_slice().chain(file);
        if mark != consul::STATE_PREFIX {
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
        SnapshotRecord::ConfigEntry(_) => "ConfigEntry",
        SnapshotRecord::DepartedNode(..) => "DepartedNode",
    }
}

/// Reads and verifies an archive, and passes `state.bin` to `read_state`, which must read it to its end.
pub(super) fn read_files(archive: impl Read, read_state: &mut StateReader<'_>) -> Result<ArchiveMeta, ArchiveError> {
    let mut archive = archive.take(u64::MAX);
    let files = unpack_files(&mut archive, read_state).map_err(|ArchiveError(text)| match text.as_str() {
        INVALID_HEADER => ArchiveError(text),
        _ => ArchiveError(format!("{text}, after reading {} bytes of the archive", u64::MAX - archive.limit())),
    })?;
    files.verify_checksums()
}

fn unpack_files(archive: impl Read, read_state: &mut StateReader<'_>) -> Result<ArchiveFiles, ArchiveError> {
    let mut files = ArchiveFiles::default();
    let unfolded = GzDecoder::new(archive).take(UNPACKED_BYTES_MAX);
    let mut tar = tar::Archive::new(unfolded);
    for entry in tar.entries().map_err(convert_read_error)? {
        let mut entry = entry.map_err(convert_read_error)?;
        let name = entry.path().map_err(convert_read_error)?.to_string_lossy().into_owned();
        if entry.size() > STATE_BYTES_MAX {
            return Err(invalid_archive(format!("{name:?} is larger than {STATE_BYTES_MAX} bytes")));
        }
        files.read_file(&name, &mut entry, read_state)?;
    }

    // Read to the end, where gzip's own checksum is.
    io::copy(&mut tar.into_inner(), &mut io::sink()).map_err(convert_read_error)?;
    Ok(files)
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

        let mut file = HashingReader { file, hasher: Sha256::new() };
        match known {
            STATE_FILE => read_state(&mut file)?,
            META_FILE => {
                self.meta = Some(
                    serde_json::from_slice(&read_up_to(&mut file, TEXT_BYTES_MAX)?)
                        .map_err(|error| invalid_archive(format!("failed to decode snapshot metadata: {error}")))?,
                )
            }
            _ => self.sums = Some(String::from_utf8_lossy(&read_up_to(&mut file, TEXT_BYTES_MAX)?).into_owned()),
        }

        self.found.insert(known, to_hex(&file.hasher.finalize()));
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
struct HashingReader<'a> {
    file: &'a mut dyn Read,
    hasher: Sha256,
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
