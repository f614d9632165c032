//! Formats a log event as a text or JSON line, compatible with tools that parse Consul's logs.

use std::fmt::{self, Write as _};

use jiff::ZonedDateTime;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level};
use tribune_core::{INVITATION_PREFIX, escape_controls};

/// Maximum length of a message or field, in bytes.
const VALUE_BYTES_MAX: usize = 1024;

/// The texts that precede a secret. A user can type one where a name or an address belongs, which is then logged.
const SECRET_PREFIXES: [&str; 2] = [INVITATION_PREFIX, "token="];

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// `2021-03-01T10:00:00.123Z [INFO]  agent.server: message: key=value`
    Text,
    /// One JSON object.
    Json,
}

/// Message and fields of an event, without time, level and module.
#[derive(Debug, Default)]
pub(super) struct LogRecord {
    message: String,
    /// Numbers and booleans keep their JSON type. All other values are strings.
    fields: Vec<(&'static str, Value)>,
}

impl LogRecord {
    pub(super) fn from_event(event: &Event<'_>) -> Self {
        let mut record = Self::default();
        event.record(&mut record);
        record
    }

    /// Adds the fields of the event's span.
    pub(super) fn inherit_from(&mut self, span: &Self) {
        for (name, value) in &span.fields {
            self.inherit(name, value.clone());
        }
    }

    /// Adds a field, unless the event has its own of that name.
    pub(super) fn inherit(&mut self, name: &'static str, value: Value) {
        if self.fields.iter().all(|(own, _)| *own != name) {
            self.fields.push((name, value));
        }
    }

    /// Adds the number of similar lines that were suppressed before this one.
    pub(super) fn add_left_out(&mut self, lines: u64) {
        if lines > 0 {
            self.fields.push(("left_out", lines.into()));
        }
    }

    fn add_field(&mut self, field: &Field, field_value: Value) {
        match (field.name(), field_value) {
            ("message", Value::String(text)) => self.message = text,
            ("message", value) => self.message = value.to_string(),
            (name, field_value) => self.fields.push((name, field_value)),
        }
    }

    /// Formats the line, including the trailing newline.
    pub(super) fn format_line(&self, form: LogFormat, now: &ZonedDateTime, level: Level, target: &str) -> String {
        let line = match form {
            LogFormat::Text => self.format_text(now, level, target),
            LogFormat::Json => self.format_json(now, level, target),
        };
        // Logs are read in terminals, and JSON leaves some control characters as they are.
        escape_controls(&line).into_owned()
    }

    fn format_text(&self, now: &ZonedDateTime, level: Level, target: &str) -> String {
        let level = format!("[{level}]");
        let mut line =
            format!("{} {level:<7} {}: {}", format_time(now), module_name(target), escape_control(&self.message));
        for (at, (name, field_value)) in self.fields.iter().enumerate() {
            line.push_str(if at == 0 { ": " } else { " " });
            let rendered = match field_value {
                Value::String(text) => quoted_if_needed(text),
                value => value.to_string(),
            };
            let _ = write!(line, "{name}={rendered}");
        }
        line.push('\n');
        line
    }

