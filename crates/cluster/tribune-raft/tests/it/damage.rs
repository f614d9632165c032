//! Tests that a replica with damaged, missing or foreign files fails to start, names the file, and never starts empty.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::harness::{SERVER, config, eventually, holds, propose, register};
use tempfile::TempDir;
use tribune_core::Index;
use tribune_raft::{Config, Replica, ReplicaStartError, ReplicaStorage, recover_membership};

/// A data directory that held 40 registrations and some snapshots, closed.
struct TestDirectory {
    _directory: TempDir,
    directory: PathBuf,
    config: Config,
}

async fn data() -> TestDirectory {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("raft");
    let mut config = config(&ReplicaStorage::Directory(directory.clone()));
    config.snapshot_threshold = 10;
    config.snapshot_interval = Duration::ZERO;
    config.trailing_logs = 1;
    let replica = Replica::start(config.clone()).await.unwrap();
    for number in 0..40 {
        propose(&replica, register(number, "web")).await;
    }
    eventually("a purge", || replica.cluster().first_log > Index(20)).await;
    replica.shutdown().await;
    TestDirectory { _directory: root, directory, config }
}

impl TestDirectory {
    fn snapshots(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.directory.join("snapshots")).unwrap();
        let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }

    async fn refusal(&self) -> ReplicaStartError {
        match Replica::start(self.config.clone()).await {
            Err(error) => error,
            Ok(replica) => panic!("it started with {} nodes", replica.state().records().count()),
        }
    }

    /// Expects startup to fail with an error that names the file.
    async fn refuses_naming(&self, file: &Path) {
        let error = self.refusal().await;
        assert!(error.to_string().contains(&*file.display().to_string()), "{} is not named: {error}", file.display());
        assert!(!matches!(error, ReplicaStartError::Consensus(_)), "{error}");
    }
}

/// Copies the directory of a running replica, as a kill would leave it.
fn copy_as_left(directory: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let copy = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_as_left(&entry.path(), &copy);
        } else {
            fs::copy(entry.path(), copy).unwrap();
        }
    }
}

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 0x40;
    fs::write(file, bytes).unwrap();
}

fn cut(file: &Path, length: u64) {
    fs::OpenOptions::new().write(true).open(file).unwrap().set_len(length).unwrap();
}

#[tokio::test]
async fn corrupt_log_fails_startup() {
    let data = data().await;
    let log = data.directory.join("log.redb");
    let whole = fs::read(&log).unwrap();
    let used: Vec<usize> = (0..whole.len()).filter(|at| whole[*at] != 0).collect();
    for part in 1..20 {
        let at = used[used.len() * part / 20];
        flip(&log, at);
        if let Ok(replica) = Replica::start(data.config.clone()).await {
            // Corruption of free space is harmless, and all data must then be intact.
            assert_eq!(replica.state().records().filter(is_node).count(), 40, "byte {at}");
            replica.shutdown().await;
        } else {
            data.refuses_naming(&log).await;
        }
        fs::write(&log, &whole).unwrap();
    }
}

fn is_node(record: &tribune_core::state::SnapshotRecord) -> bool {
    matches!(record, tribune_core::state::SnapshotRecord::Node(_))
}

#[tokio::test]
async fn truncated_log_fails_startup() {
    let data = data().await;
    let log = data.directory.join("log.redb");
    let whole = fs::read(&log).unwrap();
    for length in [0, 10, 4096, whole.len() as u64 / 2] {
        cut(&log, length);
        data.refuses_naming(&log).await;
        fs::write(&log, &whole).unwrap();
    }
}

#[tokio::test]
async fn restart_after_crash_requires_journal() {
    let mut data = data().await;
    let replica = Replica::start(data.config.clone()).await.unwrap();
    propose(&replica, register(100, "web")).await;
    let left = data.directory.with_file_name("left");
    copy_as_left(&data.directory, &left);
    replica.shutdown().await;

    data.config.storage = ReplicaStorage::Directory(left.clone());
    let journal = left.join("log.journal");
    let whole = fs::read(&journal).unwrap();
    fs::remove_file(&journal).unwrap();
    data.refuses_naming(&journal).await;
    fs::write(&journal, whole).unwrap();
    let replica = Replica::start(data.config.clone()).await.unwrap();
    assert!(holds(&replica.state(), 100));
    replica.shutdown().await;
}

/// A directory as `kill -9` leaves it, whose newest registration is 102 and is only in the journal.
async fn killed_with_three_new_entries() -> TestDirectory {
    let mut data = data().await;
    data.config.snapshot_threshold = 1_000_000;
    data.config.trailing_logs = 1_000_000;
    let replica = Replica::start(data.config.clone()).await.unwrap();
    for number in 100..=102 {
        propose(&replica, register(number, "web")).await;
    }
    let left = data.directory.with_file_name("left");
    copy_as_left(&data.directory, &left);
    replica.shutdown().await;
    data.config.storage = ReplicaStorage::Directory(left.clone());
    TestDirectory { directory: left, ..data }
}

/// One of these bits selects the current commit and has no checksum.
#[tokio::test]
async fn bit_flip_in_database_flags_never_rolls_back_commit() {
    const FLAGS_OFFSET: usize = 9;
    let data = killed_with_three_new_entries().await;
    let files = ["log.redb", "log.journal"].map(|name| data.directory.join(name));
    let read_files = || files.each_ref().map(|file| fs::read(file).unwrap());
    let whole = read_files();
    for bit in 0..8 {
        let mut damaged = whole.clone();
        damaged[0][FLAGS_OFFSET] ^= 1 << bit;
        files.iter().zip(&damaged).for_each(|(file, content)| fs::write(file, content).unwrap());
        match Replica::start(data.config.clone()).await {
            Ok(replica) => {
                assert!(holds(&replica.state(), 102), "bit {bit}");
                replica.shutdown().await;
            }
            Err(_) => {
                data.refuses_naming(&files[0]).await;
                assert!(read_files() == damaged, "bit {bit}: a rejected file was modified");
            }
        }
    }
}

