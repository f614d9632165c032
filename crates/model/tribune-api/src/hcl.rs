//! Parses HCL and JSON into a [`ConfigNode`] tree, for configuration files and policy rules.
//!
//! Consul uses HCL 1, which allows constructs that HCL 2 rejects: several attributes on one line, quoted keys in
//! blocks, and JSON inside `.hcl`. This parser accepts the literal values of both versions. Expressions, functions and
//! variables are rejected with an explanation, and `${…}` in a string is literal text. JSON is first validated by
//! serde_json and then parsed by the same grammar, with `:` in place of `=`.

mod nearest_name;
mod tree;

use std::sync::Arc;

pub use nearest_name::nearest_name;
pub use tree::{ConfigNode, ConfigValue, Diagnostic, Entries, SourceLocation, whole};

/// Maximum nesting depth of lists and blocks. Real configurations stay below ten; the limit prevents a hostile file
/// from overflowing the stack.
const DEPTH_MAX: usize = 64;

/// The input format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigFormat {
    /// HCL 1 or 2. Input that begins with `{` may be JSON.
    Hcl,
    /// Strict JSON.
    Json,
}

/// Parses a document. The result is always a [`ConfigValue::Map`]. `source` identifies it in errors.
pub fn parse(text: &str, source: &str, format: ConfigFormat) -> Result<ConfigNode, Diagnostic> {
    let source: Arc<str> = source.into();
    // Accept empty files, which templates produce when they have nothing to render.
    let format = if text.trim().is_empty() { ConfigFormat::Hcl } else { format };
    if format == ConfigFormat::Json {
        serde_json::from_str::<serde::de::IgnoredAny>(text).map_err(|error| json_error(&source, &error))?;
    }

    let mut reader = ConfigParser { rest: text, source, line: 1, column: 1, format };
    reader.skip_blank()?;
    let location = reader.current_location();
    let is_block = reader.take_char('{');
    if format == ConfigFormat::Json && !is_block {
        return Err(reader.error_here("expected a JSON object starting with '{'"));
    }

    let entries = reader.parse_entries(is_block, 1)?;
    reader.skip_blank()?;
    match reader.rest.chars().next() {
        None => Ok(ConfigNode { location, value: ConfigValue::Map(entries) }),
        Some(found) => Err(reader.error_here(format!("unexpected {found:?} after the end of the block"))),
    }
}

fn json_error(source: &Arc<str>, error: &serde_json::Error) -> Diagnostic {
    let line = error.line() as u32;
    let column = error.column() as u32;
    let whole = error.to_string();
    let message = whole.split(" at line ").next().unwrap_or(&whole);
    SourceLocation { source: source.clone(), line, column }.diagnostic(format!("invalid JSON: {message}"))
}

struct ConfigParser<'a> {
    rest: &'a str,
    source: Arc<str>,
    line: u32,
    column: u32,
    format: ConfigFormat,
}

