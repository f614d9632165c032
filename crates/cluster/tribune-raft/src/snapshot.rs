//! A replica's snapshots: scheduling, building them in the background, and retaining the newest.
//!
//! A snapshot is a cheap clone of the state. With a disk, it is also written to a file (see [`file`]) on a dedicated
//! thread. The newest is also held in memory, where it shares most of its data with the current state.

pub(crate) mod file;
pub(crate) mod incoming;
pub(crate) mod outgoing;
pub(crate) mod reception;
mod throttle;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use openraft::RaftSnapshotBuilder;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tribune_core::State;

use crate::blocking_pool::BlockingPool;
use crate::disk_space::has_room_to_spare;
use crate::log::LogGrowth;
use crate::types::{Snapshot, SnapshotMeta, TypeConfig};

use file::Chunks;
use reception::ReceptionOutcome;
use throttle::SnapshotPace;

/// A state must shrink by at least the log's budget divided by this to be worth a snapshot.
const SHRINK_BUDGET_DIVISOR: u64 = 8;

/// Stores the newest snapshot, in memory and on disk.
#[derive(Debug)]
pub(crate) struct SnapshotStore {
    location: SnapshotLocation,
    offload: BlockingPool,
    interval: Duration,
    growth: LogGrowth,
    newest: Mutex<NewestSnapshot>,
    /// Serializes snapshot writes. Held by the writing thread, which may outlive the caller.
    writing: Arc<tokio::sync::Mutex<()>>,
    /// Serializes snapshot receptions, separately from writes because the sender controls their duration. Held until
    /// the snapshot is installed.
    receiving: Arc<tokio::sync::Mutex<()>>,
    /// The received snapshot that is on disk awaiting installation, if any. Locked only by threads that may block.
    received: Arc<Mutex<Option<SnapshotMeta>>>,
    is_abandoned: Arc<AtomicBool>,
}

/// Where snapshots are persisted.
#[derive(Debug, Clone)]
pub(crate) enum SnapshotLocation {
    Nowhere,
    /// As files in this directory.
    Directory(PathBuf),
    #[cfg(feature = "testing")]
    Simulated(crate::simulation::OpenedSimulatedDisk),
}

impl SnapshotLocation {
    /// Writes a snapshot durably. Blocks.
    fn write_snapshot(
        &self,
        meta: &SnapshotMeta,
        state: &State,
        growth: LogGrowth,
        is_abandoned: &AtomicBool,
    ) -> Result<(), io::Error> {
        match self {
            Self::Nowhere => Ok(()),
            Self::Directory(directory) => {
                // The older snapshot is only a spare, and must not take the room for the next one.
                if !has_room_to_spare(directory, state.size().total()) {
                    file::remove_spare_snapshots(directory, is_abandoned)?;
                }
                let records = SnapshotPace::new(growth, directory).slow_down(state.records());
                file::write_snapshot(directory, meta, records, is_abandoned)
            }
            #[cfg(feature = "testing")]
            Self::Simulated(disk) => disk.store_snapshot(file::encode_chunks(meta, state.records())?),
        }
    }

    /// The size of a snapshot's file.
    pub(crate) fn snapshot_bytes(&self, meta: &SnapshotMeta) -> u64 {
        match self {
            Self::Directory(directory) => {
                std::fs::metadata(file::snapshot_path(directory, meta)).map_or(0, |file| file.len())
            }
            _ => 0,
        }
    }
}

/// A snapshot that a leader has sent.
#[derive(Debug)]
pub(crate) struct ReceivedSnapshot {
    pub(crate) snapshot: Snapshot,
    /// Whether it is already on disk. Otherwise storing it needs disk space.
    pub(crate) is_written: bool,
    /// Prevents the next reception from overwriting its file.
    pub(crate) guard: OwnedMutexGuard<()>,
}

#[derive(Debug)]
struct NewestSnapshot {
    snapshot: Option<Snapshot>,
    /// When the last snapshot was started, regardless of its outcome.
    started: Option<Instant>,
    /// Whether the next one is due regardless of the interval and of the log's growth.
    is_forced: bool,
}

impl SnapshotStore {
    /// Creates a store with `snapshot`, which was read from disk.
    pub(crate) fn new(
        location: SnapshotLocation,
        offload: BlockingPool,
        interval: Duration,
        growth: LogGrowth,
        snapshot: Option<Snapshot>,
    ) -> Self {
        Self {
            location,
            offload,
            interval,
            growth,
            newest: Mutex::new(NewestSnapshot { snapshot, started: None, is_forced: false }),
            writing: Arc::default(),
            receiving: Arc::default(),
            received: Arc::default(),
            is_abandoned: Arc::default(),
        }
    }

