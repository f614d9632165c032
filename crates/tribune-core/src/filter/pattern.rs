//! A cost estimate for regular expressions in filters. Compilation time depends mostly on character classes: each
//! expands to as many as a thousand ranges and takes half a millisecond when case-insensitive. Classes are therefore
//! counted before compiling.

/// Maximum number of regular expressions and character classes in a filter. Compiling this many takes at most 30 ms,
/// and typical filters have only a few.
pub(super) const COMPLEXITY_MAX: usize = 64;

/// Counts one for the expression plus one per character class, such as `[…]`, `\w` or `\pL`.
pub(super) fn regex_complexity(text: &str) -> usize {
    let mut classes = 0;
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let is_class = match byte {
            b'[' => true,
            b'\\' => bytes.next().is_some_and(|escaped| b"pPwWdDsS".contains(&escaped)),
            _ => false,
        };
        classes += usize::from(is_class);
    }
    1 + classes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complexity_counts_character_classes() {
        assert_eq!(regex_complexity(r"^web-[0-9]+\.\w+\[\\d$"), 3);
        // Three seconds of work in a request of 15 kB.
        assert_eq!(regex_complexity(&format!("(?i){}", r"\pL".repeat(5000))), 5001);
    }
}
