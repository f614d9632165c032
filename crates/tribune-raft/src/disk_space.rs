//! Limits what may be written: by memory for pending proposals, and by free disk space.
//!
//! Writes are refused before the disk is full, for a log that cannot be written ends the replica:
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

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::error::Error;
use crate::log::LogGrowth;

/// Kept free on large disks: votes, and the next snapshot of a usual datacenter.
const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// Of small disks this fraction is kept free, and space for the next snapshot besides.
const RESERVE_PART: u64 = 16;
/// Time between two checks of the free disk space while there is enough.
const USAGE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How much of the disk an entry may take for a moment: pages are twice as long at most, and are written anew before
/// the old ones are free.
const WRITE_FACTOR: u64 = 4;

/// What a proposal holds until its outcome is known: permits that bound the memory, and reserved disk space if there is
/// a disk.
#[derive(Debug)]
pub(crate) struct WritePermit {
    pub(crate) _share: OwnedSemaphorePermit,
    pub(crate) _reservation: Option<DiskReservation>,
}

/// The disk under a data directory.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    directory: PathBuf,
    growth: LogGrowth,
    seen: Mutex<DiskUsage>,
    /// Bytes reserved for proposals that are not written yet.
    under_way: Arc<AtomicU64>,
}

/// Disk space that is reserved for a proposal until this is dropped.
#[derive(Debug)]
pub(crate) struct DiskReservation {
    bytes: u64,
    under_way: Arc<AtomicU64>,
}

impl Drop for DiskReservation {
    fn drop(&mut self) {
        self.under_way.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[derive(Debug, Clone, Copy)]
struct DiskUsage {
    at: Instant,
    /// Bytes that were free then, less what has been reserved since.
    available: u64,
    reserve: u64,
}

impl DiskSpace {
    pub(crate) fn new(directory: PathBuf, growth: LogGrowth) -> Self {
        let seen = read_disk_usage(&directory);
        Self { directory, growth, seen: Mutex::new(seen), under_way: Arc::default() }
    }

    /// Reserves space for a client's entry, or refuses when the disk is nearly full.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<DiskReservation, Error> {
        let taken = bytes as u64 * WRITE_FACTOR;
        let mut seen = self.seen.lock();
        if seen.at.elapsed() >= USAGE_CHECK_INTERVAL || seen.available < taken + self.required_bytes(&seen) {
            *seen = read_disk_usage(&self.directory);
            seen.available = seen.available.saturating_sub(self.under_way.load(Ordering::Relaxed));
        }
        let needed = taken + self.required_bytes(&seen);
        if seen.available < needed {
            return Err(self.disk_full_error(seen.available, needed));
        }
        seen.available -= taken;
        self.under_way.fetch_add(taken, Ordering::Relaxed);
        Ok(DiskReservation { bytes: taken, under_way: self.under_way.clone() })
    }

    /// Refuses when there is no space for entries that another server sends.
    pub(crate) fn check_for_entries(&self, bytes: usize) -> Result<(), Error> {
        self.check_for_log(bytes as u64 * WRITE_FACTOR)
    }

    /// Refuses when so many bytes would leave the log too little.
    pub(crate) fn check_for_log(&self, bytes: u64) -> Result<(), Error> {
        let DiskUsage { available, reserve, .. } = read_disk_usage(&self.directory);
        let needed = reserve / 2 + bytes;
        if available < needed { Err(self.disk_full_error(available, needed)) } else { Ok(()) }
    }

    /// Bytes by which the log may grow between two snapshots: a fraction of small disks, `wanted` on others.
    pub(crate) fn log_budget(&self, wanted: u64) -> u64 {
        wanted.min(self.seen.lock().reserve.max(1))
    }

    /// What must stay free when a client has written.
    fn required_bytes(&self, seen: &DiskUsage) -> u64 {
        (seen.reserve + self.growth.next_snapshot_bytes_max()).min(RESERVE_BYTES_MAX)
    }

    fn disk_full_error(&self, available: u64, needed: u64) -> Error {
        Error::DiskFull { directory: self.directory.clone(), available, needed }
    }
}

/// Refuses to write more of a snapshot that would take the space that the log needs.
pub(crate) fn check_log_reserve(directory: &Path) -> io::Result<()> {
    let DiskUsage { available, reserve, .. } = read_disk_usage(directory);
    if available < reserve / 2 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

/// Whether so many bytes fit several times, besides the reserve.
pub(crate) fn has_room_to_spare(directory: &Path, bytes: u64) -> bool {
    let DiskUsage { available, reserve, .. } = read_disk_usage(directory);
    available.saturating_sub(reserve) / WRITE_FACTOR >= bytes
}

/// If the free space cannot be read, the disk counts as empty: the write itself will fail if it is full.
fn read_disk_usage(directory: &Path) -> DiskUsage {
    let (available, total) = match statvfs(directory) {
        Ok(disk) => {
            let block = disk.fragment_size();
            (disk.blocks_available() * block, disk.blocks() * block)
        }
        Err(error) => {
            tracing::warn!(directory = %directory.display(), %error, "cannot read how much disk space is free");
            (u64::MAX, u64::MAX)
        }
    };
    DiskUsage { at: Instant::now(), available, reserve: RESERVE_BYTES_MAX.min(total / RESERVE_PART) }
}
