//! A rate limiter for log lines, so that untrusted peers or repeated events cannot fill the disk.

use std::collections::BTreeMap;
use std::ops::Sub;
use std::time::Duration;

/// Limits one kind of log line per interval, both per subject and in the number of subjects. `T` is the instant type of
/// any clock.
#[derive(Debug)]
pub struct LogThrottle<T, K = ()> {
    interval: Duration,
    lines_max: u32,
    subjects_max: usize,
    window_start: Option<T>,
    lines: BTreeMap<K, u32>,
    left_out: u64,
}

impl<T, K: Ord> LogThrottle<T, K> {
    /// Allows `lines_max` lines for each of up to `subjects_max` subjects per interval.
    pub const fn new(interval: Duration, lines_max: u32, subjects_max: usize) -> Self {
        Self { interval, lines_max, subjects_max, window_start: None, lines: BTreeMap::new(), left_out: 0 }
    }
}

impl<T> LogThrottle<T> {
    /// Allows `lines_max` lines per minute, without distinguishing subjects.
    pub const fn per_minute(lines_max: u32) -> Self {
        Self::new(Duration::from_secs(60), lines_max, 1)
    }
}

impl<T: Copy + Sub<Output = Duration>, K: Ord> LogThrottle<T, K> {
    /// Returns the number of lines suppressed since the last admitted one, or `None` if this line must be suppressed.
    pub fn admit(&mut self, subject: K, now: T) -> Option<u64> {
        if self.window_start.is_none_or(|window_start| now - window_start >= self.interval) {
            self.window_start = Some(now);
            self.lines.clear();
        }

        let has_room = self.lines.len() < self.subjects_max || self.lines.contains_key(&subject);
        let lines = has_room.then(|| self.lines.entry(subject).or_default());
        match lines.filter(|lines| **lines < self.lines_max) {
            Some(lines) => {
                *lines += 1;
                Some(std::mem::take(&mut self.left_out))
            }
            None => {
                self.left_out += 1;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(60);

    #[test]
    fn lines_are_limited_per_interval() {
        for lines in [1, 3] {
            let start = Duration::ZERO;
            let mut throttle = LogThrottle::per_minute(lines);
            let written = (0..1000).filter_map(|_| throttle.admit((), start)).count();
            assert_eq!(written, lines as usize);
            assert_eq!(throttle.admit((), start + Duration::from_secs(1)), None);
            assert_eq!(throttle.admit((), start + INTERVAL), Some(1001 - u64::from(lines)));
        }
    }

    #[test]
    fn each_subject_is_logged_once_per_interval() {
        let mut throttle = LogThrottle::new(INTERVAL, 1, 32);
        let window_start = Duration::ZERO;
        assert_eq!(throttle.admit(1, window_start), Some(0));
        assert_eq!(throttle.admit(1, window_start + INTERVAL / 2), None);
        assert_eq!(throttle.admit(2, window_start + INTERVAL / 2), Some(1));
        assert_eq!(throttle.admit(1, window_start + INTERVAL), Some(0));
    }

    #[test]
    fn lines_are_limited_across_subjects() {
        let mut throttle = LogThrottle::new(INTERVAL, 1, 32);
        let window_start = Duration::ZERO;
        let mut lines = |now| (0..10_000).filter_map(|it| throttle.admit(it, now)).collect::<Vec<_>>();
        assert_eq!(lines(window_start).len(), 32);
        assert_eq!(lines(window_start + INTERVAL).iter().sum::<u64>(), 10_000 - 32);
    }
}