    /// Returns where snapshots are persisted.
    pub(crate) fn location(&self) -> &SnapshotLocation {
        &self.location
    }

    /// Returns whether a snapshot is due: it was forced, the log has exceeded its budget, or the interval has elapsed
    /// and the log has grown enough to justify one.
    pub(crate) fn is_due(&self) -> bool {
        let is_old = || self.newest.lock().started.is_none_or(|started| started.elapsed() >= self.interval);
        let is_forced = self.newest.lock().is_forced;
        is_forced || self.growth.is_exceeded() || (self.growth.is_worth_snapshot() && is_old())
    }

    /// Makes the next snapshot due at once.
    pub(crate) fn make_due(&self) {
        self.newest.lock().is_forced = true;
    }

    /// Makes the next snapshot due, and returns `true`, if `state` is less than half as large as the newest. Until then,
    /// what was deleted still takes memory and disk space.
    pub(crate) fn make_due_if_shrunk(&self, state: &State) -> bool {
        // A snapshot that has failed is repeated after the interval.
        if self.growth.is_snapshot_unfinished() {
            return false;
        }
        let Some(newest) = self.newest_snapshot() else { return false };
        let bytes_max = 2 * state.size().total() + self.growth.budget() / SHRINK_BUDGET_DIVISOR;
        let has_shrunk = newest.snapshot.size().total() > bytes_max;
        if has_shrunk {
            self.make_due();
        }
        has_shrunk
    }

    /// Removes every file of a snapshot that ends before the log position `index`. A newer one must exist.
    pub(crate) async fn remove_before(&self, index: u64) -> Result<(), io::Error> {
        let SnapshotLocation::Directory(directory) = self.location.clone() else { return Ok(()) };
        self.discard_received().await;
        let writing = self.acquire_lock(&self.writing).await?;
        let is_abandoned = self.is_abandoned.clone();
        let remove = move || (file::remove_snapshots_before(&directory, index, &is_abandoned), writing);
        self.offload.run_blocking(remove).await?.0
    }

    /// The newest snapshot.
    pub(crate) fn newest_snapshot(&self) -> Option<Snapshot> {
        self.newest.lock().snapshot.clone()
    }

    /// Decodes and verifies a snapshot that a leader sends, and writes its bytes to the disk meanwhile, so that
    /// [`Self::store_newest`] need not encode it again.
    async fn receive(&self, [decoded, hashed, written]: [Chunks; 3]) -> ReceptionOutcome {
        let guard = self.acquire_lock(&self.receiving).await?;
        let location = self.location.clone();
        let received = self.received.clone();
        let is_abandoned = self.is_abandoned.clone();
        let receive = move || {
            let decode = || file::decode_arriving_chunks([decoded, hashed]);
            let SnapshotLocation::Directory(directory) = location else {
                return decode().map(|snapshot| ReceivedSnapshot { snapshot, is_written: false, guard });
            };
            *received.lock() = None;
            let (decoded, is_written) = thread::scope(|scope| {
                let written = scope.spawn(|| file::write_received(&directory, written, &is_abandoned));
                // A write error is reported later, when the snapshot is stored.
                (decode(), matches!(written.join(), Ok(Ok(()))))
            });
            match &decoded {
                Ok(snapshot) if is_written => *received.lock() = Some(snapshot.meta.clone()),
                _ => file::remove_received(&directory, &is_abandoned),
            }
            decoded.map(|snapshot| ReceivedSnapshot { snapshot, is_written, guard })
        };
        self.offload.run_blocking(receive).await
    }

    /// Removes a snapshot that was received but not stored, including one from before a restart. Leaves a snapshot that
    /// is still being received or installed.
    pub(crate) async fn discard_received(&self) {
        let SnapshotLocation::Directory(directory) = self.location.clone() else { return };
        let Ok(guard) = self.receiving.clone().try_lock_owned() else { return };
        if self.is_abandoned.load(Ordering::Relaxed) {
            return;
        }
        let received = self.received.clone();
        let is_abandoned = self.is_abandoned.clone();
        let discard = move || {
            *received.lock() = None;
            file::remove_received(&directory, &is_abandoned);
            drop(guard);
        };
        // The closure cannot panic.
        let _ = self.offload.run_blocking(discard).await;
    }

