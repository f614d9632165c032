//! The data directory of a replica. Opening it never mistakes damaged or lost data for a new, empty directory.
//!
//! ```text
//! identity      the owning server, and whether the log has ever been used
//! log.redb      log and vote
//! log.journal   the newest entries and votes, and the generation of the last commit of log.redb
//! snapshots/    see [`crate::snapshot::file`]
//! history/      see [`tribune_history`]; nothing depends on it
//! ```
//!
//! The identity file is written last when a directory is created, and records `used yes` before the first vote takes
//! effect. A log that is missing or empty after that has been lost, and the replica does not start.

use std::io;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

use crate::error::ReplicaStartError;
use crate::log::{JOURNAL_FILE, LogDatabase, LogDatabaseError, LogOptions, LogTail, tail};
use crate::snapshot::file::{self, SnapshotReadError};
use crate::types::{LogId, Snapshot};

const IDENTITY: &str = "identity";
const LOG: &str = "log.redb";
const UNFINISHED_LOG: &str = "log.unfinished";
const SNAPSHOTS: &str = "snapshots";
const TITLE: &str = "tribune raft directory";
const FORM: &str = "2";

/// A data directory that has been opened.
#[derive(Debug)]
pub(crate) struct RaftDataDirectory {
    path: PathBuf,
    identity: DirectoryIdentity,
}

/// The contents of an opened data directory.
#[derive(Debug)]
pub(crate) struct OpenedDataDirectory {
    pub(crate) directory: RaftDataDirectory,
    pub(crate) disk: LogDatabase,
    pub(crate) tail: LogTail,
    pub(crate) snapshot: Option<Snapshot>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct DirectoryIdentity {
    server: String,
    used: bool,
    /// The cluster id, once the server has joined a cluster.
    cluster: Option<String>,
}

/// Reads the cluster id from a data directory without starting a replica. Returns `None` if there is none or it is
/// unreadable; in that case, starting the replica reports the error. Blocks the thread.
pub fn read_cluster_id(directory: &Path) -> Option<String> {
    DirectoryIdentity::read(&directory.join(IDENTITY)).ok()??.cluster
}

/// Returns whether a data directory is known to hold no data of any cluster. It only reads, and blocks the thread.
pub fn is_directory_unused(directory: &Path) -> bool {
    match DirectoryIdentity::read(&directory.join(IDENTITY)) {
        Ok(Some(identity)) => !identity.used,
        Ok(None) => matches!(directory.try_exists(), Ok(false)),
        Err(_) => false,
    }
}

impl RaftDataDirectory {
    /// Opens or creates this server's data directory. Blocks the thread.
    pub(crate) fn open(path: &Path, options: LogOptions<'_>) -> Result<OpenedDataDirectory, ReplicaStartError> {
        let server = options.server;
        let log = path.join(LOG);
        let snapshots = path.join(SNAPSHOTS);
        // Opening the log fsyncs the directory, and with it the entry of this one.
        std::fs::create_dir_all(&snapshots).map_err(|error| io_error("create", &snapshots, error))?;

        let identity = DirectoryIdentity::read(&path.join(IDENTITY))?;
        match &identity {
            Some(identity) => check_log_file(path, identity, server)?,
            // The creation of the directory was interrupted.
            None if log.metadata().is_ok_and(|log| log.len() > 0) => {}
            None => create_log(path, &log)?,
        }

        let disk = LogDatabase::open(&log, options).map_err(|error| database_error(error, &log, path))?;
        // Read the log and the snapshot in parallel, because both can be large.
        let (tail, found) = thread::scope(|scope| {
            let found = scope.spawn(|| FoundSnapshot::read(&snapshots));
            (disk.recover_log(tail::ENTRIES_MAX), found.join())
        });

        let found = found.unwrap_or_else(|panic| resume_unwind(panic));
        let snapshot_end = found.as_ref().ok().and_then(FoundSnapshot::last_log_id);
        let tail = match (tail, snapshot_end) {
            (Err(LogDatabaseError::Gap(gap)), Some(end)) if gap.end - 1 <= end.index => finish_purge(&disk, end),
            (tail, _) => tail,
        };
        let tail = tail.map_err(|error| database_error(error, &log, path))?;
        let is_unused = tail.last.is_none() && tail.vote.is_none() && tail.status.is_none();
        let identity = match identity {
            Some(identity) if identity.used && is_unused => {
                return Err(missing_error(path, LOG, "the log is empty, but the identity file marks it as used"));
            }
            Some(identity) => identity,
            None => create_identity(path, server, is_unused)?,
        };
        let snapshot = found?.continue_at(tail.purged, path)?;
        Ok(OpenedDataDirectory { directory: Self { path: path.to_owned(), identity }, disk, tail, snapshot })
    }

