//! Formats a change as a human-readable line: time, subject, description and author.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tribune_api::failure_cause::{FailureCause, is_maintenance_check, maintenance_reason};
use tribune_api::invitation::describe_invitation_change;
use tribune_api::traffic::describe_rule_change;
use tribune_client::history::{AuthorBody, PastChangeBody, PastChangeKind};
use tribune_core::SettingKind;
use unicode_width::UnicodeWidthStr as _;

use super::value_diff::diff_lines;
use crate::cli::output::{printable, replace_controls};
use crate::columns::pad;

/// Subjects, and descriptions that an author follows, are aligned up to this width.
const COLUMN_WIDTH_MAX: usize = 48;

const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";

/// Formats changes, keeping columns aligned across pages.
#[derive(Debug)]
pub(super) struct ChangePrinter {
    has_colors: bool,
    /// Whether a diff follows each change of a key or an ACL object.
    shows_diffs: bool,
    time_zone: TimeZone,
    subject_width: usize,
    description_width: usize,
}

impl ChangePrinter {
    pub(super) fn new(has_colors: bool, shows_diffs: bool) -> Self {
        Self { has_colors, shows_diffs, time_zone: TimeZone::system(), subject_width: 0, description_width: 0 }
    }

    /// Formats one line per change, and its diff if those are shown.
    pub(super) fn render(&mut self, changes: &[PastChangeBody]) -> String {
        let changes: Vec<_> = changes.iter().filter(|change| !is_ended_maintenance(change)).collect();
        let width = |text: String| text.width().min(COLUMN_WIDTH_MAX);
        for change in &changes {
            self.subject_width = self.subject_width.max(width(subject(change)));
            if change.author.is_some() {
                self.description_width = self.description_width.max(width(self.describe(change, false)));
            }
        }
        changes.into_iter().map(|change| self.render_change(change)).collect()
    }

    fn render_change(&self, change: &PastChangeBody) -> String {
        let time = self.format_time(&change.time);
        let subject = pad(&subject(change), self.subject_width);
        let mut text = format!("{time}  {subject}  {}", self.describe(change, self.has_colors));
        if let Some(author) = change.author.as_ref().map(describe_author).filter(|author| !author.is_empty()) {
            let padding = self.description_width.saturating_sub(self.describe(change, false).width());
            text.push_str(&format!("{:padding$}  {author}", ""));
        }

        text.push('\n');
        let diff = if self.shows_diffs { diff_lines(change) } else { Vec::new() };
        for line in diff {
            let line = match line.chars().next() {
                Some('-') if self.has_colors => colored(RED, &line),
                Some('+') if self.has_colors => colored(GREEN, &line),
                _ => line,
            };
            text.push_str(&format!("    {line}\n"));
        }
        text
    }

    fn format_time(&self, time: &str) -> String {
        match time.parse::<Timestamp>() {
            Ok(time) => time.to_zoned_datetime(self.time_zone.clone()).strftime("%b %d %H:%M:%S").to_string(),
            Err(_) => time.to_owned(),
        }
    }

