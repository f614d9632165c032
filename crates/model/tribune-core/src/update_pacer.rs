//! Paces a loop that follows changes: a burst passes without delay, and only sustained changes are batched.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A token bucket whose caller pauses instead of being refused. `T` is the instant type of any clock.
#[derive(Debug)]
pub struct UpdatePacer<T> {
    interval: Duration,
    burst: u32,
    /// When the bucket is full again.
    refilled_at: Option<T>,
}

impl<T: Copy + Ord + Add<Duration, Output = T> + Sub<Output = Duration>> UpdatePacer<T> {
    /// Allows `burst` updates at once, and one per `interval` in the long run.
    pub const fn new(interval: Duration, burst: u32) -> Self {
        Self { interval, burst, refilled_at: None }
    }

    /// Counts an update, and returns the pause before the next, if one is needed. It is at most the interval.
    pub fn pause_after_update(&mut self, now: T) -> Option<Duration> {
        // An update that has not waited for its turn leaves no debt.
        let capacity = self.interval * self.burst;
        let refilled_at = self.refilled_at.map_or(now, |at| at.clamp(now, now + capacity)) + self.interval;
        self.refilled_at = Some(refilled_at);
        let pause = (refilled_at - now).saturating_sub(capacity);
        if pause.is_zero() { None } else { Some(pause) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_updates_are_delayed() {
        let interval = Duration::from_millis(50);
        let mut pacer = UpdatePacer::new(interval, 3);
        let mut now = Duration::ZERO;
        for _ in 0..2 {
            for expected in [None, None, None, Some(interval), Some(interval)] {
                assert_eq!(pacer.pause_after_update(now), expected);
                now += expected.unwrap_or_default();
            }
            now += Duration::from_secs(60);
        }
    }

    #[test]
    fn skipped_pauses_do_not_add_up() {
        let interval = Duration::from_millis(50);
        let mut pacer = UpdatePacer::new(interval, 1);
        let pauses = [(); 4].map(|()| pacer.pause_after_update(Duration::ZERO));
        assert_eq!(pauses, [None, Some(interval), Some(interval), Some(interval)]);
    }
}
