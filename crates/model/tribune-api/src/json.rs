//! JSON serialization that matches Go's output: `<`, `>`, `&` and the line separators U+2028 and U+2029 are escaped,
//! numbers use their shortest form, and the layout is compact or indented by four spaces with a trailing newline.
//!
//! Values are written directly into one buffer without building an intermediate tree.

use std::cell::Cell;
use std::fmt::Display;
use std::io::{self, Write};

use serde::{Serialize, Serializer};
use serde_json::ser::{CharEscape, CompactFormatter, Formatter, PrettyFormatter};

use crate::error::ApiError;

/// The output layout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Layout {
    /// No whitespace and no trailing newline; the default for programs.
    #[default]
    Compact,
    /// Indented by four spaces, with a trailing newline. Used for `?pretty`, and always in development mode.
    Pretty,
}

/// Serializes a value as JSON.
pub fn to_vec<T: Serialize + ?Sized>(value: &T, layout: Layout) -> Result<Vec<u8>, ApiError> {
    let mut out = Vec::new();
    let written = match layout {
        Layout::Compact => {
            value.serialize(&mut serde_json::Serializer::with_formatter(&mut out, GoFormatter(CompactFormatter)))
        }
        Layout::Pretty => {
            let indented = GoFormatter(PrettyFormatter::with_indent(b"    "));
            value.serialize(&mut serde_json::Serializer::with_formatter(&mut out, indented))
        }
    };
    written.map_err(|error| ApiError::server_error("failed to serialize the response as JSON").with_detail(error))?;
    if layout == Layout::Pretty {
        out.push(b'\n');
    }
    Ok(out)
}

/// Puts each field and element of valid JSON on a line of its own. Only whitespace changes: numbers, escapes and
/// repeated fields stay as they are written. Returns `None` if the result exceeds `bytes_max`, which deep nesting
/// reaches quickly.
pub fn indent_text(json: &str, indent: &str, bytes_max: usize) -> Option<String> {
    let mut text = String::with_capacity(json.len() * 2);
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut escaped = false;
    let mut chars = json.trim().chars().peekable();
    let line = |text: &mut String, depth: usize| {
        text.push('\n');
        (0..depth).for_each(|_| text.push_str(indent));
    };
    while let Some(character) = chars.next() {
        if text.len() > bytes_max {
            return None;
        }
        if in_string {
            text.push(character);
            in_string = escaped || character != '"';
            escaped = !escaped && character == '\\';
            continue;
        }
        match character {
            '{' | '[' => {
                text.push(character);
                while chars.next_if(|next| next.is_ascii_whitespace()).is_some() {}
                if let Some(end) = chars.next_if(|next| matches!(next, '}' | ']')) {
                    text.push(end);
                } else {
                    depth += 1;
                    line(&mut text, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                line(&mut text, depth);
                text.push(character);
            }
            ',' => {
                text.push(character);
                line(&mut text, depth);
            }
            ':' => text.push_str(": "),
            blank if blank.is_ascii_whitespace() => {}
            character => {
                in_string = character == '"';
                text.push(character);
            }
        }
    }
    Some(text)
}

/// Serializes a value as JSON, or returns an empty buffer for `None`.
pub fn found_to_vec<T: Serialize>(found: Option<T>, layout: Layout) -> Result<Vec<u8>, ApiError> {
    found.map_or_else(|| Ok(Vec::new()), |found| to_vec(&found, layout))
}

/// Streams the items into a JSON array; `[]` if there are none.
pub fn list_to_vec<I>(items: I, layout: Layout) -> Result<Vec<u8>, ApiError>
where
    I: IntoIterator,
    I::Item: Serialize,
{
    to_vec(&SeqJson::new(items), layout)
}

/// Serializes the pairs as a JSON object in the given order; `{}` if there are none. Go sorts maps by key, so callers
/// pass the pairs sorted.
pub fn object_to_vec<I, K, V>(pairs: I, layout: Layout) -> Result<Vec<u8>, ApiError>
where
    I: IntoIterator<Item = (K, V)>,
    K: Serialize,
    V: Serialize,
{
    to_vec(&MapJson::new(pairs), layout)
}

/// Applies Go's escaping and number format on top of another formatter's layout.
struct GoFormatter<F>(F);

macro_rules! delegate {
    ($($name:ident($($arg:ident: $type:ty),*);)*) => {$(
        fn $name<W: ?Sized + Write>(&mut self, writer: &mut W $(, $arg: $type)*) -> io::Result<()> {
            self.0.$name(writer $(, $arg)*)
        }
    )*};
}

impl<F: Formatter> Formatter for GoFormatter<F> {
    delegate! {
        begin_array();
        end_array();
        begin_array_value(first: bool);
        end_array_value();
        begin_object();
        end_object();
        begin_object_key(first: bool);
        end_object_key();
        begin_object_value();
        end_object_value();
    }

    fn write_string_fragment<W: ?Sized + Write>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()> {
        let bytes = fragment.as_bytes();
        let mut start = 0;
        let mut at = 0;
        while let Some(offset) = bytes[at..].iter().position(|&byte| matches!(byte, b'<' | b'>' | b'&' | 0xe2)) {
            at += offset;
            let (escape, width): (&[u8], usize) = match &bytes[at..] {
                [b'<', ..] => (b"\\u003c", 1),
                [b'>', ..] => (b"\\u003e", 1),
                [b'&', ..] => (b"\\u0026", 1),
                [0xe2, 0x80, 0xa8, ..] => (b"\\u2028", 3),
                [0xe2, 0x80, 0xa9, ..] => (b"\\u2029", 3),
                _ => {
                    at += 1;
                    continue;
                }
            };

            writer.write_all(&bytes[start..at])?;
            writer.write_all(escape)?;
            at += width;
            start = at;
        }
        writer.write_all(&bytes[start..])
    }

    fn write_char_escape<W: ?Sized + Write>(&mut self, writer: &mut W, escape: CharEscape) -> io::Result<()> {
        match escape {
            CharEscape::Backspace => writer.write_all(b"\\u0008"),
            CharEscape::FormFeed => writer.write_all(b"\\u000c"),
            other => self.0.write_char_escape(writer, other),
        }
    }

    fn write_f64<W: ?Sized + Write>(&mut self, writer: &mut W, value: f64) -> io::Result<()> {
        let magnitude = value.abs();
        if magnitude != 0.0 && !(1e-6..1e21).contains(&magnitude) {
            let text = format!("{value:e}");
            return writer.write_all(text.replace("e", if magnitude < 1.0 { "e" } else { "e+" }).as_bytes());
        }
        write!(writer, "{value}")
    }
}

/// Serializes an iterator as a JSON array. Can be serialized only once.
pub(crate) struct SeqJson<I>(Cell<Option<I>>);

impl<I> SeqJson<I> {
    pub(crate) fn new(items: I) -> Self {
        Self(Cell::new(Some(items)))
    }
}

impl<I: IntoIterator<Item: Serialize>> Serialize for SeqJson<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.take().into_iter().flatten())
    }
}