    /// Returns the snapshot directory.
    pub(crate) fn snapshots_path(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    /// Returns the path of the data directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the id of the cluster that this directory belongs to, if any.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.identity.cluster.as_deref()
    }

    /// Records that the log contains data of this cluster from now on. Blocks the thread.
    pub(crate) fn mark_used(&mut self, cluster: &str) -> Result<(), ReplicaStartError> {
        self.update_identity(DirectoryIdentity {
            used: true,
            cluster: Some(cluster.to_owned()),
            ..self.identity.clone()
        })
    }

    fn update_identity(&mut self, identity: DirectoryIdentity) -> Result<(), ReplicaStartError> {
        if identity != self.identity {
            identity.write(&self.path).map_err(|error| io_error("write", &self.path, error))?;
            self.identity = identity;
        }
        Ok(())
    }
}

/// The newest intact snapshot, and the newest snapshot's path and error if it is damaged.
struct FoundSnapshot {
    snapshot: Option<Snapshot>,
    damaged: Option<(PathBuf, String)>,
}

impl FoundSnapshot {
    fn read(directory: &Path) -> Result<Self, ReplicaStartError> {
        let files = file::list_snapshots(directory).map_err(|error| io_error("read", directory, error))?;
        let mut damaged = None;
        for path in files {
            match file::read_snapshot(&path) {
                Ok(snapshot) => return Ok(Self { snapshot: Some(snapshot), damaged }),
                Err(SnapshotReadError::Io(error)) => return Err(io_error("read", &path, error)),
                Err(SnapshotReadError::Version(detail)) => {
                    return Err(ReplicaStartError::Version { path, detail });
                }
                Err(SnapshotReadError::Damaged(detail)) => damaged = damaged.or(Some((path, detail))),
            }
        }
        Ok(Self { snapshot: None, damaged })
    }

    fn last_log_id(&self) -> Option<LogId> {
        self.snapshot.as_ref()?.meta.last_log_id
    }

