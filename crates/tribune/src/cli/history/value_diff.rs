//! Compares a key's value, or an ACL object's definition, with its previous version line by line.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tribune_api::line_diff::{DiffLine, diff_hunks};
use tribune_client::history::PastChangeBody;

use crate::cli::output::replace_controls;

/// Time limit for finding a minimal diff. After that, a larger diff is used.
const DIFF_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns printable lines that start with `-` if removed, `+` if added, and a space otherwise. Returns none if the
/// value is known to be unchanged.
pub(super) fn diff_lines(change: &PastChangeBody) -> Vec<String> {
    let lines = match &change.withheld {
        Some(reason) => {
            let current = decode(change.value.as_deref(), change.value_bytes);
            [vec![format!("  ({})", reason.describe())], show_whole('+', &current)].concat()
        }
        None => compare_versions(change),
    };
    lines.iter().map(|line| replace_controls(&line.replace('\t', "    ")).trim_end().to_owned()).collect()
}

fn compare_versions(change: &PastChangeBody) -> Vec<String> {
    if change.value.is_some() && change.value == change.previous {
        return Vec::new();
    }
    let old = decode(change.previous.as_deref(), change.previous_bytes);
    let new = decode(change.value.as_deref(), change.value_bytes);
    match (&old, &new) {
        (Ok(old), Ok(new)) => compare(old, new),
        _ => [show_whole('-', &old), show_whole('+', &new)].concat(),
    }
}

/// Returns the text of a version, which is empty if there is none, or a placeholder if it cannot be shown.
fn decode(base64: Option<&str>, length: Option<u64>) -> Result<String, String> {
    match (base64, length) {
        (None, None) => Ok(String::new()),
        (None, Some(length)) => Err(format!("({length} bytes, too long for the history to keep)")),
        (Some(base64), _) => {
            let text = STANDARD.decode(base64).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            let binary = || format!("({} bytes of binary data)", length.unwrap_or_default());
            text.filter(|text| !text.contains('\0')).ok_or_else(binary)
        }
    }
}

fn show_whole(sign: char, version: &Result<String, String>) -> Vec<String> {
    let (Ok(text) | Err(text)) = version;
    text.lines().map(|line| format!("{sign} {line}")).collect()
}

fn compare(old: &str, new: &str) -> Vec<String> {
    // Line endings are left out, so that appending a line does not also change the one before it.
    let old_lines: Vec<_> = old.lines().collect();
    let new_lines: Vec<_> = new.lines().collect();
    if old != new && old_lines == new_lines {
        return vec!["  (only line endings changed)".to_owned()];
    }
    let mut lines = Vec::new();
    for hunk in diff_hunks(&old_lines, &new_lines, Instant::now() + DIFF_TIMEOUT) {
        if !lines.is_empty() {
            lines.push("  …".to_owned());
        }
        lines.extend(hunk.into_iter().map(|line| match line {
            DiffLine::Removed(text) => format!("- {text}"),
            DiffLine::Added(text) => format!("+ {text}"),
            DiffLine::Unchanged(text) => format!("  {text}"),
        }));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values of more than 100 bytes count as omitted.
    fn check(old: Option<&[u8]>, new: Option<&[u8]>, expected: &str) {
        let encode = |value: Option<&[u8]>| value.filter(|it| it.len() <= 100).map(|it| STANDARD.encode(it));
        let length = |value: Option<&[u8]>| value.map(|it| it.len() as u64);
        let previous = encode(old);
        let previous_bytes = length(old);
        let value = encode(new);
        let value_bytes = length(new);
        let change = PastChangeBody { previous, previous_bytes, value, value_bytes, ..PastChangeBody::default() };
        assert_eq!(diff_lines(&change).join("|"), expected);
    }

    #[test]
    fn changed_lines_are_shown_with_context() {
        check(None, Some(b"a\nb\n"), "+ a|+ b");
        check(Some(b"a"), None, "- a");
        check(Some(b"a"), Some(b"a"), "");
        check(Some(b"a"), Some(b"a\nb"), "  a|+ b");
        check(Some(b"a"), Some(b"a\r\n"), "  (only line endings changed)");
        let old = b"a\n1\n2\n3\n4\n5\n6\n7\nb";
        let new = b"1\n2\n3\n4\n5\n6\n7\nc";
        check(Some(old), Some(new), "- a|  1|  2|  3|  …|  5|  6|  7|- b|+ c");
    }

    #[test]
    fn withheld_values_are_not_shown_as_empty() {
        let withheld = Some(tribune_client::history::WithheldReason::Permission);
        let change = PastChangeBody { withheld, ..PastChangeBody::default() };
        assert_eq!(diff_lines(&change), ["  (earlier values need key:write)"]);
    }

    #[test]
    fn undisplayable_values_are_described() {
        check(Some(b"\xff"), Some(b"\0"), "- (1 bytes of binary data)|+ (1 bytes of binary data)");
        check(Some(&[b'x'; 200]), Some(b"a"), "- (200 bytes, too long for the history to keep)|+ a");
        check(None, Some(b"\x1b[2J\ra"), "+  [2J a");
    }
}