    fn format_json(&self, now: &ZonedDateTime, level: Level, target: &str) -> String {
        let mut object = serde_json::Map::new();
        object.insert("@level".into(), level.as_str().to_lowercase().into());
        object.insert("@message".into(), self.message.clone().into());
        object.insert("@module".into(), module_name(target).into());
        object.insert("@timestamp".into(), now.strftime("%Y-%m-%dT%H:%M:%S%.6f%:z").to_string().into());
        for (name, field_value) in &self.fields {
            object.insert((*name).into(), field_value.clone());
        }
        format!("{}\n", Value::Object(object))
    }
}

impl Visit for LogRecord {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add_field(field, hide_secrets(truncate_text(&format!("{value:?}"))).into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add_field(field, hide_secrets(truncate_text(value)).into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add_field(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add_field(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add_field(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add_field(field, value.into());
    }
}

/// Truncates a value. Much logged data comes from clients and must not fill the disk.
fn truncate_text(text: &str) -> String {
    match text.len() {
        ..=VALUE_BYTES_MAX => text.to_owned(),
        length => format!("{}… ({length} bytes)", &text[..text.floor_char_boundary(VALUE_BYTES_MAX)]),
    }
}

/// Replaces the word after each of [`SECRET_PREFIXES`].
fn hide_secrets(mut text: String) -> String {
    let is_of_secret = |c: char| c.is_ascii_alphanumeric() || "-_%".contains(c);
    for prefix in SECRET_PREFIXES {
        let mut at = 0;
        while let Some(offset) = text[at..].find(prefix) {
            at += offset + prefix.len();
            let end = text.len() - text[at..].trim_start_matches(is_of_secret).len();
            if end > at {
                text.replace_range(at..end, "<hidden>");
            }
        }
    }
    text
}

/// Maps a Rust module path to the module name that Consul operators search for.
pub(super) fn module_name(target: &str) -> &str {
    const NAMES: &[(&str, &str)] = &[
        ("tribune_http", "agent.http"),
        ("tribune_dns", "agent.dns"),
        ("tribune_auth", "agent.acl"),
        ("tribune_trace::hidden_instances", "agent.acl"),
        ("tribune_raft", "agent.server.raft"),
        ("openraft", "agent.server.raft"),
        ("tribune_local::sync", "agent.anti_entropy"),
        ("tribune_local", "agent"),
        ("tribune_rpc", "agent.rpc"),
        ("tribune_rpc_server", "agent.server.rpc"),
        ("tribune_federation", "agent.server.wan"),
        ("tribune_gossip", "agent.gossip"),
        ("tribune_net", "agent.net"),
        ("tribune_agent::leader", "agent.leader"),
        ("tribune_agent::identity::hosts::reaping", "agent.leader"),
        ("tribune_agent", "agent"),
        ("tribune", "agent"),
    ];
    let is_inside =
        |name: &str| target.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"));
    NAMES.iter().find(|(prefix, _)| is_inside(prefix)).map_or(target, |(_, name)| name)
}

fn format_time(now: &ZonedDateTime) -> String {
    let time = now.strftime("%Y-%m-%dT%H:%M:%S%.3f");
    if now.offset().is_zero() { format!("{time}Z") } else { format!("{time}{}", now.strftime("%z")) }
}

/// Escapes control characters, so that client input cannot forge a log line.
fn escape_control(text: &str) -> String {
    if text.contains(char::is_control) { text.escape_debug().to_string() } else { text.to_owned() }
}

fn quoted_if_needed(text: &str) -> String {
    let is_plain =
        !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c.is_control() || "=\"".contains(c));
    if is_plain { text.to_owned() } else { format!("{text:?}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_record() -> LogRecord {
        LogRecord {
            message: "member\njoined".to_owned(),
            fields: vec![("node", "a b".into()), ("dc", "dc1".into()), ("count", 3.into())],
        }
    }

    fn noon() -> ZonedDateTime {
        "2021-03-01T12:00:00.123+00:00[UTC]".parse().unwrap()
    }

    #[test]
    fn text_lines_have_the_form_of_hclog() {
        assert_eq!(
            sample_record().format_line(LogFormat::Text, &noon(), Level::INFO, "tribune_dns::handler"),
            "2021-03-01T12:00:00.123Z [INFO]  agent.dns: member\\njoined: node=\"a b\" dc=dc1 count=3\n"
        );
        let with_offset: ZonedDateTime = "2021-03-01T12:00:00.123+02:00[+02:00]".parse().unwrap();
        assert!(
            sample_record()
                .format_text(&with_offset, Level::ERROR, "x")
                .starts_with("2021-03-01T12:00:00.123+0200 [ERROR] x: ")
        );
    }

    #[test]
    fn no_format_has_a_character_that_a_terminal_acts_on() {
        let names = ["\x1b[2J", "\u{9b}2J\x7f", "a\u{202e}b", "a\rb"];
        for name in names {
            let record = LogRecord { message: name.to_owned(), fields: vec![("node", name.into())] };
            let [text, json] =
                [LogFormat::Text, LogFormat::Json].map(|it| record.format_line(it, &noon(), Level::INFO, "x"));
            assert!(text.is_ascii() && json.is_ascii(), "{text:?} {json:?}");
            assert!(![&text, &json].iter().any(|line| line.trim_end().contains(char::is_control)), "{text:?} {json:?}");
            assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["node"], name);
        }
    }

    #[test]
    fn secrets_in_the_wrong_place_are_hidden() {
        for (text, logged) in [
            ("\"tribune-invite-a_B-9\" does not resolve", "\"tribune-invite-<hidden>\" does not resolve"),
            ("dc1?token=ab-cd&token=ef", "dc1?token=<hidden>&token=<hidden>"),
            ("token=é token=", "token=é token="),
        ] {
            assert_eq!(hide_secrets(text.to_owned()), logged);
        }
    }

    #[test]
    fn json_lines_have_the_keys_of_hclog() {
        let line = sample_record().format_line(LogFormat::Json, &noon(), Level::WARN, "tribune_agent::leader");
        let object: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(object["@level"], "warn");
        assert_eq!(object["@module"], "agent.leader");
        assert_eq!(object["@message"], "member\njoined");
        assert_eq!(object["count"], 3);
        assert_eq!(object["@timestamp"], "2021-03-01T12:00:00.123000+00:00");
    }
}