    /// Acquires `lock`. Fails once writing is abandoned, because the directory may belong to another replica by then.
    async fn acquire_lock(&self, lock: &Arc<tokio::sync::Mutex<()>>) -> Result<OwnedMutexGuard<()>, io::Error> {
        let guard = lock.clone().lock_owned().await;
        if self.is_abandoned.load(Ordering::Relaxed) { Err(file::abandoned_error()) } else { Ok(guard) }
    }

    /// Persists a snapshot and makes it the newest. Ignores one that is older than the current newest.
    pub(crate) async fn store_newest(&self, meta: SnapshotMeta, state: Arc<State>) -> Result<(), io::Error> {
        let requested_at = Instant::now();
        let writing = self.acquire_lock(&self.writing).await?;
        self.newest.lock().started = Some(Instant::now());
        self.newest.lock().is_forced = false;
        if self.newest_snapshot().is_some_and(|newest| newest.meta.last_log_id >= meta.last_log_id) {
            return Ok(());
        }

        self.growth.start_snapshot(meta.last_log_id.map_or(0, |last| last.index));
        let location = self.location.clone();
        let written = (meta.clone(), state.clone());
        metrics::histogram!("raft.snapshot.create").record(requested_at.elapsed().as_secs_f64() * 1e3);

        let started = Instant::now();
        let received = self.received.clone();
        let is_abandoned = self.is_abandoned.clone();
        let growth = self.growth.clone();
        let write = move || {
            let mut received = received.lock();
            if let SnapshotLocation::Directory(directory) = &location
                && received.take_if(|received| *received == written.0).is_some()
            {
                return (file::finish_received(directory, &written.0, &is_abandoned), writing);
            }
            drop(received);
            (location.write_snapshot(&written.0, &written.1, growth, &is_abandoned), writing)
        };

        let (outcome, _one_at_a_time) = self.offload.run_in_background(write).await?;
        outcome?;
        let elapsed = started.elapsed().as_secs_f64() * 1e3;
        metrics::histogram!("raft.snapshot.persist").record(elapsed);
        metrics::histogram!("fsm.persist").record(elapsed);
        self.growth.set_snapshot_bytes(self.location.snapshot_bytes(&meta));
        self.newest.lock().snapshot = Some(Snapshot { meta, snapshot: state });
        Ok(())
    }

    /// Aborts the write in progress and prevents new ones. The future waits for that, because another replica may start
    /// in the same directory.
    pub(crate) fn abandon_writing(&self) -> impl Future<Output = ()> {
        self.is_abandoned.store(true, Ordering::Relaxed);
        async { drop((self.receiving.lock().await, self.writing.lock().await)) }
    }
}

