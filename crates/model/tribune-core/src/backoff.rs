//! Exponential backoff. It only computes delays: callers wait, and add jitter from their own source of randomness,
//! which keeps simulations deterministic.

use std::time::Duration;

/// Keeps the multiplier finite in [`Backoff::nth_delay`]. This many doublings turn a nanosecond into centuries.
const STEPS_MAX: u32 = 64;

/// An endless sequence of delays that grow from a minimum to a maximum.
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    factor: f64,
    current: Duration,
}

impl Backoff {
    /// Creates a backoff that doubles from `min` up to `max`. If `max` is less than `min`, every delay is `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, factor: 2.0, current: min }
    }

    /// Multiplies each delay by `factor` instead of doubling it.
    pub const fn with_factor(self, factor: f64) -> Self {
        Self { factor, ..self }
    }

    /// Returns the current delay and advances to the next one.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay();
        self.current = self.delay_after(delay);
        delay
    }

    /// Returns the current delay without advancing.
    pub fn delay(&self) -> Duration {
        self.current.min(self.max)
    }

    /// Starts again at the minimum.
    pub fn reset(&mut self) {
        self.current = self.min;
    }

    /// Changes the maximum. A lower one applies immediately, and a higher one is approached step by step.
    pub fn set_max(&mut self, max: Duration) {
        self.max = max;
    }

    /// Returns the delay at position `n` of the sequence, counted from zero, for callers that count failures.
    pub fn nth_delay(&self, n: u32) -> Duration {
        self.grow(self.min, n.min(STEPS_MAX))
    }

    /// Returns the delay that follows `previous`, for callers that store the last delay.
    pub fn delay_after(&self, previous: Duration) -> Duration {
        self.grow(previous, 1).max(self.min).min(self.max)
    }

    fn grow(&self, start: Duration, steps: u32) -> Duration {
        let seconds = start.as_secs_f64() * self.factor.powf(f64::from(steps));
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn next_seconds(backoff: &mut Backoff, count: usize) -> Vec<u64> {
        (0..count).map(|_| backoff.next_delay().as_secs()).collect()
    }

    #[test]
    fn delays_double_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::new(SECOND, SECOND * 10);
        assert_eq!(next_seconds(&mut backoff, 6), [1, 2, 4, 8, 10, 10]);

        backoff.reset();
        assert_eq!(backoff.delay(), SECOND);
        assert_eq!(next_seconds(&mut backoff, 2), [1, 2]);
    }

    #[test]
    fn maximum_overrides_minimum() {
        assert_eq!(next_seconds(&mut Backoff::new(SECOND * 5, SECOND), 2), [1, 1]);
    }

    #[test]
    fn changed_maximum_bounds_later_delays() {
        let mut backoff = Backoff::new(SECOND, SECOND * 3);
        assert_eq!(next_seconds(&mut backoff, 4), [1, 2, 3, 3]);

        backoff.set_max(SECOND * 20);
        assert_eq!(next_seconds(&mut backoff, 4), [3, 6, 12, 20]);

        backoff.set_max(SECOND * 2);
        assert_eq!(next_seconds(&mut backoff, 2), [2, 2]);
    }

    #[test]
    fn nth_delay_matches_the_sequence() {
        let mut backoff = Backoff::new(SECOND * 5, SECOND * 300).with_factor(4.0);
        assert_eq!(next_seconds(&mut backoff, 4), [5, 20, 80, 300]);
        assert_eq!([0, 1, 2, 3, u32::MAX].map(|n| backoff.nth_delay(n).as_secs()), [5, 20, 80, 300, 300]);
    }

    #[test]
    fn extreme_delays_stay_within_bounds() {
        let backoff = Backoff::new(SECOND, Duration::MAX);
        assert_eq!(backoff.delay_after(Duration::ZERO), SECOND);
        assert_eq!(backoff.nth_delay(u32::MAX), Duration::MAX);
    }
}
