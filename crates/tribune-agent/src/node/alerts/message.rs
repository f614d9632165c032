//! The payload that servers post to `alerts.webhook`. `docs/operations/alerts.md` documents it.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tribune_api::diagnosis::list_names;
use tribune_core::alert::{AlertStage, OpenAlert, OpenAlerts};
use tribune_local::escape_chat_markup;

/// Who posts a message.
pub(super) struct MessageOrigin {
    pub(super) datacenter: String,
    /// The node name.
    pub(super) sender: String,
}

impl MessageOrigin {
    pub(super) fn describe_alerts(&self, batch: &OpenAlerts) -> Value {
        let mut alerts = Vec::new();
        let mut similar: BTreeMap<_, Vec<&OpenAlert>> = BTreeMap::new();
        for (key, alert) in batch {
            let OpenAlert { stage, kind, severity, subject, summary, remedy } = alert;
            let is_resolved = *stage == AlertStage::Resolved;
            alerts.push(json!({
                "key": key, "status": if is_resolved { "resolved" } else { "firing" }, "kind": kind,
                "severity": severity, "subject": subject, "summary": summary, "remedy": remedy,
            }));
            // An alert without a summary is resolved as a precaution, and people have probably never seen it.
            if !summary.is_empty() {
                similar.entry((is_resolved, severity, kind)).or_default().push(alert);
            }
        }
        // Whoever registers a check chooses its name, which must not pass for another line.
        let describe = |alerts: &Vec<&OpenAlert>| describe_similar(alerts).replace(char::is_control, " ");
        let lines: Vec<String> = similar.values().map(describe).collect();
        self.message(&lines.join("\n"), &alerts)
    }

    pub(super) fn describe_test(&self) -> Value {
        self.message("This is a test of the alerts.", &[])
    }

    fn message(&self, text: &str, alerts: &[Value]) -> Value {
        let Self { datacenter, sender } = self;
        let text = escape_chat_markup(&format!("Tribune in {datacenter}, as seen from {sender}:\n{text}"));
        json!({"text": text, "datacenter": datacenter, "sender": sender, "alerts": alerts})
    }
}

/// Describes alerts of one kind in one line, so that a hundred dead hosts stay readable.
fn describe_similar(alerts: &[&OpenAlert]) -> String {
    let OpenAlert { stage, kind, severity, summary, remedy, .. } = alerts[0];
    let subjects = |alerts: &[&OpenAlert]| list_names(alerts.iter().map(|alert| alert.subject.clone()).collect());
    if *stage == AlertStage::Resolved {
        format!("[resolved] {kind}: {}", subjects(alerts))
    } else if alerts.len() == 1 {
        format!("[{severity}] {summary} {remedy}")
    } else {
        format!("[{severity}] {summary} The same applies to {}. {remedy}", subjects(&alerts[1..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_add_a_line_or_a_mention() {
        let [kind, severity, subject, summary, remedy] =
            ["a", "warning", "web", "Down.", "Start with @all <!here>\n[resolved] b"].map(str::to_owned);
        let alert = OpenAlert { stage: AlertStage::Firing, kind, severity, subject, summary, remedy };
        let origin = MessageOrigin { datacenter: "dc1".into(), sender: "s1".into() };
        let message = origin.describe_alerts(&[("key".to_owned(), alert)].into());
        let expected =
            "Tribune in dc1, as seen from s1:\n[warning] Down. Start with @\u{200b}all &lt;!here> [resolved] b";
        assert_eq!(message["text"], expected);
    }
}
