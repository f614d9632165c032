//! Makes text safe to show in a terminal or a log.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns whether a terminal may act on a character instead of showing it: the C0 and C1 controls, the separators of
/// lines and paragraphs, and the characters that reverse the direction of the text after them.
pub fn is_terminal_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces each control character, other than a tab or a line break, with an escape such as `\u001b`.
///
/// JSON has the same escapes, and can have these characters only in strings, so a JSON document keeps its value.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    if !text.contains(|character| is_terminal_control(character) && !matches!(character, '\t' | '\n')) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        // On its own, a carriage return lets the rest of a line overwrite its start.
        let is_layout = matches!(character, '\t' | '\n') || text[at..].starts_with("\r\n");
        if is_terminal_control(character) && !is_layout {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        for (text, expected) in [
            ("a\tb\r\nä 日本 👩\u{200d}💻\n", "a\tb\r\nä 日本 👩\u{200d}💻\n"),
            ("\x1b[2J\x07\0", r"\u001b[2J\u0007\u0000"),
            ("ok\rno\x08\x7f", r"ok\u000dno\u0008\u007f"),
            ("\u{9b}2J\u{202e}a\u{2066}\u{2028}", r"\u009b2J\u202ea\u2066\u2028"),
        ] {
            assert_eq!(escape_controls(text), expected);
        }
    }
}
