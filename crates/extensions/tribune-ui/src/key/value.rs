//! A key's value as text, formatted JSON or a hex dump.

use maud::{Html, html};
use serde::de::IgnoredAny;
use tribune_api::json::indent_text;
use tribune_api::kv::KvPair;

use crate::components::{choice, counted, panel};
use crate::page_request::PageRequest;

/// Maximum number of bytes in a hex dump. The full value can be downloaded.
const HEX_BYTES_MAX: usize = 2048;
/// Maximum size of formatted JSON, which grows quickly with nesting depth.
const LINES_BYTES_MAX: usize = 1 << 20;

/// Renders the value, formatted if it is JSON and the user has not chosen otherwise.
pub(super) fn formatted(request: &PageRequest, entry: &KvPair) -> Html {
    let Some(lines) = str::from_utf8(&entry.value).ok().and_then(json_in_lines) else { return stored(entry) };
    let is_raw = request.query.get("as") == Some("text");
    let format =
        choice(request, "Format", "as", if is_raw { "text" } else { "" }, &[("", "Formatted"), ("text", "Raw")]);
    panel(
        &title(entry),
        format,
        if is_raw {
            plain(&entry.value)
        } else {
            html! { pre.value { (lines) } }
        },
    )
}

/// Renders the value as it is stored.
pub(super) fn stored(entry: &KvPair) -> Html {
    panel(&title(entry), html! {}, plain(&entry.value))
}

fn title(entry: &KvPair) -> String {
    let flags = if entry.flags == 0 { String::new() } else { format!(", flags {}", entry.flags) };
    format!("Value ({}{flags})", counted(entry.value.len(), "byte", "bytes"))
}

fn plain(bytes: &[u8]) -> Html {
    html! {
        @match str::from_utf8(bytes) {
            Ok("") => p.note { "The value is empty." },
            // Browsers drop a line break at the start of the element.
            Ok(text) if !text.contains('\0') => pre.value { @if text.starts_with(['\r', '\n']) { "\n" } (text) },
            _ => pre.value.hex { (hex_lines(bytes)) },
        }
    }
}

/// Indents a JSON object or array, and changes nothing else. Returns `None` for other text, or if the result is too large.
fn json_in_lines(text: &str) -> Option<String> {
    if !text.trim_start().starts_with(['{', '[']) {
        return None;
    }
    serde_json::from_str::<IgnoredAny>(text).ok()?;
    indent_text(text, "  ", LINES_BYTES_MAX)
}

fn hex_lines(bytes: &[u8]) -> String {
    let line = |(number, part): (usize, &[u8])| {
        let hex: Vec<_> = part.iter().map(|byte| format!("{byte:02x}")).collect();
        let text: String = part.iter().map(|byte| if byte.is_ascii_graphic() { *byte as char } else { '.' }).collect();
        format!("{:06x}  {:<47}  {text}\n", number * 16, hex.join(" "))
    };
    let shown = &bytes[..bytes.len().min(HEX_BYTES_MAX)];
    let rest = if shown.len() < bytes.len() { "…" } else { "" };
    shown.chunks(16).enumerate().map(line).collect::<String>() + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_formatting_preserves_key_order() {
        assert_eq!(json_in_lines(r#"{"b":1,"a":[]}"#).as_deref(), Some("{\n  \"b\": 1,\n  \"a\": []\n}"));
        assert_eq!(json_in_lines("{} and more"), None);
        let deep = format!("{}{}{}", "[".repeat(120), vec!["1"; 20_000].join(","), "]".repeat(120));
        assert_eq!(json_in_lines(&deep), None, "forty kilobytes would become five megabytes");
    }

    #[test]
    fn json_formatting_changes_only_whitespace() {
        let text = r#"{"a":1.10,"a":12345678901234567890123,"b":[-0,1E3,1e999],"\u00e9\/":"\ud800\"{,\\"}"#;
        assert_eq!(json_in_lines(text).unwrap().replace([' ', '\n'], ""), text);
        assert_eq!(json_in_lines(r#"[ "a ,  b" ]"#).as_deref(), Some("[\n  \"a ,  b\"\n]"));
    }
}
