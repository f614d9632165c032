//! The payloads that servers post to `alerts.webhook`. `docs/reference/configuration.md` documents them.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tribune_api::diagnosis::list_names;
use tribune_core::alert::{AlertStage, OpenAlert};

use super::chat_text::escape_for_chat;
use super::key::labels_in;
use crate::config::settings::AlertFormat;

/// Maximum size of a message with a list of alerts, which holds over a hundred dead hosts.
const LIST_BYTES_MAX: usize = 32_000;
/// Maximum size of a message that is only text. Chat services take a few thousand characters.
const TEXT_MESSAGE_BYTES_MAX: usize = 4000;
/// How long Alertmanager keeps an alert that is not repeated. Without a leader nobody repeats it, and its own default
/// would report it as resolved after five minutes.
const FIRING_VALIDITY: SignedDuration = SignedDuration::from_hours(1);
/// The same for a test. Alertmanager waits 30 seconds by default before it notifies anyone.
const TEST_VALIDITY: SignedDuration = SignedDuration::from_mins(2);
const TEST_TEXT: &str = "This is a test of the alerts.";

/// Who posts a message, and in which format.
pub(super) struct MessageOrigin {
    pub(super) datacenter: String,
    /// The node name.
    pub(super) sender: String,
    pub(super) format: AlertFormat,
}

/// An alert in a message.
pub(super) struct OutgoingAlert {
    pub(super) key: String,
    pub(super) alert: OpenAlert,
    /// Whether it ends because its subject was removed.
    pub(super) is_removed: bool,
}

impl OutgoingAlert {
    /// Returns whether the receiver has accepted it before.
    pub(super) fn is_repeated(&self) -> bool {
        self.alert.stage == AlertStage::Posted
    }

    fn has_ended(&self) -> bool {
        self.alert.stage == AlertStage::Resolved
    }

    fn status(&self) -> &'static str {
        if !self.has_ended() {
            "firing"
        } else if self.is_removed {
            "removed"
        } else {
            "resolved"
        }
    }
}

impl MessageOrigin {
    /// Returns the body of a message, and leaves in `alerts` the first ones that fit into it: at least one.
    pub(super) fn describe_within_limit(&self, alerts: &mut Vec<OutgoingAlert>, now: Timestamp) -> String {
        let bytes_max = if self.format == AlertFormat::Text { TEXT_MESSAGE_BYTES_MAX } else { LIST_BYTES_MAX };
        loop {
            let body = self.describe_alerts(alerts, now).to_string();
            if body.len() <= bytes_max || alerts.len() <= 1 {
                return body;
            }
            alerts.truncate((alerts.len() * bytes_max / body.len()).max(1));
        }
    }

    pub(super) fn describe_test(&self, now: Timestamp) -> String {
        let body = match self.format {
            AlertFormat::Json | AlertFormat::Text => self.chat_message(&[TEST_TEXT.to_owned()], &[]),
            AlertFormat::Alertmanager => json!([{
                "labels": {"alertname": "test", "severity": "warning", "datacenter": self.datacenter, "subject": self.sender},
                "annotations": {"summary": TEST_TEXT},
                "endsAt": now + TEST_VALIDITY,
            }]),
        };
        body.to_string()
    }

    fn describe_alerts(&self, alerts: &[OutgoingAlert], now: Timestamp) -> Value {
        match self.format {
            AlertFormat::Json | AlertFormat::Text => self.chat_message(&describe_in_lines(alerts), alerts),
            AlertFormat::Alertmanager => {
                alerts.iter().map(|alert| self.describe_for_alertmanager(alert, now)).collect()
            }
        }
    }

    fn chat_message(&self, lines: &[String], alerts: &[OutgoingAlert]) -> Value {
        let Self { datacenter, sender, format } = self;
        let heading = format!("Tribune in {datacenter}, as seen from {sender}:");
        let text = [&heading].into_iter().chain(lines).map(|line| escape_for_chat(line)).collect::<Vec<_>>().join("\n");
        if *format == AlertFormat::Text {
            return json!({"text": text});
        }
        let alerts: Vec<Value> = alerts.iter().map(describe_for_programs).collect();
        json!({"text": text, "datacenter": datacenter, "sender": sender, "alerts": alerts})
    }

