//! RFC 3339 timestamps as Go formats them: `2026-11-25T15:01:00Z`.

use tribune_core::Timestamp;

const DAY_SECONDS: u64 = 86_400;

/// Days from March 1 of year 0 to January 1, 1970.
const DAYS_TO_EPOCH: u64 = 719_468;

/// Formats a timestamp in UTC with second precision.
pub fn format_rfc3339(time: Timestamp) -> String {
    let seconds = time.0 / 1000;
    let (year, month, day) = date_from_days(seconds / DAY_SECONDS);
    let of_day = seconds % DAY_SECONDS;
    let (hour, minute, second) = (of_day / 3600, of_day / 60 % 60, of_day % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Formats a timestamp in UTC with millisecond precision. Like Go, omits trailing zeros.
pub fn format_rfc3339_millis(time: Timestamp) -> String {
    let whole = format_rfc3339(time);
    let fraction = format!(".{:03}", time.0 % 1000);
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!("{}{fraction}Z", whole.trim_end_matches('Z'))
}

/// Parses a timestamp in any time zone with millisecond precision. Returns `None` if it is invalid or before 1970.
pub fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    let (date, time) = text.split_once(['T', 't'])?;
    let mut date = date.splitn(3, '-').map(|part| part.parse::<u64>().ok());
    let (year, month, day) = (date.next()??, date.next()??, date.next()??);
    let zone_at = time.rfind(['Z', 'z', '+', '-'])?;
    let (time, zone) = time.split_at(zone_at);
    let (time, fraction) = time.split_once('.').unwrap_or((time, ""));
    let mut time = time.splitn(3, ':').map(|part| part.parse::<u64>().ok());
    let (hour, minute, second) = (time.next()??, time.next()??, time.next()??);
    let is_valid = (1970..=9999).contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    if !is_valid || hour > 23 || minute > 59 || second > 60 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let millis = format!("{fraction:0<3}")[..3].parse::<u64>().ok()?;
    let seconds = days_from_date(year, month, day) * DAY_SECONDS + hour * 3600 + minute * 60 + second;
    let seconds = seconds.checked_add_signed(-zone_offset_seconds(zone)?)?;
    Some(Timestamp(seconds * 1000 + millis))
}

/// Parses `Z`, or an offset in hours and minutes ahead of (`+`) or behind UTC.
fn zone_offset_seconds(zone: &str) -> Option<i64> {
    if zone.eq_ignore_ascii_case("z") {
        return Some(0);
    }
    let (hours, minutes) = zone.get(1..)?.split_once(':')?;
    let seconds = hours.parse::<u16>().ok()? as i64 * 3600 + minutes.parse::<u16>().ok()? as i64 * 60;
    Some(if zone.starts_with('-') { -seconds } else { seconds })
}

/// Converts a date to days since January 1, 1970.
fn days_from_date(year: u64, month: u64, day: u64) -> u64 {
    // Years start on March 1, as below.
    let (year, from_march) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    365 * year + year / 4 - year / 100 + year / 400 + (153 * from_march + 2) / 5 + day - 1 - DAYS_TO_EPOCH
}

/// Converts days since January 1, 1970 to a date. Years start on March 1 so that the leap day is their last day.
fn date_from_days(days: u64) -> (u64, u64, u64) {
    const ERA_DAYS: u64 = 146_097;
    let days = days + DAYS_TO_EPOCH;
    let (era, of_era) = (days / ERA_DAYS, days % ERA_DAYS);
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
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