impl ConfigParser<'_> {
    /// Parses entries through the end of the block or of the input.
    fn parse_entries(&mut self, is_block: bool, depth: usize) -> Result<Entries, Diagnostic> {
        let mut entries = Vec::new();
        loop {
            self.skip_blank()?;
            if is_block && self.take_char('}') || !is_block && self.rest.is_empty() {
                return Ok(entries);
            }
            if self.rest.is_empty() {
                return Err(self.error_here("unexpected end of input inside a block: missing '}'"));
            }
            entries.push(self.parse_entry(depth)?);
            self.skip_blank()?;
            self.take_char(',');
        }
    }

    /// Parses `key = value`, `key: value`, `key { … }` or `key "label" { … }`, which means `key { label { … } }`.
    fn parse_entry(&mut self, depth: usize) -> Result<(String, ConfigNode), Diagnostic> {
        if depth > DEPTH_MAX {
            return Err(self.error_here(format!("blocks are nested more than {DEPTH_MAX} levels deep")));
        }

        let location = self.current_location();
        let key = self.parse_key()?;
        self.skip_blank()?;

        let value = if self.take_char('=') || self.take_char(':') {
            self.skip_blank()?;
            self.parse_value(depth)?.value
        } else if self.take_char('{') {
            ConfigValue::Map(self.parse_entries(true, depth + 1)?)
        } else if self.rest.starts_with('"') || self.is_at_bare_label() {
            ConfigValue::Map(vec![self.parse_entry(depth + 1)?])
        } else {
            return Err(self.error_here(format!("expected '=' or '{{' after the key {key:?}")));
        };
        Ok((key, ConfigNode { location, value }))
    }

    /// Returns whether the input is at an unquoted label followed by a block, as in `key web { … }`.
    fn is_at_bare_label(&self) -> bool {
        let after = self.rest.trim_start_matches(is_word_char);
        after.len() < self.rest.len() && after.trim_start().starts_with('{')
    }

    fn parse_key(&mut self) -> Result<String, Diagnostic> {
        if self.rest.starts_with('"') {
            return self.parse_string();
        }
        let word = self.parse_word();
        if word.is_empty() {
            let found = self.rest.chars().next().unwrap_or(' ');
            return Err(self.error_here(format!("expected a key, found {found:?}")));
        }
        Ok(word)
    }

    fn parse_value(&mut self, depth: usize) -> Result<ConfigNode, Diagnostic> {
        if depth > DEPTH_MAX {
            return Err(self.error_here(format!("lists are nested more than {DEPTH_MAX} levels deep")));
        }

        let location = self.current_location();
        let value = match self.rest.chars().next() {
            Some('"') => ConfigValue::Text(self.parse_string()?),
            Some('[') => ConfigValue::List(self.parse_list(depth)?),
            Some('{') => {
                self.take_char('{');
                ConfigValue::Map(self.parse_entries(true, depth + 1)?)
            }
            Some('<') if self.rest.starts_with("<<") => ConfigValue::Text(self.parse_heredoc()?),
            Some(first) if first == '-' || first.is_ascii_digit() => ConfigValue::Number(self.parse_number()?),
            Some(_) => self.parse_bare_word()?,
            None => return Err(self.error_here("unexpected end of input: expected a value")),
        };
        Ok(ConfigNode { location, value })
    }

    fn parse_list(&mut self, depth: usize) -> Result<Vec<ConfigNode>, Diagnostic> {
        self.take_char('[');
        let mut items = Vec::new();
        loop {
            self.skip_blank()?;
            if self.take_char(']') {
                return Ok(items);
            }
            items.push(self.parse_value(depth + 1)?);
            self.skip_blank()?;
            if !self.take_char(',') && !self.rest.starts_with(']') {
                return Err(self.error_here("expected ',' or ']' in a list"));
            }
        }
    }

    fn parse_bare_word(&mut self) -> Result<ConfigValue, Diagnostic> {
        let start = self.current_location();
        let word = self.parse_word();
        match word.as_str() {
            "true" => Ok(ConfigValue::Bool(true)),
            "false" => Ok(ConfigValue::Bool(false)),
            "null" => Ok(ConfigValue::Null),
            "" => {
                let found = self.rest.chars().next().unwrap_or(' ');
                Err(self.error_here(format!("expected a value, found {found:?}")))
            }
            _ => Err(start.diagnostic(format!(
                "{word} is not a value: strings must be quoted (\"{word}\"), and variables and functions are not \
                 supported"
            ))),
        }
    }

    fn parse_number(&mut self) -> Result<serde_json::Number, Diagnostic> {
        let start = self.current_location();
        let end = self.rest.find(|c: char| !(c.is_ascii_alphanumeric() || "+-.".contains(c)));
        let text = &self.rest[..end.unwrap_or(self.rest.len())];
        let (sign, digits) = text.strip_prefix('-').map_or((1, text), |digits| (-1, digits));
        let number = match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
            // `from_str_radix` would accept a second sign.
            Some(hex) if hex.starts_with(['+', '-']) => None,
            Some(hex) => i64::from_str_radix(hex, 16).ok().map(|it| (sign * it).into()),
            None => text.parse().ok(),
        };
        let number = number.ok_or_else(|| {
            start.diagnostic(format!("{text} is not a number; durations and addresses must be quoted"))
        })?;
        self.skip_bytes(text.len());
        Ok(number)
    }

    fn parse_string(&mut self) -> Result<String, Diagnostic> {
        let start = self.current_location();
        self.take_char('"');
        let mut text = String::new();
        let mut interpolations = 0_usize;
        loop {
            let Some(next) = self.next_char() else {
                return Err(start.diagnostic("unterminated string"));
            };
            match next {
                '"' if interpolations == 0 => return Ok(text),
                '\n' if interpolations == 0 => {
                    return Err(start.diagnostic("unterminated string on this line; use <<EOF for multi-line strings"));
                }
                '\\' if interpolations == 0 => text.push(self.parse_escape()?),
                '$' if self.format == ConfigFormat::Hcl && self.rest.starts_with('{') => {
                    self.skip_bytes(1);
                    text.push_str("${");
                    interpolations += 1;
                }
                other => {
                    match other {
                        '{' if interpolations > 0 => interpolations += 1,
                        '}' => interpolations = interpolations.saturating_sub(1),
                        _ => {}
                    }
                    text.push(other);
                }
            }
        }
    }

    fn parse_escape(&mut self) -> Result<char, Diagnostic> {
        let location = self.current_location();
        let code = match self.next_char() {
            Some('n') => return Ok('\n'),
            Some('t') => return Ok('\t'),
            Some('r') => return Ok('\r'),
            Some('b') => return Ok('\u{8}'),
            Some('f') => return Ok('\u{c}'),
            Some('a') => return Ok('\u{7}'),
            Some('v') => return Ok('\u{b}'),
            Some(same @ ('"' | '\\' | '/')) => return Ok(same),
            Some('x') => self.parse_hex(2),
            Some('u') => self.parse_unicode(),
            Some('U') => self.parse_hex(8),
            _ => None,
        };
        code.and_then(char::from_u32)
            .ok_or_else(|| location.diagnostic("unknown escape sequence; write \\\\ for a literal backslash"))
    }

    /// Parses four hex digits, or a surrogate pair (JSON's encoding of characters beyond U+FFFF).
    fn parse_unicode(&mut self) -> Option<u32> {
        let high = self.parse_hex(4)?;
        if !(0xD800..0xDC00).contains(&high) {
            return Some(high);
        }
        if !self.rest.starts_with("\\u") {
            return None;
        }
        self.skip_bytes(2);
        let low = self.parse_hex(4)?;
        (0xDC00..0xE000).contains(&low).then(|| 0x1_0000 + ((high - 0xD800) << 10) + (low - 0xDC00))
    }

    fn parse_hex(&mut self, digits: usize) -> Option<u32> {
        let text = self.rest.get(..digits).filter(|text| text.bytes().all(|b| b.is_ascii_hexdigit()))?;
        let code = u32::from_str_radix(text, 16).ok()?;
        self.skip_bytes(digits);
        Some(code)
    }

    /// Parses `<<EOF` or `<<-EOF`, which strips the common indentation.
    fn parse_heredoc(&mut self) -> Result<String, Diagnostic> {
        let start = self.current_location();
        self.skip_bytes(2);
        let is_indented = self.take_char('-');
        let marker = self.parse_word();
        let mut lines = Vec::new();
        self.take_char('\r');
        if marker.is_empty() || !self.take_char('\n') {
            return Err(start.diagnostic("expected a marker and a line break after <<, as in <<EOF"));
        }

        loop {
            if self.rest.is_empty() {
                let text = format!("unterminated heredoc <<{marker}; end it with {marker} on its own line");
                return Err(start.diagnostic(text));
            }

            let line = self.rest.split('\n').next().unwrap_or_default();
            if line.trim() == marker {
                let length = line.len();
                self.skip_bytes(length);
                break;
            }

            let length = line.len();
            let line = line.trim_end_matches('\r').to_owned();
            self.skip_bytes(length);
            self.take_char('\n');
            lines.push(line);
        }

        let indent = if is_indented { common_indent(&lines) } else { 0 };
        Ok(lines.iter().map(|line| format!("{}\n", line.get(indent..).unwrap_or_default())).collect())
    }

    fn parse_word(&mut self) -> String {
        let end = self.rest.find(|c| !is_word_char(c));
        let word = self.rest[..end.unwrap_or(self.rest.len())].to_owned();
        self.skip_bytes(word.len());
        word
    }

    /// Skips white space and comments (`#`, `//`, `/* */`).
    fn skip_blank(&mut self) -> Result<(), Diagnostic> {
        loop {
            let blank = self.rest.len() - self.rest.trim_start().len();
            self.skip_bytes(blank);
            if self.rest.starts_with('#') || self.rest.starts_with("//") {
                let end = self.rest.find('\n').unwrap_or(self.rest.len());
                self.skip_bytes(end);
            } else if self.rest.starts_with("/*") {
                let Some(end) = self.rest[2..].find("*/") else {
                    return Err(self.error_here("unterminated comment; close it with */"));
                };
                self.skip_bytes(end + "/**/".len());
            } else {
                return Ok(());
            }
        }
    }

    fn take_char(&mut self, expected: char) -> bool {
        let found = self.rest.starts_with(expected);
        if found {
            self.skip_bytes(expected.len_utf8());
        }
        found
    }

    fn next_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.skip_bytes(next.len_utf8());
        Some(next)
    }

    /// Advances by `bytes`, tracking the line and column.
    fn skip_bytes(&mut self, bytes: usize) {
        let (skipped, rest) = self.rest.split_at(bytes);
        for char in skipped.chars() {
            if char == '\n' {
                self.line += 1;
                self.column = 1;
            } else {
                self.column += 1;
            }
        }
        self.rest = rest;
    }

    fn current_location(&self) -> SourceLocation {
        SourceLocation { source: self.source.clone(), line: self.line, column: self.column }
    }

    fn error_here(&self, text: impl Into<String>) -> Diagnostic {
        self.current_location().diagnostic(text)
    }
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || "_-.".contains(c)
}

