//! Durations for people to read. Programs get a [`GoDuration`](crate::GoDuration) instead.

use std::time::Duration;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const TWO_DAYS: u64 = 2 * DAY;

/// How much of a duration is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurationPrecision {
    /// The largest unit, rounded down: `3 min`, `47 h`, `3 days`.
    OneUnit,
    /// The two largest units, rounded down: `3 min 12 s`. The web UI's `live.js` uses the same format.
    TwoUnits,
    /// Like `TwoUnits`, but with fractions below a minute: `0.42 ms`, `85 ms`, `1.3 s`.
    Fractional,
}

/// Formats a duration for people.
pub fn format_duration(duration: Duration, precision: DurationPrecision) -> String {
    let seconds = duration.as_secs();
    let in_units = |large: u64, unit: &str, small: u64, part: &str| {
        let rest = seconds % large / small;
        if rest == 0 || precision == DurationPrecision::OneUnit {
            format!("{} {unit}", seconds / large)
        } else {
            format!("{} {unit} {rest} {part}", seconds / large)
        }
    };

    match seconds {
        0..MINUTE if precision == DurationPrecision::Fractional => format_fraction(duration.as_secs_f64()),
        0..MINUTE => format!("{seconds} s"),
        MINUTE..HOUR => in_units(MINUTE, "min", 1, "s"),
        // "1 d" could be almost twice the time that it says.
        HOUR..TWO_DAYS if precision == DurationPrecision::OneUnit => format!("{} h", seconds / HOUR),
        TWO_DAYS.. if precision == DurationPrecision::OneUnit => format!("{} days", seconds / DAY),
        HOUR..DAY => in_units(HOUR, "h", MINUTE, "min"),
        _ => in_units(DAY, "d", HOUR, "h"),
    }
}

fn format_fraction(seconds: f64) -> String {
    match seconds {
        ..0.01 => format!("{:.2} ms", seconds * 1e3),
        ..0.995 => format!("{:.0} ms", seconds * 1e3),
        _ => format!("{seconds:.1} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_show_one_or_two_units() {
        for (seconds, one, two) in [
            (0, "0 s", "0 s"),
            (59, "59 s", "59 s"),
            (180, "3 min", "3 min"),
            (192, "3 min", "3 min 12 s"),
            (2 * HOUR + 5 * MINUTE + 7, "2 h", "2 h 5 min"),
            (DAY + 23 * HOUR, "47 h", "1 d 23 h"),
            (3 * DAY + 30, "3 days", "3 d"),
            (400 * DAY + 5 * HOUR, "400 days", "400 d 5 h"),
        ] {
            let duration = Duration::from_secs(seconds);
            assert_eq!(format_duration(duration, DurationPrecision::OneUnit), one);
            assert_eq!(format_duration(duration, DurationPrecision::TwoUnits), two);
        }
    }

    #[test]
    fn fractions_show_below_a_minute() {
        for (micros, text) in [
            (420, "0.42 ms"),
            (9_994, "9.99 ms"),
            (85_400, "85 ms"),
            (994_000, "994 ms"),
            (996_000, "1.0 s"),
            (1_340_000, "1.3 s"),
            (125_000_000, "2 min 5 s"),
        ] {
            assert_eq!(format_duration(Duration::from_micros(micros), DurationPrecision::Fractional), text);
        }
    }
}
