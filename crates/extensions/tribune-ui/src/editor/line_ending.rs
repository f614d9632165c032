//! The line endings of a text. A text area has only one kind of line break, so the editor has to put them back.

use std::collections::{HashMap, VecDeque};

/// How the lines of a text end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LineEnding {
    #[default]
    Lf,
    CrLf,
    Cr,
    /// Not all lines end alike.
    Mixed,
}

impl LineEnding {
    pub(crate) const ALL: [Self; 4] = [Self::Lf, Self::CrLf, Self::Cr, Self::Mixed];

    /// Returns the line ending of a text, or `None` if it has no line break.
    pub(crate) fn of(text: &str) -> Option<Self> {
        let mut breaks = lines(text).map(|line| split_line(line).1).filter(|ending| !ending.is_empty());
        let first = breaks.next()?;
        if breaks.any(|ending| ending != first) {
            return Some(Self::Mixed);
        }
        Self::ALL.into_iter().find(|ending| ending.characters() == Some(first))
    }

    /// Returns the name in sentences and in forms.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Lf => "LF",
            Self::CrLf => "CRLF",
            Self::Cr => "CR",
            Self::Mixed => "mixed",
        }
    }

    fn characters(self) -> Option<&'static str> {
        match self {
            Self::Lf => Some("\n"),
            Self::CrLf => Some("\r\n"),
            Self::Cr => Some("\r"),
            Self::Mixed => None,
        }
    }

    /// Gives the lines of `text` this ending. Mixed endings are those that the lines have in `original`.
    pub(crate) fn apply(self, text: &str, original: &str) -> String {
        match self.characters() {
            Some(ending) => with_ending(text, ending),
            None => with_original_endings(text, original),
        }
    }
}

/// Splits a text after each LF, CRLF and lone CR.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let length = match rest.find(['\r', '\n']) {
            Some(at) if rest[at..].starts_with("\r\n") => at + 2,
            Some(at) => at + 1,
            None if rest.is_empty() => return None,
            None => rest.len(),
        };
        let (line, after) = rest.split_at(length);
        rest = after;
        Some(line)
    })
}

/// Splits one of [`lines`] into its text and its ending, which only the last line may lack.
pub(crate) fn split_line(line: &str) -> (&str, &str) {
    line.split_at(line.trim_end_matches(['\r', '\n']).len())
}

/// Replaces every line ending.
pub(crate) fn with_ending(text: &str, ending: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n").replace('\n', ending)
}

/// Gives each line the ending that it has in `original`. A line that is not there ends like the one in its place.
fn with_original_endings(text: &str, original: &str) -> String {
    let old: Vec<_> = lines(original).map(split_line).collect();
    let new: Vec<_> = lines(text).map(split_line).collect();

    // Equal lines, such as blank ones, are told apart by their distance from the start or the end.
    let head = old.iter().zip(&new).take_while(|(old, new)| old.0 == new.0).count();
    let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(|(old, new)| old.0 == new.0).count();
    let mut endings: HashMap<&str, VecDeque<&str>> = HashMap::new();
    for (line, ending) in &old[head..old.len() - tail] {
        endings.entry(line).or_default().push_back(ending);
    }

    let mut result = String::with_capacity(text.len());
    let mut previous = "\n";
    for (number, (line, line_break)) in new.iter().enumerate() {
        result.push_str(line);
        if line_break.is_empty() {
            break;
        }
        let from_end = new.len() - number;
        let known = if number < head {
            Some(old[number].1)
        } else if from_end <= tail {
            Some(old[old.len() - from_end].1)
        } else {
            endings.get_mut(line).and_then(VecDeque::pop_front).or(old.get(number).map(|old| old.1))
        };
        let mut ending = known.filter(|ending| !ending.is_empty()).unwrap_or(previous);
        // A CR and the LF of a blank line after it would read as one line break.
        if ending == "\n" && result.ends_with('\r') {
            ending = "\r";
        }
        result.push_str(ending);
        previous = ending;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_ending_is_detected() {
        let name = |text| LineEnding::of(text).map_or("none", LineEnding::name);
        assert_eq!(["", "a", "a\nb", "\r\n\r\n", "a\rb\r"].map(name), ["none", "none", "LF", "CRLF", "CR"]);
        assert_eq!(["a\r\nb\n", "a\n\r", "\r\r\n"].map(name), ["mixed"; 3]);
    }

    #[test]
    fn every_short_text_survives_a_text_area() {
        let mut texts = vec![String::new()];
        for _ in 0..7 {
            texts = texts.iter().flat_map(|text| ["a", "\r", "\n"].map(|next| format!("{text}{next}"))).collect();
            for text in &texts {
                let submitted = with_ending(text, "\r\n");
                assert_eq!(&LineEnding::of(text).unwrap_or_default().apply(&submitted, text), text);
            }
        }
    }

    #[test]
    fn an_edit_keeps_the_mixed_endings_of_other_lines() {
        let check = |original, typed, expected| assert_eq!(LineEnding::Mixed.apply(typed, original), expected);
        check("a\nb\r\nc\n", "a\nB\nc\n", "a\nB\r\nc\n");
        check("a\nb\r\nc\rd", "x\nb\nc\ny\nd\n", "x\nb\r\nc\ry\rd\r");
        check("a\r\n\nb\n\r\nc", "b\n\nc", "b\n\r\nc");
        check("a\rb\n\n", "a\n\n", "a\r\r");
    }
}
