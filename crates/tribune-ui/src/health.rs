//! Instances and checks as returned by the health API, and the times at which checks started failing.

use std::collections::HashMap;

use jiff::Timestamp;
use serde::Deserialize;
use tribune_api::history::StatusSinceBody;

use crate::api::{ApiSession, ApiTarget};
use crate::components::{Condition, shortened};

/// ID of the check that reports whether a node's agent is reachable.
pub(crate) const LIVENESS_CHECK: &str = "serfHealth";
/// Prefix of an instance's maintenance check ID. The instance ID follows.
pub(crate) const INSTANCE_MAINTENANCE: &str = "_service_maintenance:";

/// Returns whether the check marks a node or instance as in maintenance.
pub(crate) fn is_maintenance_check(check_id: &str) -> bool {
    check_id == "_node_maintenance" || check_id.starts_with(INSTANCE_MAINTENANCE)
}

/// Returns the operator's reason for maintenance, or an empty string if the notes are the default text.
fn maintenance_reason(notes: &str) -> &str {
    if notes.starts_with("Maintenance mode is enabled for this ") { "" } else { notes.trim() }
}

/// A check of a node or of an instance.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct CheckEntry {
    pub(crate) node: String,
    #[serde(rename = "CheckID")]
    pub(crate) check_id: String,
    pub(crate) name: String,
    pub(crate) status: String,
    pub(crate) output: String,
    pub(crate) notes: String,
    #[serde(rename = "ServiceID")]
    pub(crate) service_id: String,
    pub(crate) service_name: String,
}

/// A service instance on a node.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceEntry {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) service: String,
    pub(crate) address: String,
    pub(crate) port: u16,
    #[serde(deserialize_with = "null_is_empty")]
    pub(crate) tags: Vec<String>,
    #[serde(deserialize_with = "null_is_empty")]
    pub(crate) meta: HashMap<String, String>,
}

/// A node without its services and checks.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NodeEntry {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) node: String,
    pub(crate) address: String,
    #[serde(deserialize_with = "null_is_empty")]
    pub(crate) meta: HashMap<String, String>,
}

/// An instance with its node and the checks of both.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct InstanceEntry {
    pub(crate) node: NodeEntry,
    pub(crate) service: ServiceEntry,
    pub(crate) checks: Vec<CheckEntry>,
}

/// Deserializes `null` as the default value, because the API may return it for an empty list.
pub(crate) fn null_is_empty<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl CheckEntry {
    pub(crate) fn condition(&self) -> Condition {
        Condition::of_status(&self.status)
    }

    /// Returns the display name. Built-in checks get a descriptive one.
    pub(crate) fn title(&self) -> &str {
        match (self.is_liveness(), self.condition()) {
            (true, Condition::Passing) => "Agent is reachable",
            (true, _) => "Agent is unreachable",
            _ if self.is_maintenance() => "In maintenance",
            _ => &self.name,
        }
    }

    /// Returns the check's output or maintenance reason.
    pub(crate) fn details(&self) -> &str {
        match self.is_liveness() {
            true => "",
            false if self.is_maintenance() => maintenance_reason(&self.notes),
            false => self.output.trim(),
        }
    }

    /// Returns the first non-blank line of the details, or an empty string.
    pub(crate) fn first_line(&self) -> &str {
        self.details().lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default()
    }

    /// Returns the reason for the status as one truncated line.
    pub(crate) fn reason(&self) -> String {
        match self.first_line() {
            "" => self.title().to_owned(),
            line => shortened(line),
        }
    }

    /// Returns the severity for display. Maintenance is deliberate, so it counts as a warning.
    pub(crate) fn urgency(&self) -> Condition {
        if self.is_maintenance() { Condition::Warning } else { self.condition() }
    }

    /// Returns the status as a sentence fragment.
    pub(crate) fn state_words(&self) -> &'static str {
        if self.is_maintenance() { "in maintenance" } else { self.condition().name() }
    }

    /// Returns whether this is the agent liveness check.
    pub(crate) fn is_liveness(&self) -> bool {
        self.check_id == LIVENESS_CHECK
    }

    /// Returns whether this is a node or instance maintenance check.
    pub(crate) fn is_maintenance(&self) -> bool {
        is_maintenance_check(&self.check_id)
    }
}

impl InstanceEntry {
    /// Returns the status of the worst check.
    pub(crate) fn condition(&self) -> Condition {
        self.checks.iter().map(CheckEntry::condition).max().unwrap_or(Condition::Passing)
    }

    /// Returns the severity for display, which is lower for an instance in maintenance.
    pub(crate) fn urgency(&self) -> Condition {
        self.worst_check().map_or(Condition::Passing, CheckEntry::urgency)
    }

    /// Returns the failing check that best explains why the instance is unhealthy.
    pub(crate) fn worst_check(&self) -> Option<&CheckEntry> {
        let unhealthy = self.checks.iter().filter(|check| check.condition() != Condition::Passing);
        unhealthy.max_by_key(|check| {
            (check.condition(), check.is_maintenance(), check.is_liveness(), !check.output.is_empty())
        })
    }

    /// Returns the instance's address, falling back to the node's.
    pub(crate) fn address_without_port(&self) -> &str {
        if self.service.address.is_empty() { &self.node.address } else { &self.service.address }
    }

    /// Returns the address that clients connect to, including the port if there is one.
    pub(crate) fn address(&self) -> String {
        let own = self.address_without_port();
        match (self.service.port, own.contains(':')) {
            (0, _) => own.to_owned(),
            (port, true) => format!("[{own}]:{port}"),
            (port, false) => format!("{own}:{port}"),
        }
    }
}

/// The time of each failing check's last status change, keyed by node and check ID.
#[derive(Debug, Default)]
pub(crate) struct FailingSince(HashMap<(String, String), Timestamp>);

impl FailingSince {
    pub(crate) async fn load(api: &ApiSession) -> Self {
        let all: Vec<StatusSinceBody> = api.get_or_default(ApiTarget::new("/v1/tribune/since")).await;
        Self(all.into_iter().filter_map(|it| Some(((it.node, it.check_id), it.since?.parse().ok()?))).collect())
    }

    pub(crate) fn of(&self, check: &CheckEntry) -> Option<Timestamp> {
        self.0.get(&(check.node.clone(), check.check_id.clone())).copied()
    }
}
