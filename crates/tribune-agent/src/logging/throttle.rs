//! Per-callsite log rate limiting. Clients can trigger many log lines and must not be able to fill the disk.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tribune_core::LogThrottle;

/// Maximum lines per callsite and interval: enough for all services of a large host.
const LINES_MAX: u32 = 1000;
const INTERVAL: Duration = Duration::from_secs(10);

/// The recent log rate of each callsite. Bounded by the number of log statements in the binary.
#[derive(Debug, Default)]
pub(super) struct CallsiteThrottle(Mutex<HashMap<Identifier, LogThrottle<Instant>>>);

impl CallsiteThrottle {
    /// Returns the number of lines suppressed since the callsite last logged, or `None` to suppress this one.
    pub(super) fn admit(&self, callsite: Identifier, now: Instant) -> Option<u64> {
        let mut callsites = self.0.lock();
        callsites.entry(callsite).or_insert_with(|| LogThrottle::new(INTERVAL, LINES_MAX, 1)).admit((), now)
    }
}

#[cfg(test)]
mod tests {
    use tracing::Callsite as _;
    use tracing::callsite::DefaultCallsite;

    use super::*;

    #[test]
    fn log_flood_is_throttled_and_counted() {
        static CALLSITE: DefaultCallsite = DefaultCallsite::new(&META);
        static META: tracing::Metadata<'static> = tracing::metadata! {
            name: "place", target: "test", level: tracing::Level::WARN, fields: &[],
            callsite: &CALLSITE, kind: tracing::metadata::Kind::EVENT
        };
        let throttle = CallsiteThrottle::default();
        let started = Instant::now();
        let admit = |now| throttle.admit(CALLSITE.metadata().callsite(), now);
        assert_eq!((0..5 * LINES_MAX).filter_map(|_| admit(started)).count() as u32, LINES_MAX);
        assert_eq!(admit(started + INTERVAL), Some(4 * u64::from(LINES_MAX)));
        assert_eq!(admit(started + INTERVAL), Some(0));
    }
}
