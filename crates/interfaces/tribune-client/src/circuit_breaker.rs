//! A per-agent circuit breaker. Pure: the current time is passed as an argument.
//!
//! ```text
//!            failures_max failures in a row
//!   closed ─────────────────────────────────▶ open
//!     ▲                                       │  ▲
//!     │ all probes                cool-down   │  │ one probe
//!     │ succeeded                  is over    ▼  │ failed
//!     └────────────────────────────────── half-open   (lets `probes` requests through, no more)
//! ```
//!
//! Every admitted request gets a [`BreakerPermit`]. A result counts only in the phase that issued its permit, because
//! the response to an old request does not reflect the agent's current health.

use std::time::{Duration, Instant};

/// Thresholds for opening and closing a circuit breaker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BreakerThresholds {
    /// Number of consecutive failures that open the breaker. At least 1.
    pub failures_max: u32,
    /// How long the breaker stays open.
    pub cool_down: Duration,
    /// Number of requests admitted after the cool-down, all of which must succeed. At least 1.
    pub probes: u32,
}

impl Default for BreakerThresholds {
    /// Five failures, a one-minute cool-down and three probes.
    fn default() -> Self {
        Self { failures_max: 5, cool_down: Duration::from_secs(60), probes: 3 }
    }
}

impl BreakerThresholds {
    /// Returns thresholds that are never reached, for a client with a single agent that must detect recovery
    /// immediately.
    pub fn disabled() -> Self {
        Self { failures_max: u32::MAX, ..Self::default() }
    }
}

/// Permission to send one request. Return it to the breaker with the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BreakerPermit {
    phase_number: u64,
}

/// Decides whether a request is sent to an agent at all.
#[derive(Debug, Clone)]
pub struct CircuitBreaker {
    thresholds: BreakerThresholds,
    /// Incremented on each phase change, to identify results from earlier phases.
    phase_number: u64,
    state: BreakerState,
}

/// The state of a circuit breaker.
#[derive(Debug, Clone)]
enum BreakerState {
    /// All requests are admitted.
    Closed { failures: u32 },
    /// No requests are admitted until the cool-down ends.
    Open { until: Instant },
    /// A limited number of probes are admitted.
    HalfOpen { in_flight: u32, succeeded: u32 },
}

impl CircuitBreaker {
    /// Creates a closed breaker.
    pub fn new(thresholds: BreakerThresholds) -> Self {
        Self { thresholds, phase_number: 0, state: BreakerState::Closed { failures: 0 } }
    }

    /// Acquires a permit to send a request. On failure, returns the time until permits are available again; zero means
    /// until an in-flight probe finishes.
    pub fn try_acquire(&mut self, now: Instant) -> Result<BreakerPermit, Duration> {
        if let BreakerState::Open { until } = self.state {
            if now < until {
                return Err(until - now);
            }
            self.enter_state(BreakerState::HalfOpen { in_flight: 0, succeeded: 0 });
        }
        if let BreakerState::HalfOpen { in_flight, succeeded } = &mut self.state {
            if *in_flight + *succeeded >= self.thresholds.probes.max(1) {
                return Err(Duration::ZERO);
            }
            *in_flight += 1;
        }
        Ok(BreakerPermit { phase_number: self.phase_number })
    }

    /// Records that the agent responded.
    pub fn record_success(&mut self, permit: BreakerPermit) {
        if permit.phase_number != self.phase_number {
            return;
        }
        match &mut self.state {
            BreakerState::Closed { failures } => *failures = 0,
            BreakerState::HalfOpen { in_flight, succeeded } => {
                *in_flight -= 1;
                *succeeded += 1;
                if *succeeded >= self.thresholds.probes.max(1) {
                    self.enter_state(BreakerState::Closed { failures: 0 });
                }
            }
            BreakerState::Open { .. } => {}
        }
    }

