//! Maintenance mode: its check, and requests to change it that reach an agent through the catalog.
//!
//! A server records a request by writing the maintenance check with a marker in its output, so the request takes effect
//! in discovery at once. The node's agent adopts the request in its next full sync, which removes the marker.
//!
//! ```text
//!   no check ──server──▶ critical, marked ──agent──▶ critical ──server──▶ passing, marked ──agent──▶ no check
//! ```

use std::sync::Arc;

use super::{CheckKind, CheckSpec, NODE_MAINTENANCE, SERVICE_MAINTENANCE_PREFIX};
use crate::ids::{CheckId, InstanceId, InvalidName};
use crate::model::{Check, CheckDefinition, HealthStatus};
use crate::state::NodeView;

/// The outputs that mark a request. Agents of other versions compare them, so they must never change.
const ENABLE_MARKER: &str = "Maintenance was enabled through the servers. The agent has not confirmed it yet.";
const DISABLE_MARKER: &str = "Maintenance was disabled through the servers. The agent has not confirmed it yet.";

/// A request to enable or disable maintenance mode for a node or one of its instances.
#[derive(Debug, Clone, PartialEq)]
pub struct MaintenanceRequest {
    /// The maintenance check.
    pub spec: CheckSpec,
    /// Whether maintenance mode is to be on.
    pub enable: bool,
}

/// How a catalog relates to a [`MaintenanceRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaintenanceProgress {
    /// The mode is not the requested one.
    Unrecorded,
    /// The request is recorded, and the agent has yet to adopt it.
    Pending,
    /// The opposite request is recorded.
    Opposed,
    /// The mode is the requested one, and no request is recorded.
    Done,
}

impl MaintenanceRequest {
    /// Creates a request for an instance, or for the node. Fails if the instance's ID is too long for a check ID.
    pub fn new(instance: Option<&InstanceId>, enable: bool, reason: &str) -> Result<Self, InvalidName> {
        let (id, name, subject) = match instance {
            Some(id) => (format!("{SERVICE_MAINTENANCE_PREFIX}{id}"), "Service Maintenance Mode", "service"),
            None => (NODE_MAINTENANCE.to_owned(), "Node Maintenance Mode", "node"),
        };
        let mut spec = CheckSpec::new(CheckId::new(id)?, name, CheckDefinition::default());
        spec.service_id = instance.cloned();

        spec.notes = match reason {
            "" => format!(
                "Maintenance mode is enabled for this {subject}, but no reason was provided. This is a default message."
            )
            .into(),
            reason => reason.into(),
        };
        Ok(Self { spec, enable })
    }

    /// Returns the request that a check of the catalog records, if any. Only its owner and notes are taken over.
    pub fn recorded_in(check: &Check) -> Option<Self> {
        let enable = match (check.status, &*check.output) {
            (HealthStatus::Critical, ENABLE_MARKER) => true,
            (HealthStatus::Passing, DISABLE_MARKER) => false,
            _ => return None,
        };
        let request = Self::new(check.service_id.as_ref(), enable, &check.notes).ok()?;
        (request.spec.id.folded() == check.id.folded()).then_some(request)
    }

    /// Returns the check that records this request for an agent.
    pub fn to_marked_check(&self) -> Check {
        if self.enable {
            self.spec.to_check(CheckKind::Maintenance, HealthStatus::Critical, ENABLE_MARKER.into())
        } else {
            self.spec.to_check(CheckKind::Maintenance, HealthStatus::Passing, DISABLE_MARKER.into())
        }
    }

    /// Returns the check of a node or instance in maintenance mode, as an agent writes it.
    pub fn to_plain_check(&self) -> Check {
        self.spec.to_check(CheckKind::Maintenance, HealthStatus::Critical, Arc::default())
    }

    /// Returns how far this request has got on `node`.
    pub fn progress(&self, node: NodeView<'_>) -> MaintenanceProgress {
        let stored = node.check(self.spec.id.as_str()).map(|it| &it.check.value);
        let is_enabled = stored.is_some_and(|check| check.status == HealthStatus::Critical);
        match (stored.and_then(Self::recorded_in).is_some(), is_enabled == self.enable) {
            (false, false) => MaintenanceProgress::Unrecorded,
            (true, true) => MaintenanceProgress::Pending,
            (true, false) => MaintenanceProgress::Opposed,
            (false, true) => MaintenanceProgress::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_maintenance_check_of_its_owner_is_a_request() {
        let web = InstanceId::new("Web").unwrap();
        for (instance, enable) in [(None, true), (None, false), (Some(&web), true), (Some(&web), false)] {
            let request = MaintenanceRequest::new(instance, enable, "upgrade").unwrap();
            let marked = request.to_marked_check();
            let check = |check: Check, expected| assert_eq!(MaintenanceRequest::recorded_in(&check).as_ref(), expected);
            check(marked.clone(), Some(&request));
            let uppercase_id = CheckId::new(marked.id.as_str().to_uppercase()).unwrap();
            check(Check { id: uppercase_id, ..marked.clone() }, Some(&request));
            check(request.to_plain_check(), None);
            check(Check { status: HealthStatus::Warning, ..marked.clone() }, None);
            check(Check { service_id: InstanceId::new("db").ok(), ..marked }, None);
        }
    }
}
