//! Throttles snapshot writes while clients are writing.
//!
//! A low thread priority is not enough: the snapshot shares the disk with the log, and caches or a core with the other
//! threads.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::disk_space::has_room_to_spare;
use crate::log::LogGrowth;

/// Number of records between clock checks.
const CLOCK_RECORDS: usize = 64;
/// Work time between pauses, long enough to make the overhead of sleeping negligible.
const WORK_TIME: Duration = Duration::from_millis(10);
/// Pause length as a multiple of the preceding work time. Without pauses, a large snapshot costs writers a quarter of
/// their rate. With them, it costs almost nothing, and takes two or three times as long.
const PAUSE_FACTOR: u32 = 3;
/// Maximum pause, which delays a shutdown.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The throttling state of one snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotPace<'a> {
    growth: LogGrowth,
    directory: &'a Path,
    /// When work resumed after the last pause.
    resumed: Instant,
    /// The log growth at the last pause decision.
    log_bytes: u64,
}

impl<'a> SnapshotPace<'a> {
    /// Creates a throttle for a snapshot that starts now in `directory`.
    pub(crate) fn new(growth: LogGrowth, directory: &'a Path) -> Self {
        Self { log_bytes: growth.written_bytes(), growth, directory, resumed: Instant::now() }
    }

    /// Inserts pauses between records. Advancing the iterator may block.
    pub(crate) fn slow_down<T>(mut self, records: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        records.enumerate().map(move |(number, record)| {
            if number.is_multiple_of(CLOCK_RECORDS) && self.resumed.elapsed() >= WORK_TIME {
                thread::sleep(self.pause_after(self.resumed.elapsed()));
                self.resumed = Instant::now();
            }
            record
        })
    }

    /// Returns the pause after `worked`. It is zero without concurrent writes. The log grows during a pause, so it is
    /// also zero if the log is already long or could use the space that the snapshot needs.
    fn pause_after(&mut self, worked: Duration) -> Duration {
        let before = std::mem::replace(&mut self.log_bytes, self.growth.written_bytes());
        let has_room = || has_room_to_spare(self.directory, self.growth.next_snapshot_bytes_max());
        if self.log_bytes > before && self.growth.is_short() && has_room() {
            worked.saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX)
        } else {
            Duration::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses in milliseconds, each after the log has grown by so many bytes during so many milliseconds of work.
    fn pauses<const N: usize>(last_snapshot_bytes: u64, steps: [(u64, u64); N]) -> [u128; N] {
        let growth = LogGrowth::default();
        let directory = tempfile::tempdir().unwrap();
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
    fn low_disk_space_disables_throttling() {
        assert_eq!(pauses(u64::MAX / 2, [(1, 10)]), [0]);
    }
}