/// Serializes an iterator of pairs as a JSON object. Can be serialized only once.
pub(crate) struct MapJson<I>(Cell<Option<I>>);

impl<I> MapJson<I> {
    pub(crate) fn new(pairs: I) -> Self {
        Self(Cell::new(Some(pairs)))
    }
}

impl<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>> Serialize for MapJson<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.take().into_iter().flatten())
    }
}

/// Serializes a `Display` value as a JSON string.
pub(crate) struct DisplayJson<T>(pub(crate) T);

impl<T: Display> Serialize for DisplayJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compact<T: Serialize + ?Sized>(value: &T) -> String {
        String::from_utf8(to_vec(value, Layout::Compact).unwrap()).unwrap()
    }

    #[test]
    fn string_escaping_matches_go() {
        assert_eq!(compact("<a&b>"), r#""\u003ca\u0026b\u003e""#);
        assert_eq!(compact("\u{2028}€\u{2029}é"), "\"\\u2028€\\u2029é\"");
        assert_eq!(compact("\u{8}\u{c}\n\t\"\\\u{1}\u{7f}"), "\"\\u0008\\u000c\\n\\t\\\"\\\\\\u0001\u{7f}\"");
    }

    #[test]
    fn number_formatting_matches_go() {
        assert_eq!(compact(&[0.0, 1.0, 1.5, 0.00001, -2.25]), "[0,1,1.5,0.00001,-2.25]");
        assert_eq!(compact(&[1e-7, 1e21, 1.797e308, -1e20]), "[1e-7,1e+21,1.797e+308,-100000000000000000000]");
    }

    #[test]
    fn pretty_layout_uses_four_spaces_and_a_final_newline() {
        let text = list_to_vec([vec![1, 2], vec![]], Layout::Pretty).unwrap();
        assert_eq!(String::from_utf8(text).unwrap(), "[\n    [\n        1,\n        2\n    ],\n    []\n]\n");
        let text = object_to_vec([("a", 1)], Layout::Pretty).unwrap();
        assert_eq!(String::from_utf8(text).unwrap(), "{\n    \"a\": 1\n}\n");
    }
}
