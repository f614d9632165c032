//! Bytes in a text area. A browser changes every line ending and cannot hold binary data, so other fields carry those.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use maud::{Html, html};
use tribune_api::QueryParameters;

use super::line_ending::LineEnding;
use crate::api::ApiFailure;
use crate::components::counted;

/// A key's value or a policy's rules in an editor.
#[derive(Debug, Clone, Default)]
pub(crate) struct TextDraft {
    pub(crate) bytes: Vec<u8>,
    /// The ending that new lines get. The bytes do not show it as long as they have no line break.
    line_ending: LineEnding,
}

/// The text area of a [`TextDraft`].
#[derive(Debug)]
pub(crate) struct TextArea {
    pub(crate) name: &'static str,
    pub(crate) label: &'static str,
    pub(crate) placeholder: &'static str,
    pub(crate) rows: usize,
    pub(crate) has_focus: bool,
}

impl TextDraft {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        let line_ending = as_text(&bytes).and_then(LineEnding::of).unwrap_or_default();
        Self { bytes, line_ending }
    }

    /// Reads the fields of the text area `name`. A form without it gives the exact bytes in the field `encoded`.
    pub(crate) fn from_form(fields: &QueryParameters, name: &str) -> Result<Self, ApiFailure> {
        let original = STANDARD.decode(fields.get("encoded").unwrap_or_default()).map_err(|error| {
            ApiFailure::new(StatusCode::BAD_REQUEST, format!("failed to decode the submitted value: {error}"))
        })?;
        let Some(typed) = fields.get(name) else { return Ok(Self::new(original)) };
        // A binary value stays until the user types something in its place.
        if typed.is_empty() && as_text(&original).is_none() {
            return Ok(Self::new(original));
        }

        let chosen = LineEnding::ALL.into_iter().find(|ending| Some(ending.name()) == fields.get("line_ending"));
        let chosen = chosen.unwrap_or_default();
        let text = chosen.apply(typed, as_text(&original).unwrap_or_default());
        let line_ending = match LineEnding::of(&text) {
            Some(actual) => actual,
            None if chosen == LineEnding::Mixed => LineEnding::default(),
            None => chosen,
        };
        Ok(Self { bytes: text.into_bytes(), line_ending })
    }

    /// Renders the text area and the choice of the line ending. `more` are further inputs for the row below the text.
    pub(crate) fn fields(&self, area: &TextArea, more: Html) -> Html {
        let text = as_text(&self.bytes);
        let is_mixed = self.line_ending == LineEnding::Mixed;
        html! {
            @if text.is_none() || is_mixed { input type="hidden" name="encoded" value=(STANDARD.encode(&self.bytes)); }
            @if text.is_none() {
                p.notice { strong { (area.label) ": " (describe_bytes(&self.bytes)) ". " } "It is kept unless you replace it below." }
            }
            label {
                @if text.is_some() { (area.label) } @else { "Replace with text" }
                // The HTML parser drops the first line break, which must not be one of the text's own.
                textarea name=(area.name) rows=(if text.is_some() { area.rows } else { 3 }) placeholder=(area.placeholder)
                    spellcheck="false" autofocus[area.has_focus] { "\n" (text.unwrap_or_default()) }
            }
            div.options {
                label {
                    "Line endings"
                    select name="line_ending" {
                        @for ending in LineEnding::ALL { @if ending != LineEnding::Mixed || is_mixed {
                            option value=(ending.name()) selected[ending == self.line_ending] { (option_label(ending)) }
                        } }
                    }
                }
                (more)
            }
            p.muted.hint role="status" {}
        }
    }
}

fn option_label(ending: LineEnding) -> &'static str {
    match ending {
        LineEnding::Lf => "LF (Unix)",
        LineEnding::CrLf => "CRLF (Windows)",
        LineEnding::Cr => "CR",
        LineEnding::Mixed => "Mixed: each line keeps its own",
    }
}

/// Returns the bytes as text, or `None` if a page cannot hold them. The HTML parser replaces NUL.
pub(crate) fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

/// Describes what a diff does not show, such as "12 bytes of text with CRLF line endings".
pub(crate) fn describe_bytes(bytes: &[u8]) -> String {
    let size = counted(bytes.len(), "byte", "bytes");
    match as_text(bytes).map(LineEnding::of) {
        None => format!("{size} of binary data"),
        Some(None) if bytes.is_empty() => "empty".to_owned(),
        Some(None) => format!("{size} of text without a line break"),
        Some(Some(ending)) => format!("{size} of text with {} line endings", ending.name()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(form: &str) -> Result<TextDraft, ApiFailure> {
        TextDraft::from_form(&QueryParameters::parse(form).unwrap(), "value")
    }

    #[test]
    fn typed_text_gets_the_chosen_line_ending() {
        let check = |form, expected: &[u8]| assert_eq!(submit(form).unwrap().bytes, expected, "{form}");
        check("value=a%0D%0Ab", b"a\nb");
        check("value=a%0D%0Ab&line_ending=CRLF", b"a\r\nb");
        check("value=a%0D%0Ab&line_ending=CR", b"a\rb");
        assert_eq!(submit("value=a&line_ending=CRLF").unwrap().line_ending, LineEnding::CrLf);
    }

    #[test]
    fn a_binary_value_stays_until_text_replaces_it() {
        let check = |form, expected: &[u8]| assert_eq!(submit(form).unwrap().bytes, expected, "{form}");
        check("encoded=AAE%3D", b"\0\x01");
        check("encoded=AAE%3D&value=", b"\0\x01");
        check("encoded=AAE%3D&value=a", b"a");
        check("encoded=YQ0KYgo%3D&value=&line_ending=mixed", b"");
        assert!(submit("encoded=%21").is_err());
    }
}
