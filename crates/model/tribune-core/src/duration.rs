//! Parsing and formatting of Go durations: `1h30m`, `100ms`, `-1.5s`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use smol_str::{SmolStr, format_smolstr};

/// A signed duration in nanoseconds, like Go's `time.Duration`. At most about 292 years.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GoDuration(pub i64);

/// A duration parse error. The messages match Go's because they appear in API responses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDuration {
    /// The text is not a sequence of numbers with units, or the duration is too large.
    #[error("time: invalid duration {0:?}")]
    Malformed(String),
    /// A number has no unit after it.
    #[error("time: missing unit in duration {0:?}")]
    MissingUnit(String),
    /// The unit is unknown.
    #[error("time: unknown unit {unit:?} in duration {text:?}")]
    UnknownUnit {
        /// The unknown unit.
        unit: String,
        /// The whole text.
        text: String,
    },
}

const MICROSECOND: u64 = 1_000;
const MILLISECOND: u64 = 1_000 * MICROSECOND;
const SECOND: u64 = 1_000 * MILLISECOND;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;

impl GoDuration {
    /// Returns the duration if it is positive.
    pub fn to_positive_duration(self) -> Option<Duration> {
        u64::try_from(self.0).ok().filter(|&nanos| nanos > 0).map(Duration::from_nanos)
    }

    /// Formats a duration (`1m30s`), or returns an empty string for `None`.
    pub fn text_of(span: Option<Duration>) -> SmolStr {
        span.map(|span| format_smolstr!("{}", Self::from(span))).unwrap_or_default()
    }
}

impl From<Duration> for GoDuration {
    /// Saturates at the maximum duration.
    fn from(span: Duration) -> Self {
        Self(i64::try_from(span.as_nanos()).unwrap_or(i64::MAX))
    }
}

impl FromStr for GoDuration {
    type Err = InvalidDuration;

    fn from_str(text: &str) -> Result<Self, InvalidDuration> {
        let malformed = || InvalidDuration::Malformed(text.to_owned());
        let (negative, mut rest) = match text.as_bytes().first() {
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            _ => (false, text),
        };
        if rest == "0" {
            return Ok(Self(0));
        }

        if rest.is_empty() {
            return Err(malformed());
        }

        let mut total: u64 = 0;
        while !rest.is_empty() {
            let (part, after) = parse_term(rest, text)?;
            total = total.checked_add(part).filter(|&sum| sum <= 1 << 63).ok_or_else(malformed)?;
            rest = after;
        }

        match (negative, i64::try_from(total)) {
            (false, Ok(nanos)) => Ok(Self(nanos)),
            (true, Ok(nanos)) => Ok(Self(-nanos)),
            (true, Err(_)) => Ok(Self(i64::MIN)),
            (false, Err(_)) => Err(malformed()),
        }
    }
}

/// Parses one number with its unit and returns the nanoseconds and the remaining input.
fn parse_term<'a>(rest: &'a str, text: &str) -> Result<(u64, &'a str), InvalidDuration> {
    let malformed = || InvalidDuration::Malformed(text.to_owned());
    let digits_end = |s: &str| s.bytes().position(|byte| !byte.is_ascii_digit()).unwrap_or(s.len());
    let (whole, mut after) = rest.split_at(digits_end(rest));
    let mut fraction = "";
    if let Some(dotted) = after.strip_prefix('.') {
        (fraction, after) = dotted.split_at(digits_end(dotted));
    }

    if whole.is_empty() && fraction.is_empty() {
        return Err(malformed());
    }

    let unit_end = after.bytes().position(|byte| byte == b'.' || byte.is_ascii_digit()).unwrap_or(after.len());
    let (unit_text, after) = after.split_at(unit_end);
    let unit = match unit_text {
        "" => return Err(InvalidDuration::MissingUnit(text.to_owned())),
        "ns" => 1,
        "us" | "µs" | "μs" => MICROSECOND,
        "ms" => MILLISECOND,
        "s" => SECOND,
        "m" => MINUTE,
        "h" => HOUR,
        other => return Err(InvalidDuration::UnknownUnit { unit: other.to_owned(), text: text.to_owned() }),
    };

    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| malformed())? };
    let nanos = whole.checked_mul(unit).ok_or_else(malformed)?;
    nanos.checked_add(fraction_of(fraction, unit)).map(|nanos| (nanos, after)).ok_or_else(malformed)
}

