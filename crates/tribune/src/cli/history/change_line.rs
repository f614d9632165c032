//! Formats a change as a human-readable line: time, subject and description.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tribune_client::history::PastChangeBody;

use crate::cli::output::printable;

/// Subjects are aligned up to this width.
const SUBJECT_WIDTH_MAX: usize = 40;

/// Formats changes, keeping columns aligned across pages.
#[derive(Debug)]
pub(super) struct ChangePrinter {
    has_colours: bool,
    time_zone: TimeZone,
    subject_width: usize,
}

impl ChangePrinter {
    pub(super) fn new(has_colours: bool) -> Self {
        Self { has_colours, time_zone: TimeZone::system(), subject_width: 0 }
    }

    /// Formats one line per change.
    pub(super) fn render(&mut self, changes: &[PastChangeBody]) -> String {
        let subjects: Vec<String> = changes.iter().map(subject).collect();
        let widest = subjects.iter().map(|subject| subject.chars().count()).max().unwrap_or(0);
        self.subject_width = self.subject_width.max(widest.min(SUBJECT_WIDTH_MAX));
        let lines = changes.iter().zip(&subjects).map(|(change, subject)| {
            let (time, width) = (self.format_time(&change.time), self.subject_width);
            format!("{time}  {subject:width$}  {}\n", self.describe(change))
        });
        lines.collect()
    }

    fn format_time(&self, time: &str) -> String {
        match time.parse::<Timestamp>() {
            Ok(time) => time.to_zoned(self.time_zone.clone()).strftime("%b %d %H:%M:%S").to_string(),
            Err(_) => time.to_owned(),
        }
    }

    /// Describes a change.
    fn describe(&self, change: &PastChangeBody) -> String {
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        match change.kind.as_str() {
            "check" => {
                let turned = match (&change.from, &change.to) {
                    (Some(from), Some(to)) => format!("{from} → {}", self.colour_status(to)),
                    (None, Some(to)) => format!("new, {}", self.colour_status(to)),
                    (_, None) => "removed".to_owned(),
                };
                let name = change.check_name.as_ref().or(change.check_id.as_ref()).cloned().unwrap_or_default();
                join_details(&turned, &[name, first_line(&text(&change.output))])
            }
            "key" => {
                let value = match (&change.value, change.value_bytes) {
                    (Some(value), _) => show_value(value),
                    (None, Some(bytes)) => format!("{bytes} bytes"),
                    (None, None) => {
                        change.previous.as_ref().map(|old| format!("was {}", show_value(old))).unwrap_or_default()
                    }
                };
                let session = change.session.as_ref().map(|session| format!("session {session}")).unwrap_or_default();
                join_details(&change.what, &[session, value])
            }
            "instance" | "node" => {
                let port = change.port.map(|port| format!("port {port}")).unwrap_or_default();
                join_details(&change.what, &[text(&change.address), port])
            }
            "session" => join_details(&change.what, &[text(&change.session_name), text(&change.reason)]),
            "leader" => format!("elected leader of term {}", change.term.unwrap_or_default()),
            "gap" => "earlier changes are unavailable on this server".to_owned(),
            _ => change.what.clone(),
        }
    }

    fn colour_status(&self, status: &str) -> String {
        let colour = match status {
            "passing" => "32",
            "warning" => "33",
            _ => "31",
        };
        if self.has_colours { format!("\x1b[{colour}m{status}\x1b[0m") } else { status.to_owned() }
    }
}

/// Returns the subject of a change.
fn subject(change: &PastChangeBody) -> String {
    let node = change.node.as_deref().unwrap_or("a server");
    let subject = match (&change.key, &change.service_id, &change.session) {
        (Some(key), ..) => format!("key {key}"),
        (None, Some(instance), _) => format!("{instance} on {node}"),
        (None, None, Some(session)) => format!("session {} on {node}", session.get(..8).unwrap_or(session)),
        (None, None, None) if change.kind == "gap" => "-".to_owned(),
        (None, None, None) if change.kind == "datacenter" => change.datacenter.clone().unwrap_or_default(),
        (None, None, None) => node.to_owned(),
    };
    printable(&subject)
}

/// Appends the non-empty details to `what`.
fn join_details(what: &str, details: &[String]) -> String {
    let details: Vec<&str> = details.iter().map(String::as_str).filter(|detail| !detail.is_empty()).collect();
    if details.is_empty() { what.to_owned() } else { format!("{what}  {}", printable(&details.join(": "))) }
}

fn first_line(text: &str) -> String {
    text.trim().lines().next().unwrap_or_default().to_owned()
}

fn show_value(base64: &str) -> String {
    let bytes = STANDARD.decode(base64).unwrap_or_default();
    match String::from_utf8(bytes) {
        Ok(text) if text.contains('\n') => format!("{} …", first_line(&text)),
        Ok(text) => text,
        Err(error) => format!("{} bytes", error.as_bytes().len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(kind: &str, what: &str) -> PastChangeBody {
        PastChangeBody {
            time: "2026-12-20T08:31:07.12Z".to_owned(),
            kind: kind.to_owned(),
            what: what.to_owned(),
            ..PastChangeBody::default()
        }
    }

    #[test]
    fn each_change_is_a_line_with_aligned_columns() {
        let some = |text: &str| Some(text.to_owned());
        let changes = [
            PastChangeBody {
                node: some("n1"),
                service_id: some("web-7"),
                check_name: some("HTTP"),
                from: some("passing"),
                to: some("critical"),
                output: some("503 \x1b[2J\nmore"),
                ..change("check", "changed")
            },
            PastChangeBody {
                key: some("config/a"),
                value: some("bmV3"),
                value_bytes: Some(3),
                ..change("key", "written")
            },
            PastChangeBody { node: some("s2"), term: Some(7), ..change("leader", "elected") },
            change("gap", "incomplete"),
        ];
        let mut printer = ChangePrinter { has_colours: false, time_zone: TimeZone::UTC, subject_width: 0 };
        assert_eq!(
            printer.render(&changes),
            "Dec 20 08:31:07  web-7 on n1   passing → critical  HTTP: 503  [2J\n\
             Dec 20 08:31:07  key config/a  written  new\n\
             Dec 20 08:31:07  s2            elected leader of term 7\n\
             Dec 20 08:31:07  -             earlier changes are unavailable on this server\n"
        );
        printer.has_colours = true;
        assert!(printer.render(&changes[..1]).contains("\x1b[31mcritical\x1b[0m"));
    }
}