    /// Returns the snapshot, provided that it covers all log entries up to `purged`.
    fn continue_at(self, purged: Option<LogId>, directory: &Path) -> Result<Option<Snapshot>, ReplicaStartError> {
        match (self.snapshot.filter(|snapshot| snapshot.meta.last_log_id >= purged), self.damaged, purged) {
            (Some(snapshot), damaged, _) => {
                set_aside(damaged)?;
                Ok(Some(snapshot))
            }
            (None, Some((path, detail)), _) => Err(ReplicaStartError::Damaged { path, detail }),
            (None, None, None) => Ok(None),
            (None, None, Some(purged)) => {
                let detail = format!("the log begins after entry {} and no snapshot covers that entry", purged.index);
                Err(missing_error(directory, SNAPSHOTS, &detail))
            }
        }
    }
}

/// Removes the entries that an intact snapshot covers, and with them a gap. Nothing is lost, because only the entries
/// after the snapshot are needed. Version 0.1.0 left such a gap if it was killed just after it had installed a snapshot.
fn finish_purge(disk: &LogDatabase, snapshot_end: LogId) -> Result<LogTail, LogDatabaseError> {
    tracing::warn!(index = snapshot_end.index, "the log has a gap that the snapshot covers; purging the log up to it");
    disk.purge_up_to(snapshot_end)?;
    disk.recover_log(tail::ENTRIES_MAX)
}

fn missing_error(directory: &Path, name: &str, detail: &str) -> ReplicaStartError {
    ReplicaStartError::Missing {
        path: directory.join(name),
        directory: directory.to_owned(),
        detail: detail.to_owned(),
    }
}

/// Renames a damaged snapshot after falling back to an older one, so that it is not read or counted again.
fn set_aside(damaged: Option<(PathBuf, String)>) -> Result<(), ReplicaStartError> {
    let Some((path, detail)) = damaged else { return Ok(()) };
    let aside = path.with_extension(file::DAMAGED_EXTENSION);
    tracing::warn!(
        path = %aside.display(),
        %detail,
        "the newest snapshot is damaged; recovered from the previous snapshot and the log without data loss"
    );
    std::fs::rename(&path, &aside).map_err(|error| io_error("rename", &path, error))
}

/// Rejects a directory that belongs to another server or whose log is missing.
fn check_log_file(path: &Path, identity: &DirectoryIdentity, server: &str) -> Result<(), ReplicaStartError> {
    if identity.server != server {
        return Err(ReplicaStartError::OtherServer {
            directory: path.to_owned(),
            found: identity.server.clone(),
            expected: server.to_owned(),
        });
    }

    let log = path.join(LOG);
    match std::fs::metadata(&log) {
        Ok(metadata) if metadata.len() > 0 => Ok(()),
        Ok(_) => Err(missing_error(path, LOG, "the identity file exists, but the log is an empty file")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(missing_error(path, LOG, "the identity file exists, but the log does not"))
        }
        Err(error) => Err(io_error("read", &log, error)),
    }
}

/// Creates the identity file. Fails if the directory already contains data, because its owner is unknown.
fn create_identity(path: &Path, server: &str, is_log_unused: bool) -> Result<DirectoryIdentity, ReplicaStartError> {
    let snapshots = path.join(SNAPSHOTS);
    let files = file::list_snapshots(&snapshots).map_err(|error| io_error("read", &snapshots, error))?;
    if !is_log_unused || !files.is_empty() {
        return Err(missing_error(path, IDENTITY, "a log or snapshots exist, but the identity file does not"));
    }
    let identity = DirectoryIdentity { server: server.to_owned(), used: false, cluster: None };
    identity.write(path).map_err(|error| io_error("write", &path.join(IDENTITY), error))?;
    Ok(identity)
}

/// Creates the log under a temporary name and renames it, so that a partial log is never visible.
fn create_log(directory: &Path, log: &Path) -> Result<(), ReplicaStartError> {
    let unfinished = directory.join(UNFINISHED_LOG);
    match std::fs::remove_file(&unfinished) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(io_error("remove", &unfinished, error));
        }
        _ => {}
    }
    LogDatabase::create(&unfinished).map_err(|error| database_error(error, &unfinished, directory))?;
    tribune_os::rename_durably(&unfinished, log).map_err(|error| io_error("write", log, error))
}

impl DirectoryIdentity {
    fn read(path: &Path) -> Result<Option<Self>, ReplicaStartError> {
        match std::fs::read(path) {
            Ok(bytes) => Self::parse(path, &String::from_utf8_lossy(&bytes)).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("read", path, error)),
        }
    }

    fn to_text(&self) -> String {
        let used = if self.used { "yes" } else { "no" };
        let cluster = self.cluster.as_ref().map(|cluster| format!("cluster {cluster}\n")).unwrap_or_default();
        let text = format!("{TITLE}\nform {FORM}\nserver {}\nused {used}\n{cluster}", self.server);
        format!("{text}checksum {:08x}\n", crc32fast::hash(text.as_bytes()))
    }

    fn parse(path: &Path, text: &str) -> Result<Self, ReplicaStartError> {
        let damaged = || {
            let detail = "checksum mismatch".to_owned();
            ReplicaStartError::Damaged { path: path.to_owned(), detail }
        };
        let (body, checksum) = text.rsplit_once("checksum ").ok_or_else(damaged)?;
        if checksum != format!("{:08x}\n", crc32fast::hash(body.as_bytes())) {
            return Err(damaged());
        }

        let mut lines = body.lines();
        let mut value = |key: &str| lines.next()?.strip_prefix(key)?.strip_prefix(' ').map(str::to_owned);
        if value("tribune").as_deref() != TITLE.strip_prefix("tribune ") {
            return Err(damaged());
        }

        let form = value("form").ok_or_else(damaged)?;
        if form != FORM {
            let detail = format!("the directory has format {form}, this version supports format {FORM}");
            return Err(ReplicaStartError::Version { path: path.to_owned(), detail });
        }

        let server = value("server").ok_or_else(damaged)?;
        let used = value("used").ok_or_else(damaged)? == "yes";
        let cluster = value("cluster");
        Ok(Self { server, used, cluster })
    }

    fn write(&self, directory: &Path) -> Result<(), io::Error> {
        tribune_os::replace_file(&directory.join(IDENTITY), self.to_text().as_bytes(), tribune_os::DEFAULT_MODE)
    }
}

