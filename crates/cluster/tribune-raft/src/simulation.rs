//! Support for simulating a datacenter: disks that lose unsynced writes, and seeded randomness.
//!
//! A replica on a simulated disk spawns no threads, so on a single-threaded runtime with paused time the seed
//! determines the order of events.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use redb::{BackendError, StorageBackend};

pub use crate::random::seed_randomness;

/// A simulated disk, shared between clones. It outlives the replicas that use it.
#[derive(Clone)]
pub struct SimulatedDisk(Arc<Mutex<DiskContent>>);

struct DiskContent {
    log: SimulatedFile,
    journal: SimulatedFile,
    /// Counts power cuts; a handle that was opened before the last one can no longer write.
    generation: u64,
    /// The snapshot and the cluster id are modeled as files that are replaced atomically.
    snapshot: Option<Vec<Bytes>>,
    cluster: Option<String>,
    fsync_latency: Arc<Mutex<Duration>>,
    rng: StdRng,
}

#[derive(Clone, Default)]
struct SimulatedFile {
    /// The content that is guaranteed to survive a power cut.
    durable: Vec<u8>,
    current: Vec<u8>,
    /// Writes since the last sync, in order.
    unsynced: Vec<DiskChange>,
    /// The byte ranges of the most recent writes, oldest first.
    recent_writes: VecDeque<Range<usize>>,
}

/// How many writes of a file count as recent: about one commit of the tables.
const RECENT_WRITES_MAX: usize = 8;

/// A file on a simulated disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimulatedFileKind {
    /// The log's tables.
    Tables,
    /// The log's journal.
    Journal,
    /// The newest snapshot.
    Snapshot,
}

impl SimulatedFileKind {
    /// All files.
    pub const ALL: [Self; 3] = [Self::Tables, Self::Journal, Self::Snapshot];
}

impl SimulatedFile {
    fn change(&mut self, change: DiskChange) {
        if let DiskChange::Write { offset, bytes } = &change {
            self.recent_writes.push_back(*offset..offset + bytes.len());
            if self.recent_writes.len() > RECENT_WRITES_MAX {
                self.recent_writes.pop_front();
            }
        }
        change.apply(&mut self.current);
        self.unsynced.push(change);
    }

    /// Flips a bit of a non-zero byte and returns its offset. Usually picks a recent write, because damage there is the
    /// hardest to tell from an interrupted write.
    fn flip_bit(&mut self, rng: &mut StdRng) -> Option<usize> {
        let range = match self.recent_writes.iter().choose(rng) {
            Some(recent) if rng.random_range(0..4) > 0 => recent.clone(),
            _ => 0..self.durable.len(),
        };
        let offset = range.filter(|at| self.durable.get(*at).is_some_and(|byte| *byte != 0)).choose(rng)?;
        self.durable[offset] ^= 1 << rng.random_range(0..8);
        self.current = self.durable.clone();
        Some(offset)
    }

    fn cut_power(&mut self, rng: &mut StdRng) {
        for change in self.unsynced.drain(..) {
            // Length changes are always applied, so a write that survives beyond lost ones leaves a hole in the file.
            if matches!(change, DiskChange::Length(_)) || rng.random() {
                change.apply(&mut self.durable);
            }
        }
        self.current = self.durable.clone();
    }
}

#[derive(Clone)]
enum DiskChange {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

impl DiskChange {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Length(length) => content.resize(*length, 0),
            Self::Write { offset, bytes } => {
                let end = offset + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*offset..end].copy_from_slice(bytes);
            }
        }
    }
}

impl PartialEq for SimulatedDisk {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SimulatedDisk {}

impl std::fmt::Debug for SimulatedDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimulatedDisk")
    }
}

