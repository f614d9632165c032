//! The key of an open alert, which is everything by which its receiver identifies it.
//!
//! It is `DATACENTER/KIND/SUBJECT`. Alertmanager identifies an alert by all of its labels, so for that format a second
//! line has those that could change while the alert is open. Every leader can then end an alert under the labels that
//! it began with, and a new owner or severity is a new alert.

use std::collections::BTreeMap;

use serde_json::json;
use tribune_api::diagnosis::ProblemKind as Kind;
use tribune_core::alert::OpenAlert;

use super::causes::AlertCause;
use crate::config::settings::AlertFormat;

/// No subject contains a control character.
const LABELS_SEPARATOR: char = '\n';

/// Returns the key for the alert that `cause` opens.
pub(super) fn alert_key(datacenter: &str, format: AlertFormat, cause: &AlertCause, alert: &OpenAlert) -> String {
    let OpenAlert { kind, subject, severity, .. } = alert;
    let key = match cause.problem.kind {
        // These have the first of a changing list as their subject.
        Kind::HostsRefused
        | Kind::DatacenterNotAdded
        | Kind::DanglingGroup
        | Kind::ChecksNotRun
        | Kind::ChecksUnanswered
        | Kind::PrimaryDisagreement
        | Kind::WritesLost => format!("{datacenter}/{kind}"),
        _ => format!("{datacenter}/{kind}/{subject}"),
    };
    if format != AlertFormat::Alertmanager {
        return key;
    }

    let mut labels = BTreeMap::from([("severity", severity)]);
    if cause.is_service {
        labels.insert("service", subject);
    }
    if let Some(owner) = &cause.owner {
        labels.insert("owner", owner);
    }
    format!("{key}{LABELS_SEPARATOR}{}", json!(labels))
}

/// Returns whether a key was made for a receiver of this format.
pub(super) fn has_format(key: &str, format: AlertFormat) -> bool {
    key.contains(LABELS_SEPARATOR) == (format == AlertFormat::Alertmanager)
}

/// Returns the labels in a key.
pub(super) fn labels_in(key: &str) -> BTreeMap<String, String> {
    let labels = key.split_once(LABELS_SEPARATOR).and_then(|(_, labels)| serde_json::from_str(labels).ok());
    labels.unwrap_or_default()
}
