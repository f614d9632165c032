//! Version numbers for member generations and metadata, and the upper bound that honest nodes can have reached.
//!
//! Any pool member can send any number for any member. The only value ever computed from a received number is therefore
//! its successor, and numbers beyond the [`VersionHorizon`] are rejected. The horizon advances by 1,000 per second, so
//! there is always headroom above an accepted number, and a member can refute any claim about itself with a higher one.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The process start time in milliseconds since the Unix epoch, plus one for each change since.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct GossipVersion(u64);

impl GossipVersion {
    pub(crate) const fn new(number: u64) -> Self {
        Self(number)
    }

    pub(crate) const fn get(self) -> u64 {
        self.0
    }

    /// The version that replaces this one.
    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Maximum distance by which a version may be ahead of the local clock. A host whose clock is unset or decades ahead
/// must still be able to join. The protection comes from the horizon advancing, not from its distance.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The highest version that an honest node can have reached.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VersionHorizon {
    start: Instant,
    at_start: u64,
}

impl VersionHorizon {
    /// Creates the horizon for a node started at `start`, with `generation` in milliseconds since the Unix epoch.
    pub(crate) fn new(generation: u64, start: Instant) -> Self {
        Self { start, at_start: generation.saturating_add(as_milliseconds(CLOCK_SKEW_MAX)) }
    }

    pub(crate) fn at(&self, now: Instant) -> GossipVersion {
        GossipVersion(self.at_start.saturating_add(as_milliseconds(now.duration_since(self.start))))
    }
}

fn as_milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_version_can_always_be_superseded() {
        let start = Instant::now();
        let horizon = VersionHorizon::new(1_800_000_000_000, start);
        let highest = horizon.at(start);
        assert!(highest < GossipVersion::new(u64::MAX / 2) && highest.next() > highest);
        assert!(highest.next() <= horizon.at(start + Duration::from_millis(1)));
        assert!(GossipVersion::new(u64::MAX) > horizon.at(start + CLOCK_SKEW_MAX));
    }

    #[test]
    fn horizon_tolerates_unset_clock() {
        let now = Instant::now();
        let unset = 0;
        let set = 1_800_000_000_000;
        assert!(GossipVersion::new(set) <= VersionHorizon::new(unset, now).at(now));
        assert!(GossipVersion::new(unset) <= VersionHorizon::new(set, now).at(now));
    }
}