/// Wraps an I/O error in a startup error.
pub(crate) fn io_error(doing: &'static str, path: &Path, source: io::Error) -> ReplicaStartError {
    ReplicaStartError::Io { doing, path: path.to_owned(), source }
}

fn database_error(error: LogDatabaseError, log: &Path, directory: &Path) -> ReplicaStartError {
    let path = log.to_owned();
    match error {
        LogDatabaseError::Damaged(detail) => ReplicaStartError::Damaged { path, detail },
        LogDatabaseError::Gap(_) => ReplicaStartError::Damaged { path, detail: error.to_string() },
        LogDatabaseError::DamagedJournal(detail) => {
            ReplicaStartError::DamagedJournal { path: directory.join(JOURNAL_FILE), detail }
        }
        LogDatabaseError::Version(detail) => ReplicaStartError::Version { path, detail },
        LogDatabaseError::NoLog => missing_error(directory, LOG, "the file holds no log"),
        LogDatabaseError::InUse => ReplicaStartError::InUse { path },
        LogDatabaseError::Io(source) => ReplicaStartError::Io { doing: "open", path, source },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use openraft::EntryPayload;
    use tribune_core::State;

    use super::*;
    use crate::types::{Entry, SnapshotMeta, log_id};

    /// Creates a directory whose log has the entries 0 to 9 and 501 to 503, and whose snapshot ends at `snapshot`.
    fn directory_with_gap(snapshot: u64) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let opened = RaftDataDirectory::open(directory.path(), LogOptions::new("server")).unwrap();
        let entry = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        opened.disk.store_unchecked((0..10).chain(501..504).map(entry).collect());

        let meta = SnapshotMeta { last_log_id: Some(log_id(1, snapshot)), ..SnapshotMeta::default() };
        let snapshots = opened.directory.snapshots_path();
        file::write_snapshot(&snapshots, &meta, State::default().records(), &AtomicBool::new(false)).unwrap();
        directory
    }

    #[test]
    fn a_gap_in_the_log_is_closed_if_the_snapshot_covers_it() {
        for snapshot in [500, 502] {
            let directory = directory_with_gap(snapshot);
            // The second start reads what the first has repaired.
            for _ in 0..2 {
                let tail = RaftDataDirectory::open(directory.path(), LogOptions::new("server")).unwrap().tail;
                let indexes: Vec<_> = tail.entries.iter().map(|entry| entry.log_id.index).collect();
                assert_eq!((tail.purged, indexes), (Some(log_id(1, snapshot)), Vec::from_iter(snapshot + 1..504)));
            }
        }
    }

    #[test]
    fn a_gap_in_the_log_that_the_snapshot_does_not_cover_is_damage() {
        let directory = directory_with_gap(499);
        let error = RaftDataDirectory::open(directory.path(), LogOptions::new("server")).unwrap_err();
        let ReplicaStartError::Damaged { path, detail } = error else { panic!("{error}") };
        assert_eq!((path, detail.as_str()), (directory.path().join(LOG), "entry 10 of the log is missing"));
    }

    #[test]
    fn identity_round_trips_and_detects_corruption() {
        let parse = |text: &str| DirectoryIdentity::parse(Path::new(IDENTITY), text);
        let is_damaged = |text: &str| matches!(parse(text), Err(ReplicaStartError::Damaged { .. }));
        let identity = DirectoryIdentity { server: "6f4b".into(), used: true, cluster: None };
        assert_eq!(parse(&identity.to_text()).unwrap(), identity);

        let identity = DirectoryIdentity { cluster: Some("77aa".into()), ..identity };
        let text = identity.to_text();
        assert_eq!(parse(&text).unwrap(), identity);

        for at in 0..text.len() {
            let mut damaged = text.clone().into_bytes();
            damaged[at] ^= 1;
            let damaged = String::from_utf8_lossy(&damaged).into_owned();
            assert!(is_damaged(&damaged), "byte {at}");
            assert!(is_damaged(&text[..at]), "cut at {at}");
        }
    }
}
