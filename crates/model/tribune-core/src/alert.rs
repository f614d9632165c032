//! The alerts that the servers have yet to post or to resolve. They are replicated, so that a new leader continues
//! where the last one stopped.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The open alerts by their keys.
pub type OpenAlerts = BTreeMap<String, OpenAlert>;

/// New values of alerts by their keys. `None` removes an alert.
pub type AlertChanges = BTreeMap<String, Option<OpenAlert>>;

/// A problem whose end the receiver of alerts has not acknowledged yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAlert {
    /// What is left to do.
    pub stage: AlertStage,
    /// The name of the problem's kind. It is a text, so that a new kind needs no feature level.
    pub kind: String,
    /// The name of its severity.
    pub severity: String,
    /// The server, node, service or datacenter concerned.
    pub subject: String,
    /// The description, as of the time when it was found.
    pub summary: String,
    /// What to do about it.
    pub remedy: String,
}

/// How far an alert has come. A stage is stored before its message is sent, so a failure can only cause a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlertStage {
    /// The problem was found, and the receiver may not know that.
    Firing,
    /// The receiver has acknowledged the problem.
    Posted,
    /// The problem has ended, and the receiver may not know that.
    Resolved,
}

/// Applies changes to a set of alerts.
pub fn change_alerts(alerts: &mut OpenAlerts, changes: &AlertChanges) {
    for (key, change) in changes {
        match change {
            Some(alert) => alerts.insert(key.clone(), alert.clone()),
            None => alerts.remove(key),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{RestoreMark, State};
    use crate::{Command, Index};

    #[test]
    fn alerts_survive_a_snapshot_and_are_not_replaced_by_a_restore() {
        let [kind, severity, subject, summary, remedy] = ["a", "b", "c", "d", "e"].map(str::to_owned);
        let alert = OpenAlert { stage: AlertStage::Posted, kind, severity, subject, summary, remedy };
        let open = Command::ChangeAlerts([("key".to_owned(), Some(alert.clone()))].into());
        let mut state = State::default();
        state.apply(Index(1), &open);
        let mut restored = State::from_records(state.records()).unwrap();
        assert_eq!(restored.alerts()["key"], alert);

        state.apply(Index(2), &Command::ChangeAlerts([("key".to_owned(), None)].into()));
        restored.take_over_from(&state, RestoreMark { at: Index(3), ..RestoreMark::default() });
        assert!(restored.alerts().is_empty());
    }
}
