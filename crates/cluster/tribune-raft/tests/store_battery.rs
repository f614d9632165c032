//! openraft's own storage suite over our log, state machine and snapshots, in memory and on a disk.

use std::sync::Arc;
use std::time::Duration;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::blocking_pool::BlockingPool;
use crate::data_directory::RaftDataDirectory;
use crate::log::{LogDatabase, LogGrowth, LogOptions, LogStore};
use crate::snapshot::{SnapshotLocation, SnapshotStore};
use crate::state_hashes::StateHashes;
use crate::state_machine::StateMachine;
use crate::types::TypeConfig;

fn machine(location: SnapshotLocation) -> StateMachine {
    let snapshots = SnapshotStore::new(location, BlockingPool::Threads, Duration::ZERO, LogGrowth::default(), None);
    let hashes = Arc::new(StateHashes::new(1, BlockingPool::Threads));
    StateMachine::new(Arc::new(snapshots), hashes, BlockingPool::Threads)
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, StateMachine> for InMemory {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<TypeConfig>> {
        let disk = LogDatabase::in_memory().unwrap();
        Ok(((), LogStore::open(disk, BlockingPool::Threads).unwrap(), machine(SnapshotLocation::Nowhere)))
    }
}

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let location = tempfile::tempdir().unwrap();
        let opened = RaftDataDirectory::open(&location.path().join("raft"), LogOptions::new("server")).unwrap();
        let log = LogStore::start(opened.disk, opened.tail, BlockingPool::Threads).unwrap();
        Ok((location, log, machine(SnapshotLocation::Directory(opened.directory.snapshots_path()))))
    }
}

#[tokio::test]
async fn storage_suite_passes_in_memory() {
    Suite::test_all(InMemory).await.unwrap();
}

#[tokio::test]
async fn storage_suite_passes_on_disk() {
    Suite::test_all(OnDisk).await.unwrap();
}