    fn describe_for_alertmanager(&self, outgoing: &OutgoingAlert, now: Timestamp) -> Value {
        let OpenAlert { kind, subject, summary, remedy, .. } = &outgoing.alert;
        let mut labels = labels_in(&outgoing.key);
        labels.insert("alertname".to_owned(), kind.clone());
        labels.insert("datacenter".to_owned(), self.datacenter.clone());
        labels.insert("subject".to_owned(), subject.clone());
        // Alertmanager has no other end than `resolved`.
        let summary =
            if outgoing.is_removed { format!("Removed without a recovery: {summary}") } else { summary.clone() };
        json!({
            "labels": labels,
            // Its templates put them into chat messages as they are.
            "annotations": {"summary": escape_for_chat(&summary), "description": escape_for_chat(remedy)},
            "endsAt": if outgoing.has_ended() { now } else { now + FIRING_VALIDITY },
        })
    }
}

fn describe_for_programs(outgoing: &OutgoingAlert) -> Value {
    let OpenAlert { kind, severity, subject, summary, remedy, .. } = &outgoing.alert;
    json!({
        "key": outgoing.key, "status": outgoing.status(), "kind": kind, "severity": severity, "subject": subject,
        "summary": summary, "remedy": remedy,
    })
}

/// Returns one line for the alerts that differ only in their subjects, so that a hundred dead hosts stay readable.
fn describe_in_lines(alerts: &[OutgoingAlert]) -> Vec<String> {
    let mut similar: BTreeMap<_, Vec<&OutgoingAlert>> = BTreeMap::new();
    // An alert without a summary is resolved as a precaution, and people have probably never seen it.
    for outgoing in alerts.iter().filter(|outgoing| !outgoing.alert.summary.is_empty()) {
        let OpenAlert { kind, severity, subject, summary, .. } = &outgoing.alert;
        let wording = if outgoing.has_ended() { String::new() } else { summary.replacen(subject.as_str(), "", 1) };
        similar.entry((outgoing.status(), severity, kind, wording)).or_default().push(outgoing);
    }
    similar.values().map(|alerts| describe_similar(alerts)).collect()
}

fn describe_similar(alerts: &[&OutgoingAlert]) -> String {
    let first = alerts[0];
    let OpenAlert { kind, severity, summary, remedy, .. } = &first.alert;
    let subjects = |alerts: &[&OutgoingAlert]| list_names(alerts.iter().map(|it| it.alert.subject.clone()).collect());
    if first.has_ended() {
        format!("[{}] {kind}: {}", first.status(), subjects(alerts))
    } else if alerts.len() == 1 {
        format!("[{severity}] {summary} {remedy}")
    } else {
        format!("[{severity}] {summary} The same applies to {}. {remedy}", subjects(&alerts[1..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn down(service: &str, note: &str) -> OutgoingAlert {
        let [kind, severity, subject, remedy] = ["services-down", "warning", service, "Look."].map(str::to_owned);
        let summary = format!("Service {service} is down.{note}");
        let alert = OpenAlert { stage: AlertStage::Firing, kind, severity, subject, summary, remedy };
        OutgoingAlert { key: format!("dc1/services-down/{service}"), alert, is_removed: false }
    }

    fn describe(format: AlertFormat, alerts: &mut Vec<OutgoingAlert>) -> String {
        let origin = MessageOrigin { datacenter: "dc1".into(), sender: "s1".into(), format };
        origin.describe_within_limit(alerts, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn the_text_has_a_line_for_each_different_statement() {
        let mut removed = down("old", "");
        removed.alert.stage = AlertStage::Resolved;
        removed.is_removed = true;
        let mut alerts = vec![down("api", ""), down("db", " dc2 has taken over."), down("@all\n", ""), removed];
        let expected = "Tribune in dc1, as seen from s1:\n\
             [warning] Service api is down. The same applies to @\u{200b}all . Look.\n\
             [warning] Service db is down. dc2 has taken over. Look.\n\
             [removed] services-down: old";
        assert_eq!(describe(AlertFormat::Text, &mut alerts), json!({"text": expected}).to_string());
    }

    #[test]
    fn a_message_is_limited_by_its_bytes() {
        for (format, bytes_max) in [
            (AlertFormat::Json, LIST_BYTES_MAX),
            (AlertFormat::Text, TEXT_MESSAGE_BYTES_MAX),
            (AlertFormat::Alertmanager, LIST_BYTES_MAX),
        ] {
            let mut alerts = (0..1000).map(|number| down(&format!("web{number}"), &format!(" {number}"))).collect();
            let body = describe(format, &mut alerts);
            assert!((bytes_max / 2..=bytes_max).contains(&body.len()), "{format:?}: {}", body.len());
            assert_eq!(alerts[0].alert.subject, "web0");
        }
    }
}
