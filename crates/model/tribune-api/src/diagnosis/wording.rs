//! Formats the times, ages and lists of names in the text of a problem.

use std::time::Duration;

use jiff::Timestamp;

use crate::duration_text::DurationPrecision::OneUnit;
use crate::duration_text::format_duration;

/// Maximum number of names in a message.
const NAMES_MAX: usize = 5;

/// Formats the time elapsed since `since` with a single unit.
pub fn format_age(since: Timestamp, now: Timestamp) -> String {
    let seconds = u64::try_from(now.as_second() - since.as_second()).unwrap_or_default();
    format_duration(Duration::from_secs(seconds), OneUnit)
}

/// Formats a time for people, to the minute. The zone is UTC, because the reader may be anywhere.
pub(crate) fn format_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M UTC").to_string()
}

/// Lists the first names, and counts the others. Replaces control characters, because names are untrusted.
pub fn list_names(mut names: Vec<String>) -> String {
    if names.len() > NAMES_MAX {
        let more = names.split_off(NAMES_MAX).len();
        names.push(format!("and {more} more"));
    }
    names.join(", ").replace(char::is_control, " ")
}

/// Returns " and N more" for all but the first of `count` items.
pub(super) fn and_more(count: usize) -> String {
    if count > 1 { format!(" and {} more", count - 1) } else { String::new() }
}
