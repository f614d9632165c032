//! Diffs of values, policies and tokens. They also show what the eye would miss: line endings and invisible characters.

use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use maud::{Html, html};
use tribune_api::line_diff::{DiffLine, diff_hunks};

use crate::components::{counted, grouped};
use crate::editor::line_ending::{LineEnding, lines, split_line, with_ending};
use crate::editor::text_draft::{as_text, describe_bytes};

/// Time limit for finding a minimal diff. After that, a larger diff is used. A page may show dozens.
const DIFFERENCE_TIMEOUT: Duration = Duration::from_millis(10);
/// Maximum number of lines in a diff. A value can have half a million, which would stall the browser.
const LINES_MAX: usize = 20_000;

/// What changed lines spell out, because they would otherwise look like the lines that they replace.
#[derive(Debug, Clone, Copy)]
struct DiffMarks {
    line_endings: bool,
    white_space: bool,
}

/// Renders the difference between two values, which may be binary.
pub(crate) fn value_difference(old: &[u8], new: &[u8]) -> Html {
    if let (Some(old), Some(new)) = (as_text(old), as_text(new)) {
        return difference(old, new);
    }
    if old == new {
        return html! { p.muted { "The value is unchanged." } };
    }

    let offset = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    html! {
        @if !old.is_empty() && !new.is_empty() { p { "The values first differ at byte " (grouped(offset + 1)) "." } }
        // Only the side that is text can be shown by line. The other is represented by its size and checksum.
        (difference(&readable(old), &readable(new)))
    }
}

fn readable(value: &[u8]) -> String {
    if let Some(text) = as_text(value) {
        return text.to_owned();
    }
    let checksum = hex::encode(digest(&SHA256, value));
    format!("({}, SHA-256 {checksum})", describe_bytes(value))
}

/// Renders a line diff with context.
pub(crate) fn difference(old: &str, new: &str) -> Html {
    if old == new {
        return html! { p.muted { "The text is unchanged." } };
    }

    let endings = [old, new].map(LineEnding::of);
    let [old_text, new_text] = [old, new].map(|text| with_ending(text, "\n"));
    let marks = DiffMarks {
        line_endings: endings.contains(&Some(LineEnding::Mixed)),
        white_space: old_text.trim_end_matches('\n') != new_text.trim_end_matches('\n') && look_alike(old, new),
    };

    html! {
        @match endings {
            [Some(from), Some(to)] if from != to => p { "The line endings change from " (from.name()) " to " (to.name()) "." },
            _ if old_text == new_text => p { "Only line endings differ." },
            _ => {},
        }
        @if marks.white_space { p { "Only white space or invisible characters differ." } }
        @if old_text.strip_suffix('\n') == Some(&new_text) { p { "Only the line break at the end is removed." } }
        @if new_text.strip_suffix('\n') == Some(&old_text) { p { "Only a line break at the end is added." } }
        // If all endings change alike, a diff of every line would bury the other changes.
        @if marks.line_endings { (hunks(old, new, marks)) } @else { (hunks(&old_text, &new_text, marks)) }
    }
}

fn hunks(old: &str, new: &str, marks: DiffMarks) -> Html {
    let old: Vec<_> = lines(old).collect();
    let new: Vec<_> = lines(new).collect();
    let mut hunks = diff_hunks(&old, &new, Instant::now() + DIFFERENCE_TIMEOUT);

    let omitted = hunks.iter().map(Vec::len).sum::<usize>().saturating_sub(LINES_MAX);
    let mut room = LINES_MAX;
    for hunk in &mut hunks {
        hunk.truncate(room);
        room -= hunk.len();
    }
    hunks.retain(|hunk| !hunk.is_empty());

    html! {
        @if omitted > 0 { p { "This diff is too long to show whole. It omits " (counted(omitted, "line", "lines")) " at the end." } }
        @for hunk in hunks {
            pre.difference {
                @for line in hunk {
                    @match line {
                        DiffLine::Removed(line) => del { "− " (changed_line(line, marks)) "\n" },
                        DiffLine::Added(line) => ins { "+ " (changed_line(line, marks)) "\n" },
                        DiffLine::Unchanged(line) => span { "  " (split_line(line).0) "\n" },
                    }
                }
            }
        }
    }
}

