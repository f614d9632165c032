//! Points in time as plain numbers. There is no `now` here: time is always an argument.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// Milliseconds since the Unix epoch, or since any other fixed moment that the caller chooses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

/// Converts a wall-clock time. Times before 1970 saturate to zero.
impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        Self::default().saturating_add(time.duration_since(UNIX_EPOCH).unwrap_or_default())
    }
}

impl Timestamp {
    /// Returns the start of the hour.
    #[must_use]
    pub fn start_of_hour(self) -> Self {
        Self(self.0 - self.0 % 3_600_000)
    }

    /// Adds `span`, saturating at the maximum timestamp.
    pub fn saturating_add(self, span: Duration) -> Self {
        let millis = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(millis))
    }

    /// Subtracts `span`, saturating at zero.
    pub fn saturating_sub(self, span: Duration) -> Self {
        let millis = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(millis))
    }

    /// The time since `earlier`, zero when that is in the future.
    pub fn duration_since(self, earlier: Timestamp) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// What the clocks of one server show at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// Its system clock.
    pub system: Timestamp,
    /// The time on which it has agreed with the voters, if it has.
    pub agreed: Option<Timestamp>,
}

impl ClockReading {
    /// Returns how far the system clock is ahead of the agreed time, in milliseconds.
    pub fn offset_ms(self) -> Option<i64> {
        self.system.0.checked_signed_diff(self.agreed?.0)
    }
}
