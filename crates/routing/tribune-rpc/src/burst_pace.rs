//! A token bucket for work that follows changes: it delays nothing until the work becomes a load.

use std::time::Duration;

use tokio::time::Instant;

/// Allows `burst` rounds of work without a pause, and one per `interval` in the long run.
#[derive(Debug, Clone)]
pub struct BurstPace {
    interval: Duration,
    burst: u32,
    /// When the bucket will be full again.
    full_at: Option<Instant>,
}

impl BurstPace {
    /// Creates a full bucket.
    pub const fn new(interval: Duration, burst: u32) -> Self {
        Self { interval, burst, full_at: None }
    }

    /// Counts a round, and returns the pause before the next one, which is at most the interval.
    pub fn next_pause(&mut self, now: Instant) -> Duration {
        let capacity = self.interval * self.burst;
        let used = self.full_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now)) + self.interval;
        // A round that has not waited for its turn leaves no debt.
        let used = used.min(capacity + self.interval);
        self.full_at = Some(now + used);
        used.saturating_sub(capacity)
    }

    /// Counts a round, and waits until the next one may begin.
    pub async fn pause(&mut self) {
        let pause = self.next_pause(Instant::now());
        // Even a sleep of zero can last until the next tick of the timer.
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_load_is_delayed() {
        let start = Instant::now();
        let mut pace = BurstPace::new(Duration::from_millis(10), 2);
        // Each case has the time of a round and the pause after it, in milliseconds.
        for (at, expected) in [(0, 0), (0, 0), (0, 10), (0, 10), (15, 5), (100, 0), (100, 0), (110, 0), (110, 10)] {
            assert_eq!(pace.next_pause(start + Duration::from_millis(at)), Duration::from_millis(expected), "{at}");
        }
    }
}