    /// Describes a change.
    fn describe(&self, change: &PastChangeBody, has_colors: bool) -> String {
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let status = |status: &str| {
            if !has_colors {
                return status.to_owned();
            }
            match status {
                "passing" => colored(GREEN, status),
                "warning" => colored(YELLOW, status),
                _ => colored(RED, status),
            }
        };
        let action = change.what.to_string();
        match change.kind {
            PastChangeKind::Check if is_maintenance(change) => match change.to.as_deref() {
                None | Some("passing") => "left maintenance".to_owned(),
                Some(_) => join_details("entered maintenance", &[maintenance_reason(&text(&change.output)).to_owned()]),
            },
            PastChangeKind::Check => {
                let turned = match (&change.from, &change.to) {
                    (Some(from), Some(to)) => format!("{from} → {}", status(to)),
                    (None, Some(to)) => format!("new, {}", status(to)),
                    (_, None) => "removed".to_owned(),
                };
                let name = change.check_name.as_ref().or(change.check_id.as_ref()).cloned().unwrap_or_default();
                join_details(&turned, &[name, FailureCause::of(&text(&change.output)).to_string()])
            }
            PastChangeKind::Key => {
                let value = if self.shows_diffs { String::new() } else { describe_key_value(change) };
                let session = change.session.as_ref().map(|session| format!("session {session}")).unwrap_or_default();
                join_details(&action, &[session, value])
            }
            PastChangeKind::Instance | PastChangeKind::Node if !change.fields.is_empty() => {
                let fields: Vec<String> = change.fields.iter().map(|field| printable(&field.to_string())).collect();
                format!("{action}  {}", fields.join(", "))
            }
            PastChangeKind::Instance | PastChangeKind::Node => {
                let port = change.port.map(|port| format!("port {port}")).unwrap_or_default();
                join_details(&action, &[text(&change.address), port])
            }
            PastChangeKind::Session => join_details(&action, &[text(&change.session_name), text(&change.reason)]),
            PastChangeKind::Leader => format!("elected leader of term {}", change.term.unwrap_or_default()),
            PastChangeKind::Gap => "earlier changes are unavailable on this server".to_owned(),
            PastChangeKind::Acl if change.object.as_deref() == Some("invitation") => {
                let described = change.value.as_deref().and_then(describe_invitation_change);
                printable(described.as_deref().unwrap_or(&action))
            }
            PastChangeKind::Acl | PastChangeKind::Config if is_summarized(change) && !self.shows_diffs => {
                join_details(&action, &[summarize_definition(change)])
            }
            PastChangeKind::Config => {
                let shares =
                    describe_rule_change(&text(&change.object), change.previous.as_deref(), change.value.as_deref());
                shares.map_or(action, |shares| replace_controls(&shares))
            }
            PastChangeKind::Acl
            | PastChangeKind::Purge
            | PastChangeKind::Datacenter
            | PastChangeKind::Unknown
            | PastChangeKind::Other(_) => action,
        }
    }
}

fn colored(color: &str, text: &str) -> String {
    format!("\x1b[{color}m{text}\x1b[0m")
}

fn is_maintenance(change: &PastChangeBody) -> bool {
    change.check_id.as_deref().is_some_and(is_maintenance_check)
}

/// Returns whether a change only adds or removes the passing check of a maintenance that has already ended.
fn is_ended_maintenance(change: &PastChangeBody) -> bool {
    is_maintenance(change) && [&change.from, &change.to].into_iter().flatten().all(|status| status == "passing")
}

/// Returns whether the definition of a change's object is short enough for its line.
fn is_summarized(change: &PastChangeBody) -> bool {
    change.object.as_deref().is_some_and(|object| object == "host" || SettingKind::parse(object).is_some())
}