fn common_indent(lines: &[String]) -> usize {
    let indents = lines.iter().filter(|line| !line.trim().is_empty());
    indents.map(|line| line.len() - line.trim_start_matches([' ', '\t']).len()).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(text: &str, expected: serde_json::Value) {
        assert_eq!(parse(text, "x.hcl", ConfigFormat::Hcl).unwrap().to_json(), expected, "{text}");
    }

    fn refuse(text: &str, format: ConfigFormat, expected: &str) {
        let error = parse(text, "x", format).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }

    #[test]
    fn hcl1_and_hcl2_are_parsed() {
        check("a = 1\nb = \"x\" # c\nc = true // d", json!({"a": 1, "b": "x", "c": true}));
        check("ports { http = 1 dns = -1 }", json!({"ports": {"http": 1, "dns": -1}}));
        check("ports = { http = 1, dns = 2 }", json!({"ports": {"http": 1, "dns": 2}}));
        check("h { \"X-Foo\" = [\"a\", \"b\",] }", json!({"h": {"X-Foo": ["a", "b"]}}));
        check("t \"lan\" { port = 0x10 }", json!({"t": {"lan": {"port": 16}}}));
        check("{\"a\": {\"b\": [1.5, null]}}", json!({"a": {"b": [1.5, null]}}));
        check("/* x\n */ a = \"${v(\"q\")}\\n\\u00e4\"", json!({"a": "${v(\"q\")}\nä"}));
        check("a = <<-EOF\n    x\n      y\n    EOF\nb = 1", json!({"a": "x\n  y\n", "b": 1}));
        check("/*/ a = 1 */ b = 2 /**/", json!({"b": 2}));
        check("key web { a = 1 }", json!({"key": {"web": {"a": 1}}}));
        check("", json!({}));
    }

    #[test]
    fn empty_file_parses_as_empty_object() {
        for text in ["", " \n"] {
            assert_eq!(parse(text, "x.json", ConfigFormat::Json).unwrap().to_json(), json!({}));
        }
    }

    #[test]
    fn json_escapes_are_decoded() {
        let node = parse(r#"{"a": "\ud83d\ude00\/ ${x", "b": -1e3}"#, "x", ConfigFormat::Json).unwrap();
        assert_eq!(node.to_json(), json!({"a": "😀/ ${x", "b": -1000}));
    }

    #[test]
    fn syntax_errors_include_their_position() {
        refuse("a = 1\nb = web", ConfigFormat::Hcl, "x:2:5: web is not a value: strings must be quoted");
        refuse("a = -0x-8000000000000000", ConfigFormat::Hcl, "is not a number");
        refuse("a = 10s", ConfigFormat::Hcl, "x:1:5: 10s is not a number; durations");
        refuse("a {\n b = 1", ConfigFormat::Hcl, "x:2:7: unexpected end of input inside a block");
        refuse("a = \"x\ny\"", ConfigFormat::Hcl, "x:1:5: unterminated string on this line");
        refuse("a = \"\\q\"", ConfigFormat::Hcl, "unknown escape");
        refuse("a", ConfigFormat::Hcl, "expected '=' or '{' after the key \"a\"");
        refuse("a = [1 2]", ConfigFormat::Hcl, "expected ',' or ']'");
        refuse("{\"a\": 1} b", ConfigFormat::Hcl, "after the end");
        refuse("{\"a\": 1,}", ConfigFormat::Json, "x:1:9: invalid JSON: key must be");
        refuse("[]", ConfigFormat::Json, "starting with '{'");
        refuse("/* x", ConfigFormat::Hcl, "unterminated comment");
        refuse("a = <<EOF\nx", ConfigFormat::Hcl, "unterminated heredoc");
    }

    #[test]
    fn nesting_depth_is_limited() {
        refuse(&format!("a = {}", "[".repeat(100_000)), ConfigFormat::Hcl, "nested more than 64");
        refuse(&"a { ".repeat(100_000), ConfigFormat::Hcl, "nested more than 64");
        refuse(&format!("a {}", "\"x\" ".repeat(100_000)), ConfigFormat::Hcl, "nested more than 64");
    }
}

#[cfg(test)]
mod fuzz;
