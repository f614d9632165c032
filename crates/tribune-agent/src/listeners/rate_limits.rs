//! Limits on the rate of API requests: `limits.request_limits` on servers and `limits.rpc_rate` on client agents.

use std::time::Duration;

use parking_lot::Mutex;
use ratelimit::{Builder, Clock, Ratelimiter, TryWaitError};
use tokio::time::Instant;
use tracing::warn;
use tribune_core::LogThrottle;

use crate::config::settings::{RateSettings, RequestRate, Settings};

/// The token buckets of one agent. The default limits nothing.
#[derive(Default)]
pub(crate) struct RateLimits {
    reads: Option<RateLimit>,
    writes: Option<RateLimit>,
    forwarded: Option<RateLimit>,
    is_permissive: bool,
}

struct RateLimit {
    key: &'static str,
    all: Ratelimiter<RuntimeClock>,
    /// With ACLs, keeps half of the rate for clients with a token.
    anonymous: Option<Ratelimiter<RuntimeClock>>,
    log: Mutex<LogThrottle<Instant>>,
}

struct RuntimeClock(Instant);

impl Clock for RuntimeClock {
    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

impl RateLimits {
    pub(crate) fn new(settings: &Settings) -> Self {
        let RateSettings { reads, writes, forwarded, is_permissive } = settings.rates;
        let limit = |key, rate: Option<RequestRate>| {
            rate.map(|RequestRate { per_second, burst }| RateLimit {
                key,
                all: full_bucket(per_second, burst),
                anonymous: settings.acl.enabled.then(|| full_bucket(per_second / 2.0, burst / 2)),
                log: Mutex::new(LogThrottle::per_minute(1)),
            })
        };
        Self {
            reads: limit("limits.request_limits.read_rate", reads),
            writes: limit("limits.request_limits.write_rate", writes),
            forwarded: limit("limits.rpc_rate", forwarded),
            is_permissive,
        }
    }

    /// Returns whether such requests have a limit.
    pub(crate) fn applies_to(&self, is_write: bool, is_forwarded: bool) -> bool {
        self.limit_of(is_write, is_forwarded).is_some()
    }

    /// Counts a request. The error is the time after which a retry may succeed.
    pub(crate) fn check(&self, is_write: bool, is_forwarded: bool, is_anonymous: bool) -> Result<(), Duration> {
        let Some(limit) = self.limit_of(is_write, is_forwarded) else { return Ok(()) };
        let anonymous = if is_anonymous { limit.anonymous.as_ref() } else { None };
        let mut buckets = anonymous.into_iter().chain([&limit.all]);
        let Err(TryWaitError::Insufficient(wait)) = buckets.try_for_each(Ratelimiter::try_wait) else { return Ok(()) };

        metrics::counter!("rpc.rate_limit.exceeded").increment(1);
        if limit.log.lock().admit((), Instant::now()).is_some() {
            warn!(key = limit.key, enforced = !self.is_permissive, "requests exceed a rate limit");
        }
        if self.is_permissive { Ok(()) } else { Err(wait) }
    }

    fn limit_of(&self, is_write: bool, is_forwarded: bool) -> Option<&RateLimit> {
        let of_server = if is_write { &self.writes } else { &self.reads };
        match of_server {
            Some(limit) => Some(limit),
            None if is_forwarded => self.forwarded.as_ref(),
            None => None,
        }
    }
}

fn full_bucket(per_second: f64, burst: u64) -> Ratelimiter<RuntimeClock> {
    let period = Duration::try_from_secs_f64(per_second.recip()).unwrap_or(Duration::MAX);
    Builder::with_clock(1, RuntimeClock(Instant::now()))
        .period(period.max(Duration::from_nanos(1)))
        .max_tokens(burst.max(1))
        .initial_available(burst.max(1))
        .build()
        .expect("the period and the burst are not zero")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSource, ConfigSources};

    fn limits(mode: &str, has_acls: bool) -> RateLimits {
        let text = format!("limits {{ request_limits {{ mode = {mode:?} read_rate = 2 write_rate = 0.5 }} }}");
        let files = vec![ConfigSource::Fragment(text)];
        let mut settings =
            Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() }).unwrap().0;
        settings.acl.enabled = has_acls;
        RateLimits::new(&settings)
    }

    fn accepted(limits: &RateLimits, is_write: bool, is_anonymous: bool) -> usize {
        let mut count = 0;
        for _ in 0..100 {
            if limits.check(is_write, false, is_anonymous).is_ok() {
                count += 1;
            }
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn reads_and_writes_have_separate_rates() {
        let limits = limits("enforcing", false);
        assert_eq!([accepted(&limits, false, true), accepted(&limits, true, true)], [20, 5]);
        assert_eq!(limits.check(true, false, true), Err(Duration::from_secs(2)));
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!([accepted(&limits, false, true), accepted(&limits, true, true)], [8, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn anonymous_clients_leave_half_of_the_rate() {
        let limits = limits("enforcing", true);
        assert_eq!([accepted(&limits, false, true), accepted(&limits, false, false)], [10, 10]);
    }

    #[test]
    fn only_the_enforcing_mode_refuses() {
        for mode in ["disabled", "permissive"] {
            assert_eq!(accepted(&limits(mode, true), true, true), 100);
        }
    }
}