#[tokio::test]
async fn foreign_or_outdated_files_fail_startup() {
    let data = killed_with_three_new_entries().await;
    let other = tempfile::tempdir().unwrap();
    let mut config = config(&ReplicaStorage::Directory(other.path().into()));
    config.server.id = "another".into();
    Replica::start(config).await.unwrap().shutdown().await;
    for name in ["log.redb", "log.journal"] {
        let file = data.directory.join(name);
        let whole = fs::read(&file).unwrap();
        fs::copy(other.path().join(name), &file).unwrap();
        data.refuses_naming(&file).await;
        fs::write(&file, whole).unwrap();
    }

    let log = data.directory.join("log.redb");
    let outdated = fs::read(&log).unwrap();
    Replica::start(data.config.clone()).await.unwrap().shutdown().await;
    fs::write(&log, outdated).unwrap();
    data.refuses_naming(&log).await;
}

#[tokio::test]
async fn corrupt_last_record_fails_startup_until_salvaged() {
    let data = killed_with_three_new_entries().await;
    let journal = data.directory.join("log.journal");
    let at = fs::read(&journal).unwrap().windows(8).rposition(|bytes| bytes == b"node-102").unwrap();
    flip(&journal, at);
    let damaged = fs::read(&journal).unwrap();
    data.refuses_naming(&journal).await;
    let servers = [data.config.server.clone()];
    let recover = |salvages| recover_membership(&data.directory, "dc1", SERVER, &servers, salvages);
    assert!(matches!(recover(false), Err(ReplicaStartError::DamagedJournal { .. })));
    recover(true).unwrap();
    assert!(fs::read(data.directory.join("log.journal.damaged")).unwrap() == damaged);
    let replica = Replica::start(data.config.clone()).await.unwrap();
    assert_eq!([101, 102].map(|number| holds(&replica.state(), number)), [true, false]);
    replica.shutdown().await;
}

#[tokio::test]
async fn missing_or_empty_log_fails_startup() {
    let data = data().await;
    let log = data.directory.join("log.redb");
    fs::remove_file(&log).unwrap();
    data.refuses_naming(&log).await;
    assert!(!log.exists());

    // A new and empty log in its place is no better.
    let other = tempfile::tempdir().unwrap();
    let fresh = Config { bootstrap: false, ..config(&ReplicaStorage::Directory(other.path().into())) };
    Replica::start(fresh).await.unwrap().shutdown().await;
    fs::copy(other.path().join("log.redb"), &log).unwrap();
    data.refuses_naming(&log).await;
}

#[tokio::test]
async fn missing_or_corrupt_identity_fails_startup() {
    let data = data().await;
    let identity = data.directory.join("identity");
    let whole = fs::read(&identity).unwrap();
    flip(&identity, 40);
    data.refuses_naming(&identity).await;
    cut(&identity, 12);
    data.refuses_naming(&identity).await;
    fs::remove_file(&identity).unwrap();
    data.refuses_naming(&identity).await;
    fs::write(&identity, whole).unwrap();
    Replica::start(data.config.clone()).await.unwrap().shutdown().await;
}

#[tokio::test]
async fn directory_of_another_server_is_rejected() {
    let data = data().await;
    let mut config = data.config.clone();
    config.server.id = "another".into();
    let error = Replica::start(config).await.unwrap_err();
    assert!(matches!(error, ReplicaStartError::OtherServer { .. }), "{error}");
}

#[tokio::test]
async fn locked_directory_is_rejected() {
    let data = data().await;
    let replica = Replica::start(data.config.clone()).await.unwrap();
    let error = data.refusal().await;
    assert!(matches!(error, ReplicaStartError::InUse { .. }), "{error}");
    replica.shutdown().await;
}

#[tokio::test]
async fn missing_or_corrupt_snapshot_fails_startup() {
    let data = data().await;
    let mut snapshots = data.snapshots();
    let newest = snapshots.pop().unwrap();
    // The older one ends before the log begins in most runs; without it that is certain.
    snapshots.into_iter().for_each(|older| fs::remove_file(older).unwrap());

    let whole = fs::read(&newest).unwrap();
    for part in 0..10 {
        flip(&newest, (whole.len() - 1) * part / 9);
        data.refuses_naming(&newest).await;
        fs::write(&newest, &whole).unwrap();
    }

    for part in 0..10 {
        cut(&newest, whole.len() as u64 * part / 10);
        data.refuses_naming(&newest).await;
        fs::write(&newest, &whole).unwrap();
    }

    for snapshot in data.snapshots() {
        fs::remove_file(snapshot).unwrap();
    }
    data.refuses_naming(&data.directory.join("snapshots")).await;
}

#[tokio::test]
async fn startup_falls_back_to_older_snapshot_if_log_covers_gap() {
    let mut data = data().await;
    // From now on nothing is purged.
    data.config.trailing_logs = 1_000_000;
    let replica = Replica::start(data.config.clone()).await.unwrap();
    for number in 100..160 {
        propose(&replica, register(number, "web")).await;
    }
    eventually("a snapshot", || replica.cluster().snapshot > Index(90)).await;
    let before: Vec<_> = replica.state().records().skip(1).collect();
    replica.shutdown().await;

    let newest = data.snapshots().pop().unwrap();
    cut(&newest, 100);
    let replica = Replica::start(data.config.clone()).await.unwrap();
    assert_eq!(replica.state().records().skip(1).collect::<Vec<_>>(), before);
    replica.shutdown().await;
}
