//! Snapshot archive reader. Errors start with the same text as Consul's because scripts match on it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};

use flate2::read::GzDecoder;
use sha2::{Digest, Sha256};
use tribune_core::state::SnapshotRecord;

use super::write::to_hex;
use super::{
    ARCHIVE_VERSION, ArchiveError, ArchiveMeta, META_FILE, RECORD_BYTES_MAX, STATE_BYTES_MAX, STATE_FILE, STATE_MAGIC,
    SUMS_FILE,
};

/// Maximum size of `meta.json` and of `SHA256SUMS`, in bytes.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// Maximum decompressed size of an archive in bytes, including tar overhead.
const UNPACKED_BYTES_MAX: u64 = STATE_BYTES_MAX + 4 * TEXT_BYTES_MAX;

/// A summary of an archive's contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveInspection {
    /// The archive's metadata.
    pub meta: ArchiveMeta,
    /// Record counts and sizes by kind.
    pub kinds: BTreeMap<String, RecordKindSize>,
}

/// The number and total size of the records of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordKindSize {
    /// Number of records.
    pub count: u64,
    /// Total size in bytes.
    pub bytes: u64,
}

/// Returns the records of an archive after verifying all checksums.
pub fn read_archive(archive: impl Read) -> Result<(ArchiveMeta, Vec<SnapshotRecord>), ArchiveError> {
    let mut records = Vec::new();
    let meta = read_files(archive, &mut |record, _| records.push(record))?;
    Ok((meta, records))
}

/// Summarizes an archive after verifying all checksums.
pub fn inspect_archive(archive: impl Read) -> Result<ArchiveInspection, ArchiveError> {
    let mut kinds: BTreeMap<String, RecordKindSize> = BTreeMap::new();
    let meta = read_files(archive, &mut |record, bytes| {
        let kind = kinds.entry(record_kind(&record).to_owned()).or_default();
        kind.count += 1;
        kind.bytes += bytes as u64;
    })?;
    Ok(ArchiveInspection { meta, kinds })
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
        SnapshotRecord::AclBootstrapped(_) => "AclBootstrapped",
        SnapshotRecord::AclSecretsHashed(_) => "AclSecretsHashed",
        SnapshotRecord::CutLink(_) => "CutLink",
        SnapshotRecord::Identity(_)
        | SnapshotRecord::Datacenter(_)
        | SnapshotRecord::Promotion(_)
        | SnapshotRecord::AclOrigin(_) => "Federation",
        SnapshotRecord::ConfigEntry(_) => "ConfigEntry",
        SnapshotRecord::DepartedNode(..) => "DepartedNode",
    }
}

fn read_files(archive: impl Read, take: &mut dyn FnMut(SnapshotRecord, usize)) -> Result<ArchiveMeta, ArchiveError> {
    let mut files = ArchiveFiles::default();
    let unfolded = GzDecoder::new(archive).take(UNPACKED_BYTES_MAX);
    let mut tar = tar::Archive::new(unfolded);
    for entry in tar.entries().map_err(convert_read_error)? {
        let mut entry = entry.map_err(convert_read_error)?;
        let name = entry.path().map_err(convert_read_error)?.to_string_lossy().into_owned();
        if entry.size() > STATE_BYTES_MAX {
            return Err(invalid_archive(format!("{name:?} is larger than {STATE_BYTES_MAX} bytes")));
        }
        files.read_file(&name, &mut entry, take)?;
    }
    // Read to the end, where gzip's own checksum is.
    io::copy(&mut tar.into_inner(), &mut io::sink()).map_err(convert_read_error)?;
    files.verify_checksums()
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
        take: &mut dyn FnMut(SnapshotRecord, usize),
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
            STATE_FILE => read_records(&mut file, take)?,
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
        let unsound = |what: String| invalid_archive(format!("failed checking integrity of snapshot: {what}"));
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
                "the state was written by another version of Tribune: use that version to restore it".to_owned()
            }
            _ => "this is a snapshot of Consul or another program, which Tribune cannot read; migrate the services \
                 by registering them with Tribune"
                .to_owned(),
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
        let record = rmp_serde::from_slice(&bytes).map_err(|error| {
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

fn invalid_archive(what: String) -> ArchiveError {
    ArchiveError(format!("failed to read snapshot file: {what}"))
}

fn convert_read_error(error: io::Error) -> ArchiveError {
    match error.kind() {
        ErrorKind::InvalidInput => ArchiveError("failed to decompress snapshot: gzip: invalid header".to_owned()),
        ErrorKind::UnexpectedEof => invalid_archive("unexpected EOF".to_owned()),
        _ => invalid_archive(error.to_string()),
    }
}
