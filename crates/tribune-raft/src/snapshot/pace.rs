//! How fast a snapshot is written while clients write too.
//!
//! A low priority is not enough: the snapshot shares the disk with the log, and caches or a core with the other threads.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::disk_space::has_room_to_spare;
use crate::log::LogGrowth;

/// Records between two looks at the clock.
const CLOCK_RECORDS: usize = 64;
/// Work between two pauses: long enough that sleeping costs little beside it.
const WORK_TIME: Duration = Duration::from_millis(10);
/// A pause is so many times as long as the work before it. What that gives and costs is in MEASURED.md.
const PAUSE_FACTOR: u32 = 3;
/// Longest pause: a server that stops waits for it.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The pauses of one snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotPace<'a> {
    growth: LogGrowth,
    directory: &'a Path,
    /// When the work began that has had no pause yet.
    resumed: Instant,
    /// By how much the log had grown when a pause was last considered.
    log_bytes: u64,
}

impl<'a> SnapshotPace<'a> {
    /// For a snapshot that begins now in `directory`.
    pub(crate) fn new(growth: LogGrowth, directory: &'a Path) -> Self {
        Self { log_bytes: growth.written_bytes(), growth, directory, resumed: Instant::now() }
    }

    /// The same records, with pauses between them. Taking one blocks.
    pub(crate) fn slow_down<T>(mut self, records: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        records.enumerate().map(move |(number, record)| {
            if number.is_multiple_of(CLOCK_RECORDS) && self.resumed.elapsed() >= WORK_TIME {
                thread::sleep(self.pause_after(self.resumed.elapsed()));
                self.resumed = Instant::now();
            }
            record
        })
    }

    /// There is none when nobody writes. The log grows meanwhile, so there is none either when it is long already, or could
    /// take the space that the snapshot needs.
    fn pause_after(&mut self, worked: Duration) -> Duration {
        let before = std::mem::replace(&mut self.log_bytes, self.growth.written_bytes());
        let has_room = || has_room_to_spare(self.directory, self.growth.next_snapshot_bytes_max());
        match self.log_bytes > before && self.growth.is_short() && has_room() {
            true => worked.saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX),
            false => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses in milliseconds, each after the log has grown by so many bytes during so many milliseconds of work.
    fn pauses<const N: usize>(last_snapshot_bytes: u64, steps: [(u64, u64); N]) -> [u128; N] {
        let (growth, directory) = (LogGrowth::default(), tempfile::tempdir().unwrap());
        growth.set_snapshot_bytes(last_snapshot_bytes);
        let mut pace = SnapshotPace::new(growth.clone(), directory.path());
        steps.map(|(written, worked)| {
            growth.add_written(written);
            pace.pause_after(Duration::from_millis(worked)).as_millis()
        })
    }

    #[test]
    fn a_snapshot_pauses_while_clients_write_until_the_log_is_long() {
        assert_eq!(pauses(1000, [(0, 10), (1, 10), (0, 10), (498, 5000), (1, 10)]), [0, 30, 0, 200, 0]);
    }

    #[test]
    fn a_snapshot_for_which_the_disk_is_tight_does_not_pause() {
        assert_eq!(pauses(u64::MAX / 2, [(1, 10)]), [0]);
    }
}
