//! Write admission by free disk space.
//!
//! Writes are rejected before the disk is full, because a failed log write stops the replica. Each kind must leave a
//! certain amount free, so that the last space goes to what ends the shortage:
//!
//! | What is written | Leaves free |
//! |---|---|
//! | [`WritePriority::Data`] | The reserve, and room for the next snapshot |
//! | [`WritePriority::Discovery`] | The same, but at most [`RESERVE_BYTES_MAX`] |
//! | A snapshot | Half of the reserve |
//! | [`WritePriority::Relief`] | Three eighths of it |
//! | Entries that the leader has accepted | A quarter of it |
//! | Votes, and what a leader must write | Nothing |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tribune_core::WritePriority;
use tribune_core::quota::DISK_FACTOR;
use tribune_history::HistoryConfig;
use tribune_os::{FileSystemSpace, directory_bytes};

use crate::error::Error;
use crate::log::LogGrowth;

/// Reserve on large disks, enough for votes and the next snapshot of a typical datacenter.
const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// Divisor for the reserve on small disks. Space for the next snapshot is reserved in addition.
const RESERVE_PART: u64 = 16;
/// Time between two checks of the free disk space while there is enough.
const USAGE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Peak disk usage of an entry as a multiple of its size: pages are up to twice as large, and are rewritten before the
/// old ones are freed.
const WRITE_FACTOR: u64 = 4;
/// The room that compacting the log takes, as a multiple of its budget.
const COMPACTION_BUDGETS: u64 = 2;
/// The history takes at most the usable disk space divided by this.
pub(crate) const HISTORY_DISK_DIVISOR: u64 = 8;
/// The quota that other writers leave, as a percentage of the state. It keeps `tribune status` from warning.
const WANTED_QUOTA_PERCENT: u64 = 150;

/// The free space that other writers, such as the backup job, leave on a server's disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServerDiskNeeds {
    /// With less, the server would soon refuse writes.
    pub required_bytes: u64,
    /// With less, its quota would fall toward the size of its state.
    pub wanted_bytes: u64,
}

/// Tracks the free space on a data directory's disk.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    directory: PathBuf,
    growth: LogGrowth,
    seen: Mutex<DiskUsage>,
    /// Bytes reserved for proposals that are not written yet.
    in_flight: Arc<AtomicU64>,
    /// Whether a write has been refused since [`Self::take_refusal`].
    has_refused: AtomicBool,
}

/// Disk space that is reserved for a proposal until this is dropped.
#[derive(Debug)]
pub(crate) struct DiskReservation {
    bytes: u64,
    in_flight: Arc<AtomicU64>,
}

