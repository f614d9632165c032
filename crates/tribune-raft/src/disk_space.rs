//! Write admission by memory for pending proposals and by free disk space.
//!
//! Writes are rejected before the disk is full, because a failed log write stops the replica:
//!
//! ```text
//!   free ──── clients' writes are accepted ─── reserve and next snapshot ──── half the reserve ──── 0
//!                                              only other servers' entries    only votes and what a leader must
//!                                              and snapshots are written      write are written
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tribune_os::FileSystemSpace;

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

/// Resources that a proposal holds until its outcome is known: memory permits and, if there is a disk, reserved space.
#[derive(Debug)]
pub(crate) struct WritePermit {
    pub(crate) _share: OwnedSemaphorePermit,
    pub(crate) _reservation: Option<DiskReservation>,
}

/// Tracks the free space on a data directory's disk.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    directory: PathBuf,
    growth: LogGrowth,
    seen: Mutex<DiskUsage>,
    /// Bytes reserved for proposals that are not written yet.
    in_flight: Arc<AtomicU64>,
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

impl DiskSpace {
    pub(crate) fn new(directory: PathBuf, growth: LogGrowth) -> Self {
        let seen = read_disk_usage(&directory);
        Self { directory, growth, seen: Mutex::new(seen), in_flight: Arc::default() }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Reserves space for a client's entry. Fails if the disk is nearly full.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<DiskReservation, Error> {
        let taken = bytes as u64 * WRITE_FACTOR;
        let mut seen = self.seen.lock();
        if seen.at.elapsed() >= USAGE_CHECK_INTERVAL || seen.available < taken + self.required_bytes(&seen) {
            *seen = read_disk_usage(&self.directory);
            seen.available = seen.available.saturating_sub(self.in_flight.load(Ordering::Relaxed));
        }
        let needed = taken + self.required_bytes(&seen);
        if seen.available < needed {
            return Err(self.disk_full_error(seen.available, needed));
        }
        seen.available -= taken;
        self.in_flight.fetch_add(taken, Ordering::Relaxed);
        Ok(DiskReservation { bytes: taken, in_flight: self.in_flight.clone() })
    }

    /// Fails if there is no space for entries replicated from another server.
    pub(crate) fn check_for_entries(&self, bytes: usize) -> Result<(), Error> {
        self.check_for_log(bytes as u64 * WRITE_FACTOR)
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

    /// Returns the bytes that must remain free after a client write.
    fn required_bytes(&self, seen: &DiskUsage) -> u64 {
        (seen.reserve + self.growth.next_snapshot_bytes_max()).min(RESERVE_BYTES_MAX)
    }

    fn disk_full_error(&self, available: u64, needed: u64) -> Error {
        Error::DiskFull { directory: self.directory.clone(), available, needed }
    }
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

/// Returns the free space that other writers must leave on a data disk, given the size of an uncompressed snapshot.
pub fn disk_reserve_bytes(total_bytes: u64, snapshot_bytes: u64) -> u64 {
    2 * snapshot_bytes + (total_bytes / 8).min(512 << 20)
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
    DiskUsage { at: Instant::now(), available, reserve: RESERVE_BYTES_MAX.min(total / RESERVE_PART) }
}
