//! The start of a history query, as `?since` and `tribune history -since` give it.

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, civil};
use tribune_core::Timestamp;

use crate::GoDuration;
use crate::timestamp::parse_rfc3339;

/// The earliest time of the changes to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryStart {
    /// This long before now.
    Ago(Duration),
    /// This time.
    At(Timestamp),
}

impl HistoryStart {
    /// The forms that [`HistoryStart::parse`] accepts, for error messages.
    pub const FORMS: &str = "a duration (90m, 7d), a date (2026-12-20) or a time (2026-12-20T08:00:00Z)";

    /// Parses a duration, a date or a time. A date, or a time without an offset, is in `zone`.
    pub fn parse(text: &str, zone: TimeZone) -> Option<Self> {
        if let Some(time) = parse_rfc3339(text) {
            return Some(Self::At(time));
        }
        if let Ok(duration) = text.parse::<GoDuration>() {
            return duration.to_positive_duration().map(Self::Ago);
        }
        if let Ok(span) = text.parse::<Span>() {
            let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
            return duration.is_positive().then(|| Self::Ago(duration.unsigned_abs()));
        }

        // A civil time would ignore an offset, so one without seconds is tried as a timestamp first.
        let time = match text.parse::<jiff::Timestamp>() {
            Ok(time) => time,
            Err(_) => text.parse::<civil::DateTime>().ok()?.to_zoned_datetime(zone).ok()?.timestamp(),
        };
        Some(Self::At(Timestamp(u64::try_from(time.as_millisecond()).ok()?)))
    }

    /// Returns the time that this means at `now`.
    pub fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            Self::Ago(duration) => {
                Timestamp(now.0.saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
            }
            Self::At(time) => time,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_days_and_dates_are_in_the_zone() {
        let parse = |text| HistoryStart::parse(text, TimeZone::fixed(jiff::tz::offset(2)));
        for (text, hours) in [("7d", 168), ("1d12h", 36), ("1w", 168), ("120m", 2)] {
            assert_eq!(parse(text), Some(HistoryStart::Ago(Duration::from_secs(hours * 3600))), "{text}");
        }
        for (text, utc) in [
            ("2027-01-05", "2027-01-04T22:00:00Z"),
            ("2027-01-05 08:30", "2027-01-05T06:30:00Z"),
            ("2027-01-05T08:30-01:00", "2027-01-05T09:30:00Z"),
        ] {
            assert_eq!(parse(text), parse_rfc3339(utc).map(HistoryStart::At), "{text}");
        }
        for invalid in ["yesterday", "7", "-7d", "0d", "1mo", "2027-02-30"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