/// Lists the lines that a definition has lost, and then those that it has gained.
fn summarize_definition(change: &PastChangeBody) -> String {
    let [old, new] = [&change.previous, &change.value].map(|version| {
        let bytes = STANDARD.decode(version.as_deref().unwrap_or_default()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    });
    let [lost, gained] = [(&old, &new), (&new, &old)].map(|(text, other)| {
        text.lines().filter(|line| !other.lines().any(|other| other == *line)).collect::<Vec<_>>().join(", ")
    });
    if old.is_empty() || new.is_empty() || lost.is_empty() {
        return lost + &gained;
    }
    // An arrow between unrelated fields would read as one value that has become another.
    let is_replaced = |line: &str| {
        let field = line.split(':').next();
        new.lines().any(|other| other.split(':').next() == field)
    };
    if !gained.is_empty() && !old.lines().any(|line| !new.lines().any(|other| other == line) && is_replaced(line)) {
        return format!("removed {lost}; added {gained}");
    }
    format!("{lost} → {}", if gained.is_empty() { "(none)" } else { &gained })
}

/// Names the person, the token, the client's address and the agent, as far as they are known.
fn describe_author(author: &AuthorBody) -> String {
    let AuthorBody { accessor_id, person, descendant, address, agent, datacenter, .. } = author;
    let token = match person {
        Some(person) => {
            let token = if *descendant { format!(" with {}", author.token_label()) } else { String::new() };
            Some(format!("by {} ({}){token}", printable(&person.name), person.auth_method))
        }
        None => (!accessor_id.is_empty()).then(|| format!("by {}", author.token_label())),
    };
    let address = (!address.is_empty()).then(|| format!("from {address}"));
    let agent =
        (!agent.is_empty()).then(|| format!("via {agent}.{datacenter}")).or_else(|| author.describe_forwarding());
    replace_controls(&[token, address, agent].into_iter().flatten().collect::<Vec<_>>().join(" "))
}

fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// Returns the subject of a change.
fn subject(change: &PastChangeBody) -> String {
    let node = change.node.as_deref().unwrap_or("a server");
    let subject = match (&change.key, &change.service_id, &change.session) {
        (Some(key), ..) => format!("key {key}"),
        (None, Some(instance), _) => format!("{instance} on {node}"),
        (None, None, Some(session)) => format!("session {} on {node}", short_id(session)),
        (None, None, None) if change.object.is_some() => object_subject(change),
        (None, None, None) if change.kind == PastChangeKind::Gap => "-".to_owned(),
        (None, None, None) if change.kind == PastChangeKind::Datacenter => {
            change.datacenter.clone().unwrap_or_default()
        }
        (None, None, None) => node.to_owned(),
    };
    printable(&subject)
}

/// Names an object. The descriptions of tokens and binding rules need not be unique, so their IDs are shown too.
fn object_subject(change: &PastChangeBody) -> String {
    let [object, id, name] =
        [&change.object, &change.object_id, &change.object_name].map(|it| it.as_deref().unwrap_or_default());
    match object {
        "prefix" if name.is_empty() => "all keys".to_owned(),
        _ if name.is_empty() => format!("{object} {}", short_id(id)).trim_end().to_owned(),
        "invitation" => format!("{object} {}", short_id(id)),
        "token" | "binding-rule" => format!("{object} {} \"{name}\"", short_id(id)),
        _ => format!("{object} {name}"),
    }
}

/// Appends the non-empty details to `action`.
fn join_details(action: &str, details: &[String]) -> String {
    let details: Vec<&str> = details.iter().map(String::as_str).filter(|detail| !detail.is_empty()).collect();
    if details.is_empty() { action.to_owned() } else { format!("{action}  {}", printable(&details.join(": "))) }
}

fn first_line(text: &str) -> String {
    text.trim().lines().next().unwrap_or_default().to_owned()
}

/// Describes the value of a changed key, or as much of it as the change includes.
fn describe_key_value(change: &PastChangeBody) -> String {
    match (&change.value, change.value_bytes) {
        (Some(value), _) => show_value(value),
        (None, Some(bytes)) => format!("{bytes} bytes"),
        (None, None) => match &change.withheld {
            Some(reason) => format!("({})", reason.describe()),
            None => change.previous.as_ref().map(|old| format!("was {}", show_value(old))).unwrap_or_default(),
        },
    }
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
    use serde_json::{Value, json};

    use super::*;

    fn change(kind: &str, action: &str) -> PastChangeBody {
        PastChangeBody {
            time: "2026-12-20T08:31:07.12Z".to_owned(),
            kind: serde_json::from_value(json!(kind)).unwrap(),
            what: serde_json::from_value(json!(action)).unwrap(),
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

        let mut printer = ChangePrinter { time_zone: TimeZone::UTC, ..ChangePrinter::new(false, false) };
        assert_eq!(
            printer.render(&changes),
            "Dec 20 08:31:07  web-7 on n1   passing → critical  HTTP: 503  [2J\n\
             Dec 20 08:31:07  key config/a  written  new\n\
             Dec 20 08:31:07  s2            elected leader of term 7\n\
             Dec 20 08:31:07  -             earlier changes are unavailable on this server\n"
        );
        printer.has_colors = true;
        assert!(printer.render(&changes[..1]).contains("\x1b[31mcritical\x1b[0m"));
    }

    /// Renders changes given as JSON, without their time.
    fn render(changes: Value) -> String {
        let changes: Vec<PastChangeBody> = serde_json::from_value(changes).unwrap();
        ChangePrinter::new(false, false).render(&changes).lines().map(|line| format!("{}\n", line.trim())).collect()
    }

    #[test]
    fn a_change_of_a_later_version_is_shown_in_its_own_words() {
        assert_eq!(render(json!([{"Kind": "lease", "What": "renewed", "Node": "n1"}])), "n1  renewed\n");
    }

    #[test]
    fn the_cause_comes_before_the_target() {
        let output = "HTTP GET http://a/: Connection refused (os error 111)";
        let change = json!({"Kind": "check", "Node": "n1", "CheckID": "web", "To": "critical", "Output": output});
        assert_eq!(render(json!([change])), "n1  new, critical  web: connection refused (GET http://a/)\n");
    }

    #[test]
    fn maintenance_is_entered_and_left_once() {
        let critical = Some("critical");
        let passing = Some("passing");
        let steps = [(None, critical), (critical, passing), (passing, None), (None, critical), (critical, None)];
        let changes = steps.map(|(from, to)| {
            let id = "_node_maintenance";
            json!({"Kind": "check", "Node": "n1", "CheckID": id, "From": from, "To": to, "Output": "disk"})
        });
        assert_eq!(render(json!(changes)), "n1  entered maintenance  disk\nn1  left maintenance\n".repeat(2));
    }

    #[test]
    fn a_description_cannot_pass_for_a_person() {
        let person = json!({"AuthMethod": "company", "Subject": "1", "Name": "user1@example.com"});
        let authors = [
            json!({"AccessorID": "a", "Description": "a login", "Person": person}),
            json!({"AccessorID": "a", "Description": "ci", "Person": person, "Descendant": true}),
            json!({"AccessorID": "a", "Description": "\" by user1@example.com (company) with \"ci"}),
        ];
        let changes = authors.map(|author| json!({"Kind": "key", "What": "removed", "Key": "k", "Author": author}));
        let expected = "\
key k  removed  by user1@example.com (company)
key k  removed  by user1@example.com (company) with \"ci\"
key k  removed  by \"' by user1@example.com (company) with 'ci\"
";
        assert_eq!(render(json!(changes)), expected);
    }

    #[test]
    fn a_line_lists_the_changed_fields() {
        let fields = json!([{"Field": "weight", "From": "1", "To": "5"}, {"Field": "tags", "To": "v2"}]);
        let [previous, value] = ["a: 1\nb: 2\n", "a: 1\nb: 3\n"].map(|text| STANDARD.encode(text));
        let changes = json!([
            {"Kind": "instance", "What": "changed", "ServiceID": "web", "Node": "n1", "Port": 80, "Fields": fields},
            {"Kind": "config", "What": "changed", "Object": "query", "ObjectName": "web", "Previous": previous, "Value": value},
        ]);
        assert_eq!(
            render(changes),
            "web on n1  changed  weight 1 → 5, tags (none) → v2\nquery web  changed  b: 2 → b: 3\n"
        );

        let [previous, value] = ["a: 1\n", "b: 2\n"].map(|text| STANDARD.encode(text));
        let changes = json!([
            {"Kind": "config", "What": "changed", "Object": "query", "ObjectName": "web", "Previous": previous, "Value": value},
        ]);
        assert_eq!(render(changes), "query web  changed  removed a: 1; added b: 2\n");
    }

    #[test]
    fn authors_are_named_by_description_or_accessor() {
        let id = "5f6a4fa9-d1e2-4d1a-8f0a-ecdcbd94a800";
        let known =
            json!({"AccessorID": id, "Description": "c\ni", "Address": "::1", "Agent": "n1", "Datacenter": "dc1"});
        let changes = json!([
            {"Kind": "acl", "What": "added", "Object": "token", "ObjectID": id, "ObjectName": "x", "Author": known},
            {"Kind": "acl", "What": "removed", "Object": "role", "ObjectName": "dev", "Author": {"AccessorID": id}},
            {"Kind": "config", "What": "added", "Object": "restriction", "ObjectName": "edge",
             "Author": {"Address": "::2", "Datacenter": "dc1", "ReportedAddress": "::1", "ReportedAgent": "n2"}},
        ]);
        let expected = "\
token 5f6a4fa9 \"x\"  added    by \"c i\" from ::1 via n1.dc1
role dev            removed  by token 5f6a4fa9
restriction edge    added    from ::2 in dc1 (reported: from ::1 via n2)
";
        assert_eq!(render(changes), expected);
    }
}