fn changed_line(line: &str, marks: DiffMarks) -> Html {
    let (text, ending) = split_line(line);
    let text = if marks.white_space { text.replace(' ', "·").replace('\t', "→") } else { text.to_owned() };
    html! {
        @for part in text.split_inclusive(is_invisible) {
            @match part.chars().next_back().filter(|last| is_invisible(*last)) {
                Some(last) => { (part.trim_end_matches(last)) mark { (format!("U+{:04X}", u32::from(last))) } },
                None => (part),
            }
        }
        @if marks.line_endings && let Some(ending) = LineEnding::of(ending) { mark { (ending.name()) } }
    }
}

fn look_alike(old: &str, new: &str) -> bool {
    let is_visible = |character: &char| !character.is_whitespace() && !is_invisible(*character);
    old.chars().filter(is_visible).eq(new.chars().filter(is_visible))
}

/// Returns whether a character shows as nothing, or passes for a space.
fn is_invisible(character: char) -> bool {
    match character {
        ' ' | '\t' => false,
        // The soft hyphen, characters of zero width, changes of the writing direction, and the byte order mark.
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' => true,
        _ => character.is_control() || character.is_whitespace(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(old: impl AsRef<[u8]>, new: impl AsRef<[u8]>, expected: &[&str]) -> String {
        let shown = value_difference(old.as_ref(), new.as_ref()).into_string();
        assert!(expected.iter().all(|part| shown.contains(part)), "{shown}");
        shown
    }

    #[test]
    fn a_diff_shows_removed_and_added_lines() {
        check("a\nb\nc\n", "a\n<b>\nc\n", &["<del>− b\n</del>", "<ins>+ &lt;b&gt;\n</ins>"]);
        check("a", "a", &["unchanged"]);
    }

    #[test]
    fn a_change_of_line_endings_is_stated_and_hides_no_other() {
        assert!(!check("a\nb\n", "a\r\nb\r\n", &["from LF to CRLF"]).contains("<pre"));
        check("a\nb\n", "a\r\nc\r\n", &["from LF to CRLF", "<span>  a\n", "<ins>+ c\n"]);
        check("a\r\nb\n", "a\nb\n", &["from mixed to LF", "− a<mark>CRLF</mark>", "+ a<mark>LF</mark>"]);
        check("a\r\nb\n", "a\nb\r\n", &["Only line endings differ"]);
        check("a", "a\r\n", &["line break at the end is added"]);
        check("a\n", "a", &["line break at the end is removed"]);
    }

    #[test]
    fn invisible_changes_are_spelled_out() {
        check("\u{feff}a", "a", &["Only white space or invisible", "− <mark>U+FEFF</mark>a"]);
        check("a b", "a\u{a0}b", &["− a·b", "+ a<mark>U+00A0</mark>b"]);
        check("\ta\n", "  a \n", &["− →a", "+ ··a·"]);
        check("a b", "a c\u{1b}", &["+ a c<mark>U+001B</mark>"]);
    }

    #[test]
    fn binary_values_are_compared_by_their_bytes() {
        check(b"a\xfe", b"a\xff", &["first differ at byte 2", "− (2 bytes of binary data, SHA-256 "]);
        check(b"\0", "text", &["− (1 byte of binary data", "+ text"]);
        check(b"\xff", b"\xff", &["unchanged"]);
    }

    #[test]
    fn a_long_diff_states_how_much_it_omits() {
        let shown = check("", "a\n".repeat(LINES_MAX + 2), &["omits 2 lines"]);
        assert_eq!(shown.matches("<ins>").count(), LINES_MAX);
    }
}