    /// Records a failure attributable to the agent.
    pub fn record_failure(&mut self, permit: BreakerPermit, now: Instant) {
        if permit.phase_number != self.phase_number {
            return;
        }
        let opens = match &mut self.state {
            BreakerState::Closed { failures } => {
                *failures += 1;
                *failures >= self.thresholds.failures_max
            }
            BreakerState::HalfOpen { .. } => true,
            BreakerState::Open { .. } => false,
        };
        if opens {
            self.enter_state(BreakerState::Open { until: now + self.thresholds.cool_down });
        }
    }

    /// Releases the permit of a request that was canceled before it had a result.
    pub fn release_permit(&mut self, permit: BreakerPermit) {
        if permit.phase_number == self.phase_number
            && let BreakerState::HalfOpen { in_flight, .. } = &mut self.state
        {
            *in_flight -= 1;
        }
    }

    fn enter_state(&mut self, state: BreakerState) {
        self.phase_number += 1;
        self.state = state;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The state of a circuit breaker.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum BreakerPhase {
        /// Everything passes.
        Closed,
        /// Nothing passes until the cool-down is over.
        Open,
        /// A few probes pass.
        HalfOpen,
    }

    impl CircuitBreaker {
        /// Returns the breaker's phase at `now`.
        fn phase(&self, now: Instant) -> BreakerPhase {
            match self.state {
                BreakerState::Closed { .. } => BreakerPhase::Closed,
                BreakerState::Open { until } if now < until => BreakerPhase::Open,
                BreakerState::Open { .. } | BreakerState::HalfOpen { .. } => BreakerPhase::HalfOpen,
            }
        }
    }

    const THRESHOLDS: BreakerThresholds =
        BreakerThresholds { failures_max: 2, cool_down: Duration::from_secs(60), probes: 2 };

    #[derive(Debug, Clone, Copy)]
    enum BreakerAction {
        Admit,
        /// Result for the oldest permit held.
        Succeed,
        Fail,
        Abandon,
        /// Thirty seconds pass.
        Pass,
    }
    const STEPS: [BreakerAction; 5] = [
        BreakerAction::Admit,
        BreakerAction::Succeed,
        BreakerAction::Fail,
        BreakerAction::Abandon,
        BreakerAction::Pass,
    ];

    /// A model of the breaker that checks it by its history instead of by counters.
    struct BreakerModel {
        breaker: CircuitBreaker,
        now: Instant,
        permits: Vec<BreakerPermit>,
        opened: Option<Instant>,
    }

    impl BreakerModel {
        fn new() -> Self {
            Self { breaker: CircuitBreaker::new(THRESHOLDS), now: Instant::now(), permits: vec![], opened: None }
        }

        fn apply_step(&mut self, step: BreakerAction) {
            let before = self.breaker.phase(self.now);
            match step {
                BreakerAction::Pass => self.now += Duration::from_secs(30),
                BreakerAction::Admit => self.admit(before),
                BreakerAction::Succeed | BreakerAction::Fail | BreakerAction::Abandon => {
                    if !self.permits.is_empty() {
                        let permit = self.permits.remove(0);
                        self.report(step, permit, before);
                    }
                }
            }
            self.check_bounds();
        }

        fn admit(&mut self, before: BreakerPhase) {
            let in_half_open = self.count_current_permits();
            match (before, self.breaker.try_acquire(self.now)) {
                (BreakerPhase::Closed, result) => self.permits.push(result.expect("a closed breaker admits")),
                (BreakerPhase::Open, result) => {
                    let left = result.expect_err("an open breaker refuses");
                    assert_eq!(self.opened.unwrap() + THRESHOLDS.cool_down, self.now + left);
                }
                (BreakerPhase::HalfOpen, Ok(permit)) => {
                    assert!(in_half_open < THRESHOLDS.probes as usize);
                    self.permits.push(permit);
                }
                (BreakerPhase::HalfOpen, Err(left)) => assert_eq!(left, Duration::ZERO),
            }
        }

        fn report(&mut self, step: BreakerAction, permit: BreakerPermit, before: BreakerPhase) {
            let current = permit.phase_number == self.breaker.phase_number;
            match step {
                BreakerAction::Succeed => self.breaker.record_success(permit),
                BreakerAction::Fail => self.breaker.record_failure(permit, self.now),
                _ => self.breaker.release_permit(permit),
            }
            let after = self.breaker.phase(self.now);
            match (before, after) {
                (BreakerPhase::Closed, BreakerPhase::Open) | (BreakerPhase::HalfOpen, BreakerPhase::Open) => {
                    assert!(current && matches!(step, BreakerAction::Fail));
                    self.opened = Some(self.now);
                }
                (BreakerPhase::HalfOpen, BreakerPhase::Closed) => {
                    assert!(current && matches!(step, BreakerAction::Succeed))
                }
                (BreakerPhase::HalfOpen, BreakerPhase::HalfOpen) => {
                    assert!(!current || !matches!(step, BreakerAction::Fail))
                }
                (before, after) => assert_eq!(before, after),
            }
        }

        /// Permits held whose result still counts.
        fn count_current_permits(&self) -> usize {
            let number = self.breaker.phase_number;
            self.permits.iter().filter(|permit| permit.phase_number == number).count()
        }

        fn check_bounds(&self) {
            if let BreakerState::HalfOpen { in_flight, succeeded } = self.breaker.state {
                assert_eq!(in_flight as usize, self.count_current_permits());
                assert!(in_flight + succeeded <= THRESHOLDS.probes);
            }
        }
    }

    /// All sequences of eight steps: every state is reached and every transition out of it is taken.
    #[test]
    fn all_short_step_sequences_preserve_the_invariants() {
        let mut phases = [0_u32; 3];
        for number in 0..STEPS.len().pow(8) {
            let mut model = BreakerModel::new();
            let mut rest = number;
            for _ in 0..8 {
                model.apply_step(STEPS[rest % STEPS.len()]);
                rest /= STEPS.len();
            }
            phases[model.breaker.phase(model.now) as usize] += 1;
        }
        assert!(phases.iter().all(|&count| count > 0), "{phases:?}");
    }

    proptest! {
        #[test]
        fn long_step_sequences_preserve_the_invariants(steps in prop::collection::vec(0..STEPS.len(), 0..400)) {
            let mut model = BreakerModel::new();
            for step in steps {
                model.apply_step(STEPS[step]);
            }
        }
    }

    #[test]
    fn breaker_opens_half_opens_and_closes() {
        let mut breaker = CircuitBreaker::new(BreakerThresholds::default());
        let mut now = Instant::now();
        for _ in 0..5 {
            let permit = breaker.try_acquire(now).unwrap();
            breaker.record_failure(permit, now);
        }
        assert_eq!(breaker.try_acquire(now), Err(Duration::from_secs(60)));
        now += Duration::from_secs(60);
        let probes: Vec<BreakerPermit> = (0..3).map(|_| breaker.try_acquire(now).unwrap()).collect();
        assert_eq!(breaker.try_acquire(now), Err(Duration::ZERO), "a fourth probe must not pass");
        probes.into_iter().for_each(|permit| breaker.record_success(permit));
        assert_eq!(breaker.phase(now), BreakerPhase::Closed);
    }

    #[test]
    fn success_between_failures_keeps_the_breaker_closed() {
        let mut breaker = CircuitBreaker::new(BreakerThresholds::default());
        let now = Instant::now();
        for round in 0..50 {
            let permit = breaker.try_acquire(now).unwrap();
            if round % 5 == 4 { breaker.record_success(permit) } else { breaker.record_failure(permit, now) }
        }
        assert_eq!(breaker.phase(now), BreakerPhase::Closed);
    }

    #[test]
    fn abandoned_probe_releases_its_permit() {
        let mut breaker =
            CircuitBreaker::new(BreakerThresholds { failures_max: 1, probes: 1, ..BreakerThresholds::default() });
        let mut now = Instant::now();
        let permit = breaker.try_acquire(now).unwrap();
        breaker.record_failure(permit, now);
        now += Duration::from_secs(60);
        let probe = breaker.try_acquire(now).unwrap();
        breaker.release_permit(probe);
        assert!(breaker.try_acquire(now).is_ok());
    }
}