impl Drop for DiskReservation {
    fn drop(&mut self) {
        self.in_flight.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[derive(Debug, Clone, Copy)]
struct DiskUsage {
    at: Instant,
    /// Free bytes at the last check, minus reservations made since.
    available: u64,
    reserve: u64,
}

impl ServerDiskNeeds {
    /// Measures the needs of a server that has its data in `data_dir`, and a state of `state_bytes`. Blocks.
    pub fn measure(data_dir: &Path, state_bytes: u64) -> io::Result<Self> {
        let total = FileSystemSpace::read(data_dir)?.total_bytes;
        let required_bytes = reserve_bytes(total) / 4 * 5 + state_bytes;

        let history = HistoryConfig::default().bytes_max.min(total / HISTORY_DISK_DIVISOR);
        let usable = state_bytes * WANTED_QUOTA_PERCENT / 100 * DISK_FACTOR + history + reserve_bytes(total);
        let own = directory_bytes(data_dir).unwrap_or_default();
        Ok(Self { required_bytes, wanted_bytes: usable.saturating_sub(own).max(required_bytes) })
    }
}

impl DiskSpace {
    pub(crate) fn new(directory: PathBuf, growth: LogGrowth) -> Self {
        let seen = read_disk_usage(&directory);
        Self {
            directory,
            growth,
            seen: Mutex::new(seen),
            in_flight: Arc::default(),
            has_refused: AtomicBool::new(false),
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Reserves space for a client's entry beside a state of `state_bytes`. Fails if the disk is too full for its priority.
    pub(crate) fn reserve(
        &self,
        bytes: usize,
        priority: WritePriority,
        state_bytes: u64,
    ) -> Result<DiskReservation, Error> {
        // The log's growth overstates the next snapshot if keys are rewritten or deleted, or a restore is staged. Some of
        // it must count, because the log's file shrinks only if there is room to copy the entries that are retained.
        let upkeep_max = state_bytes + COMPACTION_BUDGETS * self.growth.budget();
        self.reserve_beside(bytes, priority, self.growth.next_snapshot_bytes_max().min(upkeep_max))
    }

    /// Reserves space for a step of a restore. The running state is about to be replaced, and needs no further snapshot.
    pub(crate) fn reserve_for_restore(&self, bytes: usize, priority: WritePriority) -> Result<DiskReservation, Error> {
        self.reserve_beside(bytes, priority, 0)
    }

    /// `upkeep_bytes` is the room for the next snapshot and compaction.
    fn reserve_beside(
        &self,
        bytes: usize,
        priority: WritePriority,
        upkeep_bytes: u64,
    ) -> Result<DiskReservation, Error> {
        let taken = bytes as u64 * WRITE_FACTOR;
        let mut seen = self.seen.lock();
        let needed = taken + required_bytes(seen.reserve, priority, upkeep_bytes);
        if seen.at.elapsed() >= USAGE_CHECK_INTERVAL || seen.available < needed {
            *seen = read_disk_usage(&self.directory);
            seen.available = seen.available.saturating_sub(self.in_flight.load(Ordering::Relaxed));
        }
        if seen.available < needed {
            // A reservation of nothing only asks whether the disk is full.
            self.has_refused.fetch_or(bytes > 0, Ordering::Relaxed);
            return Err(self.disk_full_error(seen.available, needed));
        }
        seen.available -= taken;
        self.in_flight.fetch_add(taken, Ordering::Relaxed);
        Ok(DiskReservation { bytes: taken, in_flight: self.in_flight.clone() })
    }

    /// Fails if there is no space for entries replicated from another server.
    pub(crate) fn check_for_entries(&self, bytes: usize) -> Result<(), Error> {
        let DiskUsage { available, reserve, .. } = read_disk_usage(&self.directory);
        let needed = reserve / 4 + bytes as u64 * WRITE_FACTOR;
        if available < needed {
            self.has_refused.store(true, Ordering::Relaxed);
            return Err(self.disk_full_error(available, needed));
        }
        Ok(())
    }

    /// Returns whether a write has been refused since the last call.
    pub(crate) fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Ordering::Relaxed)
    }

    /// Fails if writing `bytes` would leave too little space for the log.
    pub(crate) fn check_for_log(&self, bytes: u64) -> Result<(), Error> {
        let DiskUsage { available, reserve, .. } = read_disk_usage(&self.directory);
        let needed = reserve / 2 + bytes;
        if available < needed { Err(self.disk_full_error(available, needed)) } else { Ok(()) }
    }

    /// Returns the bytes by which the log may grow between snapshots: `wanted`, capped at a fraction of a small disk.
    pub(crate) fn log_budget(&self, wanted: u64) -> u64 {
        wanted.min(self.seen.lock().reserve.max(1))
    }

    fn disk_full_error(&self, available: u64, needed: u64) -> Error {
        Error::DiskFull { directory: self.directory.clone(), available, needed }
    }
}

/// Returns the space that other programs leave for the files in `directory`, without the reserve, or `None` if it cannot
/// be measured. Blocks.
///
/// A disk that is already full counts with its whole size. Its server is reported and takes no part in writes, and must
/// not stop the others from accepting them.
pub(crate) fn usable_bytes(directory: &Path) -> Option<u64> {
    // Files change during the scan. The smaller of two measurements keeps them from counting as both free and used.
    let before = FileSystemSpace::read(directory).ok()?;
    let own = directory_bytes(directory)?;
    let after = FileSystemSpace::read(directory).ok()?;
    let available = before.available_bytes.min(after.available_bytes);
    let reserve = reserve_bytes(after.total_bytes);
    let usable = if available < reserve { after.total_bytes } else { available + own };
    Some(usable.saturating_sub(reserve))
}

/// Fails if writing more of a snapshot would use space reserved for the log.
pub(crate) fn check_log_reserve(directory: &Path) -> io::Result<()> {
    let DiskUsage { available, reserve, .. } = read_disk_usage(directory);
    if available < reserve / 2 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

/// Returns whether `bytes` fit several times over in addition to the reserve.
pub(crate) fn has_room_to_spare(directory: &Path, bytes: u64) -> bool {
    let DiskUsage { available, reserve, .. } = read_disk_usage(directory);
    available.saturating_sub(reserve) / WRITE_FACTOR >= bytes
}

/// If the free space cannot be read, the disk counts as empty: the write itself will fail if it is full.
fn read_disk_usage(directory: &Path) -> DiskUsage {
    let (available, total) = match FileSystemSpace::read(directory) {
        Ok(space) => (space.available_bytes, space.total_bytes),
        Err(error) => {
            tracing::warn!(directory = %directory.display(), %error, "failed to read free disk space");
            (u64::MAX, u64::MAX)
        }
    };
    DiskUsage { at: Instant::now(), available, reserve: reserve_bytes(total) }
}

/// Returns the bytes that must remain free after a client write.
fn required_bytes(reserve: u64, priority: WritePriority, upkeep_bytes: u64) -> u64 {
    match priority {
        WritePriority::Data => reserve + upkeep_bytes,
        WritePriority::Discovery => (reserve + upkeep_bytes).min(RESERVE_BYTES_MAX),
        WritePriority::Relief => reserve / 8 * 3,
    }
}

fn reserve_bytes(total_bytes: u64) -> u64 {
    RESERVE_BYTES_MAX.min(total_bytes / RESERVE_PART)
}