/// Builds a snapshot of the state captured at its creation.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: Arc<State>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Arc<State>;

    /// A failed write, such as on a full disk, does not stop the replica: the log is retained, the previous snapshot
    /// remains the newest, and the next attempt follows after the snapshot interval.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let started = Instant::now();
        if let Err(error) = self.snapshots.store_newest(self.meta.clone(), self.state.clone()).await
            && !self.snapshots.is_abandoned.load(Ordering::Relaxed)
        {
            tracing::error!(%error, "failed to write snapshot; the log grows until one succeeds, check the free disk space");
            metrics::counter!("raft.snapshot.failed").increment(1);
        }
        metrics::histogram!("raft.snapshot.takeSnapshot").record(started.elapsed().as_secs_f64() * 1e3);
        let nothing = || Snapshot { meta: SnapshotMeta::default(), snapshot: Arc::default() };
        Ok(self.snapshots.newest_snapshot().unwrap_or_else(nothing))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use tribune_core::Index;

    use super::reception::SnapshotReception;
    use super::*;
    use crate::types::log_id;

    /// Startup restores the newest snapshot. If that were not recorded, the log before it would grow with every
    /// restart.
    #[tokio::test]
    async fn restoring_newest_snapshot_keeps_log_growth() {
        const SINCE: u64 = 70;
        let growth = LogGrowth::default();
        growth.start_tracking(100, 0, SINCE);
        let meta = SnapshotMeta { last_log_id: Some(log_id(1, 5)), ..SnapshotMeta::default() };
        let newest = Snapshot { meta: meta.clone(), snapshot: Arc::default() };
        let location = SnapshotLocation::Nowhere;
        let offload = BlockingPool::Inline;
        let snapshots = SnapshotStore::new(location, offload, Duration::ZERO, growth.clone(), Some(newest));
        snapshots.store_newest(meta, Arc::default()).await.unwrap();
        assert_eq!(growth.next_snapshot_bytes_max(), SINCE);
    }

    fn store_in(directory: &Path) -> Arc<SnapshotStore> {
        let location = SnapshotLocation::Directory(directory.to_owned());
        Arc::new(SnapshotStore::new(location, BlockingPool::Threads, Duration::ZERO, LogGrowth::default(), None))
    }

    /// Byte by byte, so that a chunk ends in every place.
    async fn receive(snapshots: &Arc<SnapshotStore>, chunks: Vec<Bytes>) -> ReceptionOutcome {
        let reception = SnapshotReception::begin(snapshots.clone());
        chunks.concat().into_iter().for_each(|byte| reception.add_chunk(&vec![byte].into()));
        reception.finish().await
    }

    /// Returns a snapshot whose state encodes its position, and the chunks in which it is sent.
    fn sent(position: u64) -> (Snapshot, Vec<Bytes>) {
        let meta = SnapshotMeta { last_log_id: Some(log_id(1, position)), ..SnapshotMeta::default() };
        let mut state = State::default();
        state.advance_index(Index(position));
        let chunks = file::encode_chunks(&meta, state.records()).unwrap();
        (Snapshot { meta, snapshot: state.into() }, chunks)
    }

    /// The indexes of the states in all files, rising.
    fn stored(directory: &Path) -> Vec<u64> {
        let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let mut found: Vec<_> = files.map(|path| file::read_snapshot(&path).unwrap().snapshot.index().0).collect();
        found.sort_unstable();
        found
    }

    #[tokio::test]
    async fn received_snapshot_is_stored_without_reencoding() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = store_in(directory.path());
        let received = receive(&snapshots, sent(5).1).await.unwrap().unwrap().snapshot;
        assert!(file::list_snapshots(directory.path()).unwrap().is_empty());
        snapshots.store_newest(received.meta, Arc::default()).await.unwrap();
        snapshots.discard_received().await;
        assert_eq!(stored(directory.path()), [5]);
    }

    #[tokio::test]
    async fn corrupt_or_discarded_snapshot_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = store_in(directory.path());
        assert!(receive(&snapshots, vec![sent(5).1[0].slice(1..)]).await.unwrap().is_err());
        assert_eq!(stored(directory.path()), [0; 0]);
        receive(&snapshots, sent(5).1).await.unwrap().unwrap();
        snapshots.discard_received().await;
        assert_eq!(stored(directory.path()), [0; 0]);
    }

    #[tokio::test]
    async fn stalled_transfer_blocks_no_snapshot_and_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = store_in(directory.path());
        let reception = SnapshotReception::begin(snapshots.clone());
        let own = sent(3).0;
        reception.add_chunk(&sent(5).1[0].slice(..20));

        let store_beside = async {
            while std::fs::read_dir(directory.path()).unwrap().count() == 0 {
                tokio::task::yield_now().await;
            }
            snapshots.discard_received().await;
            snapshots.store_newest(own.meta, own.snapshot).await.unwrap();
        };

        tokio::time::timeout(Duration::from_secs(60), store_beside).await.unwrap();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
        drop(reception);
        snapshots.abandon_writing().await;
        assert_eq!(stored(directory.path()), [3]);
    }

    #[tokio::test]
    async fn only_new_store_discards_files_of_abandoned_store() {
        let directory = tempfile::tempdir().unwrap();
        let earlier = store_in(directory.path());
        receive(&earlier, sent(5).1).await.unwrap().unwrap();
        earlier.abandon_writing().await;
        assert!(receive(&earlier, sent(7).1).await.is_err());
        earlier.discard_received().await;
        assert_eq!(stored(directory.path()), [5]);
        store_in(directory.path()).discard_received().await;
        assert_eq!(stored(directory.path()), [0; 0]);
    }

    #[tokio::test]
    async fn interleaved_writes_do_not_replace_received_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = store_in(directory.path());
        let store = async |Snapshot { meta, snapshot }| snapshots.store_newest(meta, snapshot).await.unwrap();
        let received = receive(&snapshots, sent(5).1).await.unwrap().unwrap().snapshot;
        store(sent(3).0).await;
        store(received).await;
        assert_eq!(stored(directory.path()), [3, 5]);
        let received = receive(&snapshots, sent(7).1).await.unwrap().unwrap().snapshot;
        assert!(receive(&snapshots, vec![Bytes::from("damaged")]).await.unwrap().is_err());
        store(received).await;
        assert_eq!(stored(directory.path()), [5, 7]);
    }
}
