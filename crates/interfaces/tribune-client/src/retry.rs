//! Retries: exponential backoff with full jitter, and a retry budget. Pure: randomness comes in as an argument.

use std::time::Duration;

use tribune_core::Backoff;

/// The number of attempts for a request and the delays between them.
///
/// Before attempt *n*+1, the caller waits a random time between zero and `delay_base` × 2ⁿ⁻¹ ("full jitter"), so that
/// clients that failed together do not retry together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Maximum number of rounds over all agents before the call fails. At least 1, which disables retries.
    pub attempts_max: u32,
    /// Upper bound of the first delay; it doubles with each further attempt.
    pub delay_base: Duration,
    /// Maximum delay.
    pub delay_max: Duration,
}

impl Default for RetryPolicy {
    /// Four attempts, with delays of less than two seconds in all.
    fn default() -> Self {
        Self { attempts_max: 4, delay_base: Duration::from_millis(250), delay_max: Duration::from_secs(30) }
    }
}

impl RetryPolicy {
    /// Returns a policy with a single attempt, suitable for interactive commands.
    pub fn without_retries() -> Self {
        Self { attempts_max: 1, ..Self::default() }
    }

    /// Returns the delay after `attempt` failed attempts (1 or more). `random` is a random number between 0 and 1.
    pub fn backoff_delay(&self, attempt: u32, random: f64) -> Duration {
        let bound = Backoff::new(self.delay_base, self.delay_max).nth_delay(attempt.saturating_sub(1));
        bound.mul_f64(random.clamp(0.0, 1.0))
    }
}

/// Limits the share of retries among all requests. The budget is full while agents are healthy. During an outage it
/// drains, after which retries add at most 10% to the load on the failing agents.
#[derive(Debug, Clone)]
pub struct RetryBudget {
    tenths: u32,
}

impl RetryBudget {
    /// Capacity of the budget: enough for a short outage that affects several calls at once.
    pub const RETRIES_MAX: u32 = 20;

    /// Records a successful call, which adds a tenth of a retry.
    pub fn deposit(&mut self) {
        self.tenths = (self.tenths + 1).min(Self::RETRIES_MAX * 10);
    }

    /// Withdraws one retry. Returns `false` if the budget is exhausted.
    pub fn try_withdraw(&mut self) -> bool {
        let enough = self.tenths >= 10;
        if enough {
            self.tenths -= 10;
        }
        enough
    }
}

impl Default for RetryBudget {
    /// A full budget.
    fn default() -> Self {
        Self { tenths: Self::RETRIES_MAX * 10 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let policy =
            RetryPolicy { attempts_max: 9, delay_base: Duration::from_secs(1), delay_max: Duration::from_secs(10) };
        let longest: Vec<u64> = (1..=6).map(|attempt| policy.backoff_delay(attempt, 1.0).as_secs()).collect();
        assert_eq!(longest, [1, 2, 4, 8, 10, 10]);
        assert_eq!(policy.backoff_delay(u32::MAX, 1.0), Duration::from_secs(10));
        assert_eq!(policy.backoff_delay(3, 0.0), Duration::ZERO);
        assert_eq!(policy.backoff_delay(3, 0.5), Duration::from_secs(2));
    }

    /// Returns how many of 100 withdrawals succeed.
    fn count_withdrawals(budget: &mut RetryBudget) -> usize {
        let mut granted = 0;
        for _ in 0..100 {
            if budget.try_withdraw() {
                granted += 1;
            }
        }
        granted
    }

    #[test]
    fn retry_budget_is_depleted_and_refilled_by_successes() {
        let mut budget = RetryBudget::default();
        assert_eq!(count_withdrawals(&mut budget), RetryBudget::RETRIES_MAX as usize);
        (0..9).for_each(|_| budget.deposit());
        assert!(!budget.try_withdraw());
        budget.deposit();
        assert!(budget.try_withdraw());
        (0..10_000).for_each(|_| budget.deposit());
        assert_eq!(count_withdrawals(&mut budget), RetryBudget::RETRIES_MAX as usize);
    }
}
