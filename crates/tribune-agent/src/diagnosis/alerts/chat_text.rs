//! Keeps text from turning into a link, a mention or another line in a chat.
//!
//! Whoever registers a service or a check chooses its name. Chat services have no common way to escape text, and all
//! turn a bare address into a link. A zero-width space ends such markup in each of them, and leaves the name readable.

const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Returns one line that a chat shows as text.
pub(super) fn escape_for_chat(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    let mut previous = ' ';
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        if character == '<' {
            escaped.push_str("&lt;");
        } else if character.is_control() || changes_layout(character) {
            escaped.push(' ');
        } else {
            escaped.push(character);
        }
        if characters.peek().is_some_and(|next| continues_markup(previous, character, *next)) {
            escaped.push(ZERO_WIDTH_SPACE);
        }
        previous = character;
    }
    escaped
}

/// Returns whether a character separates lines, or reverses the direction of the text.
fn changes_layout(character: char) -> bool {
    matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn continues_markup(previous: char, character: char, next: char) -> bool {
    match character {
        // A mention, a channel, a character reference such as `&#64;`, and the target of `[text](target)`.
        '@' | '#' | '~' | '&' | ']' => !next.is_whitespace(),
        // The scheme of a URL.
        ':' => previous.is_alphabetic() && !next.is_whitespace(),
        // A domain name, also with the ideographic full stop that browsers accept. An IP address stays as it is.
        '.' | '\u{3002}' => next.is_alphabetic(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_becomes_no_link_mention_or_line() {
        for (text, expected) in [
            ("Node web-1 (10.0.0.1:80) is down. Run: a_b", "Node web-1 (10.0.0.1:80) is down. Run: a_b"),
            ("[Log in](https://a.test/)", "[Log in]^(https:^//a.^test/)"),
            ("<https://a.test|Log in>", "&lt;https:^//a.^test|Log in>"),
            ("www.a.test mailto:b@a.test", "www.^a.^test mailto:^b@^a.^test"),
            ("@all <!here> <users/all> #ops ~ops &#64;all", "@^all &lt;!here> &lt;users/all> #^ops ~^ops &^#^64;all"),
            ("a\n[resolved] b\u{2028}c\u{202e}d", "a [resolved] b c d"),
        ] {
            assert_eq!(escape_for_chat(text).replace(ZERO_WIDTH_SPACE, "^"), expected);
        }
    }
}
