//! The round-trip time of a link, and the distance that orders datacenters. Pure: time is an argument.

use std::time::Duration;

use tokio::time::Instant;

/// The weight of a measurement that exceeds the smoothed round-trip time. A lower one replaces it, because queues and
/// busy servers only ever add time.
const SMOOTHING: f64 = 0.3;
/// The relative change of the round-trip time below which the distance stays as it is.
const CHANGE_MIN: f64 = 0.2;
/// How long such a change must last. Otherwise jitter would move clients between datacenters.
const CHANGE_TIME_MIN: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct LinkDistance {
    /// The smoothed round-trip time.
    pub(super) round_trip: Option<Duration>,
    /// The round-trip time with hysteresis.
    pub(super) stable: Option<Duration>,
    differs_since: Option<Instant>,
}

impl LinkDistance {
    /// Records a measurement.
    pub(super) fn record(&mut self, sample: Duration, now: Instant) {
        let smoothed = self.round_trip.map_or(sample, |old| old.mul_f64(1.0 - SMOOTHING) + sample.mul_f64(SMOOTHING));
        let smoothed = smoothed.min(sample);
        self.round_trip = Some(smoothed);
        if let Some(stable) = self.stable {
            let differs = |time: Duration| time.abs_diff(stable) > stable.mul_f64(CHANGE_MIN);
            self.differs_since = (differs(sample) && differs(smoothed)).then(|| self.differs_since.unwrap_or(now));
            if self.differs_since.is_none_or(|since| now - since < CHANGE_TIME_MIN) {
                return;
            }
        }
        self.stable = Some(smoothed);
        self.differs_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_and_lasting_change_moves_the_distance() {
        let mut distance = LinkDistance::default();
        let start = Instant::now();
        let mut record = |millis, seconds: std::ops::Range<u64>| {
            let at = |second| start + Duration::from_secs(second);
            let changes_distance = |second: &u64| {
                let before = distance.stable;
                distance.record(Duration::from_millis(millis), at(*second));
                distance.stable != before
            };
            let changes = seconds.filter(changes_distance).count();
            (changes, (distance.stable.unwrap().as_secs_f64() * 1000.0).round() as u64)
        };
        assert_eq!(record(100, 0..10), (1, 100));
        assert_eq!(record(115, 10..200), (0, 100));
        assert_eq!(record(500, 200..250), (0, 100));
        assert_eq!(record(100, 250..300), (0, 100));
        assert_eq!(record(130, 300..400), (1, 130));
    }

    #[test]
    fn a_slow_first_measurement_is_forgotten_after_two_heartbeats() {
        let mut distance = LinkDistance::default();
        let start = Instant::now();
        for (minute, millis) in [900, 5, 5].into_iter().enumerate() {
            distance.record(Duration::from_millis(millis), start + CHANGE_TIME_MIN * minute as u32);
        }
        assert!(distance.stable.is_some_and(|stable| stable <= Duration::from_millis(5)), "{distance:?}");
    }
}
