//! RFC 3339 timestamps as Go formats them: `2026-11-25T15:01:00Z`.

use tribune_core::Timestamp;

/// Formats a timestamp in UTC, to the second.
pub fn format_rfc3339(time: Timestamp) -> String {
    format_rfc3339_millis(Timestamp(time.0 / 1000 * 1000))
}

/// Formats a timestamp in UTC, to the millisecond. Omits trailing zeros, as Go does.
pub fn format_rfc3339_millis(time: Timestamp) -> String {
    let time = i64::try_from(time.0).ok().and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    time.unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// Parses a timestamp with any UTC offset, to the millisecond. Returns `None` if it is invalid or before 1970.
pub fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_those_of_the_calendar() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (951_868_799_999, "2000-02-29T23:59:59Z"),
            (1_795_618_884_135, "2026-11-25T15:01:24Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(format_rfc3339(Timestamp(millis)), text);
            assert_eq!(parse_rfc3339(text), Some(Timestamp(millis / 1000 * 1000)));
        }
    }

    #[test]
    fn times_are_read_from_any_zone_to_the_millisecond() {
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
