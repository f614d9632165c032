//! Safeguards that keep one bad link or overloaded node from declaring other members failed. Performs no I/O: time is
//! passed in.
//!
//! * [`Awareness`] tracks local health, as in Lifeguard. A worse score lengthens timeouts.
//! * [`IsolationDetector`] detects that nobody responds to this node. An isolated node waits longer before it declares
//!   other members failed.

use std::time::Duration;

use tokio::time::Instant;

/// The worst health score. Timeouts are multiplied by the score plus one.
const SCORE_MAX: u32 = 8;

/// Maximum multiplier of the suspicion timeout.
const SUSPICION_FACTOR_MAX: u32 = 3;

/// The local health score of Lifeguard: 0 is healthy.
#[derive(Debug, Default)]
pub(crate) struct Awareness {
    score: u32,
}

impl Awareness {
    /// Records an acknowledged probe, which proves connectivity in both directions.
    pub(crate) fn record_probe_ack(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Records that this node suspected a live member or had to refute a suspicion.
    pub(crate) fn increase_score(&mut self) {
        self.score = (self.score + 1).min(SCORE_MAX);
    }

    /// The suspicion timeout, scaled by the score.
    pub(crate) fn scale_suspicion_timeout(&self, time: Duration) -> Duration {
        time * (self.score + 1).min(SUSPICION_FACTOR_MAX)
    }

    /// Scales a probe interval or timeout by the score.
    pub(crate) fn scale_timeout(&self, time: Duration) -> Duration {
        time * (self.score + 1)
    }

    pub(crate) fn score(&self) -> u32 {
        self.score
    }
}

/// Detects that nobody responds to this node. Other messages do not count, because they also reach a node whose own are
/// lost or rejected.
#[derive(Debug)]
pub(crate) struct IsolationDetector {
    last_response: Instant,
    last_check: Instant,
}

impl IsolationDetector {
    pub(crate) fn new(now: Instant) -> Self {
        Self { last_response: now, last_check: now }
    }

    /// Records that another member has responded to this node.
    pub(crate) fn record_response(&mut self, now: Instant) {
        self.last_response = now;
    }

    /// Returns whether a probe interval has passed without a response and without an attempt to get one.
    pub(crate) fn is_check_due(&self, now: Instant, probe_interval: Duration) -> bool {
        now.duration_since(self.last_response.max(self.last_check)) > probe_interval
    }

    /// Records an attempt to get a response.
    pub(crate) fn record_check(&mut self, now: Instant) {
        self.last_check = now;
    }

    /// Returns whether the fault is more likely local than remote: several members are known, and none has responded
    /// for long enough to have probed some of them. One or two peers are too few to decide.
    pub(crate) fn is_isolated(&self, now: Instant, others: usize, probe_interval: Duration) -> bool {
        others >= 3 && now.duration_since(self.last_response) > probe_interval * 5 / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn awareness_scales_timeouts_and_recovers() {
        let mut awareness = Awareness::default();
        let time = Duration::from_secs(1);
        assert_eq!(awareness.scale_timeout(time), time);
        for _ in 0..20 {
            awareness.increase_score();
        }
        assert_eq!((awareness.score(), awareness.scale_timeout(time)), (8, time * 9));
        awareness.increase_score();
        for _ in 0..8 {
            awareness.record_probe_ack();
        }
        assert_eq!(awareness.scale_timeout(time), time);
    }

    #[test]
    fn silence_from_all_peers_indicates_isolation() {
        let start = Instant::now();
        let mut isolation = IsolationDetector::new(start);
        let interval = Duration::from_secs(1);
        assert!(!isolation.is_isolated(second(start, 2), 5, interval));
        assert!(isolation.is_isolated(second(start, 3), 5, interval));
        assert!(!isolation.is_isolated(second(start, 3), 2, interval), "two peers may both have failed");
        isolation.record_response(second(start, 3));
        assert!(!isolation.is_isolated(second(start, 4), 5, interval));
    }
}