impl SimulatedDisk {
    /// Creates an empty disk.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(DiskContent {
            log: SimulatedFile::default(),
            journal: SimulatedFile::default(),
            generation: 0,
            snapshot: None,
            cluster: None,
            fsync_latency: Arc::default(),
            rng: StdRng::seed_from_u64(seed),
        })))
    }

    /// Adds this time to each later fsync of the log.
    pub fn set_fsync_latency(&self, latency: Duration) {
        *self.0.lock().fsync_latency.lock() = latency;
    }

    /// Cuts the power: any unsynced write may be lost, and open handles can no longer write.
    pub fn cut_power(&self) {
        let mut disk = self.0.lock();
        let disk = &mut *disk;
        disk.generation += 1;
        disk.log.cut_power(&mut disk.rng);
        disk.journal.cut_power(&mut disk.rng);
    }

    /// Returns a separate disk with the same content, like a backup.
    pub fn copy(&self) -> Self {
        let DiskContent { log, journal, snapshot, cluster, rng, .. } = &mut *self.0.lock();
        let log = log.clone();
        let journal = journal.clone();
        let snapshot = snapshot.clone();
        let cluster = cluster.clone();
        let rng = StdRng::seed_from_u64(rng.random());
        Self(Arc::new(Mutex::new(DiskContent {
            log,
            journal,
            generation: 0,
            snapshot,
            cluster,
            fsync_latency: Arc::default(),
            rng,
        })))
    }

    /// Removes everything from the disk. No replica may be running on it.
    pub fn erase(&self) {
        let mut content = self.0.lock();
        (content.log, content.journal) = Default::default();
        content.snapshot = None;
        content.cluster = None;
    }

    /// Flips one random bit of a file and returns the byte's offset, or `None` if the file is empty. No replica may be
    /// running on the disk.
    pub fn flip_bit(&self, file: SimulatedFileKind) -> Option<usize> {
        let DiskContent { log, journal, snapshot, rng, .. } = &mut *self.0.lock();
        match file {
            SimulatedFileKind::Tables => log.flip_bit(rng),
            SimulatedFileKind::Journal => journal.flip_bit(rng),
            SimulatedFileKind::Snapshot => {
                let mut bytes = snapshot.as_ref()?.concat();
                let offset = rng.random_range(0..bytes.len());
                bytes[offset] ^= 1 << rng.random_range(0..8);
                *snapshot = Some(vec![bytes.into()]);
                Some(offset)
            }
        }
    }

    pub(crate) fn open(&self) -> OpenedSimulatedDisk {
        let generation = self.0.lock().generation;
        OpenedSimulatedDisk { disk: self.clone(), generation }
    }
}

/// The file with the log's tables, or with its journal, on a simulated disk.
#[derive(Debug, Clone)]
pub(crate) struct OpenedSimulatedFile {
    disk: OpenedSimulatedDisk,
    is_journal: bool,
}

/// A handle to the disk, valid until the next power cut.
#[derive(Debug, Clone)]
pub(crate) struct OpenedSimulatedDisk {
    disk: SimulatedDisk,
    generation: u64,
}

impl OpenedSimulatedDisk {
    fn with_content<T>(&self, work: impl FnOnce(&mut DiskContent) -> Result<T, io::Error>) -> Result<T, io::Error> {
        let mut disk = self.disk.0.lock();
        if disk.generation != self.generation {
            return Err(io::Error::other("the power was cut"));
        }
        work(&mut disk)
    }

    /// The log's tables.
    pub(crate) fn log(&self) -> OpenedSimulatedFile {
        OpenedSimulatedFile { disk: self.clone(), is_journal: false }
    }

    /// The log's journal.
    pub(crate) fn journal(&self) -> OpenedSimulatedFile {
        OpenedSimulatedFile { disk: self.clone(), is_journal: true }
    }

    pub(crate) fn fsync_latency(&self) -> Arc<Mutex<Duration>> {
        self.disk.0.lock().fsync_latency.clone()
    }

    pub(crate) fn snapshot(&self) -> Option<Vec<Bytes>> {
        self.disk.0.lock().snapshot.clone()
    }

    pub(crate) fn store_snapshot(&self, chunks: Vec<Bytes>) -> Result<(), io::Error> {
        self.with_content(|disk| {
            disk.snapshot = Some(chunks);
            Ok(())
        })
    }

    pub(crate) fn cluster(&self) -> Option<String> {
        self.disk.0.lock().cluster.clone()
    }

    pub(crate) fn store_cluster(&self, cluster: &str) -> Result<(), io::Error> {
        self.with_content(|disk| {
            disk.cluster = Some(cluster.to_owned());
            Ok(())
        })
    }
}

impl OpenedSimulatedFile {
    fn with_file<T>(&self, work: impl FnOnce(&mut SimulatedFile) -> Result<T, io::Error>) -> Result<T, BackendError> {
        Ok(self.disk.with_content(|disk| work(if self.is_journal { &mut disk.journal } else { &mut disk.log }))?)
    }
}

impl StorageBackend for OpenedSimulatedFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.with_file(|file| Ok(file.current.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.with_file(|file| {
            let from = offset as usize;
            let range = file.current.get(from..from + out.len());
            out.copy_from_slice(range.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.with_file(|file| {
            file.change(DiskChange::Length(len as usize));
            Ok(())
        })
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.with_file(|file| {
            for change in file.unsynced.drain(..) {
                change.apply(&mut file.durable);
            }
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.with_file(|file| {
            file.change(DiskChange::Write { offset: offset as usize, bytes: data.to_vec() });
            Ok(())
        })
    }
}
