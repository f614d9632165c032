//! RFC 3339 timestamps as Go formats them: `2026-11-25T15:01:00Z`.

use std::time::Duration;

use jiff::civil::{DateTime, datetime};
use jiff::fmt::temporal::Pieces;
use tribune_core::Timestamp;

/// Civil times are used because `jiff::Timestamp` ends a day before 9999-12-31, which clients send to mean "never".
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// Formats a timestamp in UTC, to the second.
pub fn format_rfc3339(time: Timestamp) -> String {
    format_rfc3339_millis(Timestamp(time.0 / 1000 * 1000))
}

/// Formats a timestamp in UTC, to the millisecond. Omits trailing zeros, as Go does.
pub fn format_rfc3339_millis(time: Timestamp) -> String {
    format!("{}Z", EPOCH.saturating_add(Duration::from_millis(time.0)))
}

/// Parses a timestamp with any UTC offset, to the millisecond. Returns `None` if it is invalid or before 1970.
pub fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    let pieces = Pieces::parse(text).ok()?;
    let local = pieces.date().to_datetime(pieces.time()?).duration_since(EPOCH);
    let offset_ms = i128::from(pieces.to_numeric_offset()?.seconds()) * 1000;
    u64::try_from(local.as_millis() - offset_ms).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc3339_dates_round_trip() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (951_868_799_999, "2000-02-29T23:59:59Z"),
            (1_795_618_884_135, "2026-11-25T15:01:24Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
            (253_402_300_799_000, "9999-12-31T23:59:59Z"),
        ] {
            assert_eq!(format_rfc3339(Timestamp(millis)), text);
            assert_eq!(parse_rfc3339(text), Some(Timestamp(millis / 1000 * 1000)));
        }
    }

    #[test]
    fn parsing_handles_offsets_and_milliseconds() {
        for (text, millis) in [
            ("2026-11-25T15:01:24.135790246Z", Some(1_795_618_884_135)),
            ("2026-11-25T17:01:24.1+02:00", Some(1_795_618_884_100)),
            ("2026-11-25T10:31:24-04:30", Some(1_795_618_884_000)),
            ("2026-13-25T10:31:24Z", None),
            ("2026-02-31T10:31:24Z", None),
            ("2026-11-25T10:31:24+99:99", None),
            ("2026-11-25 10:31:24", None),
            ("1960-01-01T00:00:00Z", None),
            ("x", None),
        ] {
            assert_eq!(parse_rfc3339(text), millis.map(Timestamp), "{text}");
        }

        assert_eq!(format_rfc3339_millis(Timestamp(951_782_400_120)), "2000-02-29T00:00:00.12Z");
        assert_eq!(format_rfc3339_millis(Timestamp(951_782_400_000)), "2000-02-29T00:00:00Z");
    }
}
