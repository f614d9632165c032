//! Human-readable durations.

use std::time::Duration;

use jiff::Timestamp;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Formats a duration with its two largest units. `assets/live.js` uses the same format.
pub(crate) fn duration_text(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let two = |large: u64, unit: &str, small: u64, part: &str| match seconds % large / small {
        0 => format!("{} {unit}", seconds / large),
        rest => format!("{} {unit} {rest} {part}", seconds / large),
    };
    match seconds {
        0..MINUTE => format!("{seconds} s"),
        MINUTE..HOUR => two(MINUTE, "min", 1, "s"),
        HOUR..DAY => two(HOUR, "h", MINUTE, "min"),
        _ => two(DAY, "d", HOUR, "h"),
    }
}

/// Returns the time from `since` to `now`, or zero if `since` is in the future.
pub(crate) fn elapsed(since: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(since)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_show_at_most_two_units() {
        let check = |seconds, expected| assert_eq!(duration_text(Duration::from_secs(seconds)), expected);
        check(0, "0 s");
        check(192, "3 min 12 s");
        check(180, "3 min");
        check(2 * HOUR + 5 * MINUTE + 7, "2 h 5 min");
        check(3 * DAY + 30, "3 d");
        check(400 * DAY + 5 * HOUR, "400 d 5 h");
    }
}