/// Returns `0.<digits>` of a unit, rounded down to whole nanoseconds.
fn fraction_of(digits: &str, unit: u64) -> u64 {
    /// An hour has fewer than 10^13 nanoseconds; more digits than this cannot matter.
    const DIGITS_MAX: usize = 18;
    let digits = &digits[..digits.len().min(DIGITS_MAX)];
    let value = digits.bytes().fold(0u128, |sum, digit| sum * 10 + u128::from(digit - b'0'));
    let scale = 10u128.pow(digits.len() as u32);
    u64::try_from(value * u128::from(unit) / scale).unwrap_or(u64::MAX)
}

impl fmt::Display for GoDuration {
    /// Hours, minutes and seconds; below a second one unit with a fraction (`1.5ms`).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = self.0.unsigned_abs();
        if self.0 < 0 {
            f.write_str("-")?;
        }

        match nanos {
            0 => f.write_str("0s"),
            n if n < MICROSECOND => write!(f, "{n}ns"),
            n if n < MILLISECOND => write_decimal(f, n, MICROSECOND, "µs"),
            n if n < SECOND => write_decimal(f, n, MILLISECOND, "ms"),
            n => {
                if n >= HOUR {
                    write!(f, "{}h", n / HOUR)?;
                }
                if n >= MINUTE {
                    write!(f, "{}m", n % HOUR / MINUTE)?;
                }
                write_decimal(f, n % MINUTE, SECOND, "s")
            }
        }
    }
}

fn write_decimal(f: &mut fmt::Formatter<'_>, nanos: u64, unit: u64, name: &str) -> fmt::Result {
    let whole = nanos / unit;
    let rest = nanos % unit;
    if rest == 0 {
        return write!(f, "{whole}{name}");
    }
    let width = unit.ilog10() as usize;
    let fraction = format!("{rest:0width$}");
    write!(f, "{whole}.{}{name}", fraction.trim_end_matches('0'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parsing_matches_go() {
        for (text, nanos) in [
            ("0", 0),
            ("5s", 5_000_000_000),
            ("-5s", -5_000_000_000),
            ("+5s", 5_000_000_000),
            ("1h15m30.918273645s", 4_530_918_273_645),
            ("5.0s", 5_000_000_000),
            ("5.s", 5_000_000_000),
            (".5s", 500_000_000),
            ("10ns", 10),
            ("11us", 11_000),
            ("12µs", 12_000),
            ("12μs", 12_000),
            ("13ms", 13_000_000),
            ("39h9m14.425s", 140_954_425_000_000),
            ("0.3333333333333333333h", 1_199_999_999_999),
            ("9223372036854775807ns", i64::MAX),
            ("-9223372036854775808ns", i64::MIN),
            ("-2562047h47m16.854775808s", i64::MIN),
            ("0.100000000000000000000h", 360_000_000_000),
        ] {
            assert_eq!(text.parse(), Ok(GoDuration(nanos)), "{text}");
        }
    }

    #[test]
    fn parse_errors_match_go() {
        for (text, message) in [
            ("", "time: invalid duration \"\""),
            ("3", "time: missing unit in duration \"3\""),
            ("-", "time: invalid duration \"-\""),
            ("s", "time: invalid duration \"s\""),
            (".", "time: invalid duration \".\""),
            ("-.s", "time: invalid duration \"-.s\""),
            ("10x", "time: unknown unit \"x\" in duration \"10x\""),
            ("1h 2m", "time: unknown unit \"h \" in duration \"1h 2m\""),
            ("9223372036854775808ns", "time: invalid duration \"9223372036854775808ns\""),
            ("3000000h", "time: invalid duration \"3000000h\""),
        ] {
            assert_eq!(text.parse::<GoDuration>().unwrap_err().to_string(), message);
        }
    }

    #[test]
    fn formatting_matches_go() {
        for (nanos, text) in [
            (0, "0s"),
            (1, "1ns"),
            (1_100, "1.1µs"),
            (2_200_000, "2.2ms"),
            (3_300_000_000, "3.3s"),
            (245_000_000_000, "4m5s"),
            (245_001_000_000, "4m5.001s"),
            (3_600_000_000_000, "1h0m0s"),
            (18_367_001_000_000, "5h6m7.001s"),
            (480_000_000_001, "8m0.000000001s"),
            (i64::MAX, "2562047h47m16.854775807s"),
            (i64::MIN, "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(GoDuration(nanos).to_string(), text);
        }
    }

    proptest! {
        #[test]
        fn durations_round_trip(nanos: i64) {
            prop_assert_eq!(GoDuration(nanos).to_string().parse(), Ok(GoDuration(nanos)));
        }

        #[test]
        fn parsing_never_panics(text in "[-+.0-9nuµmsh x]{0,40}|.*") {
            let _ = text.parse::<GoDuration>();
        }
    }
}
