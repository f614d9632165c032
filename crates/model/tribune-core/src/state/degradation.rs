//! Degradations: registrations that only worsen the health of a node's existing services.
//!
//! An agent may write these with its own token when a registration's token no longer works. That grants nothing new: a
//! token with node write access can already remove everything on the node.

use super::catalog::StateChange;
use super::{NodeView, State};
use crate::authority::Authority;
use crate::check::SERVICE_MAINTENANCE_PREFIX;
use crate::command::{CommandRefusal, Registration};
use crate::model::{Check, HealthStatus};

/// Replaces the output of a failing check that its agent may no longer write, because that output would be outdated.
pub const DENIED_CHECK_OUTPUT: &str = "its token is gone, expired or denied: register it again with a valid token";

impl State {
    /// Returns whether a registration only sets the outputs of failing checks to [`DENIED_CHECK_OUTPUT`].
    pub(super) fn only_explains_denial(&self, registration: &Registration) -> bool {
        if !registration.has_only_failing_checks() {
            return false;
        }
        let Some(node) = self.view(&Authority::Unrestricted).node(registration.node.name.as_str()) else {
            return false;
        };
        registration.checks.iter().all(|check| {
            let Some(stored) = node.check(check.id.as_str()) else { return false };
            *check == Check { output: DENIED_CHECK_OUTPUT.into(), ..stored.check.value.clone() }
        })
    }
}

impl Registration {
    /// Returns whether this writes only non-passing checks, as a degradation must.
    pub fn has_only_failing_checks(&self) -> bool {
        let is_failing = |check: &Check| check.status != HealthStatus::Passing;
        self.skip_node_update && self.service.is_none() && !self.checks.is_empty() && self.checks.iter().all(is_failing)
    }
}

impl StateChange<'_> {
    /// Writes the checks that are still degradations now: the catalog may have changed since they were proposed.
    pub(super) fn degrade(&mut self, registration: &Registration) -> Result<(), CommandRefusal> {
        let Some(node) = self.state.view(&Authority::Unrestricted).node(registration.node.name.as_str()) else {
            return Ok(());
        };
        let checks = registration.checks.iter().filter(|check| node.is_degraded_by(check)).cloned().collect();
        self.register(&Registration { skip_node_update: true, checks, ..Registration::new(registration.node.clone()) })
    }
}

impl NodeView<'_> {
    /// Whether writing `check` to this node only makes the status of a check worse, with a new output, or puts one of
    /// its instances into maintenance.
    pub fn is_degraded_by(&self, check: &Check) -> bool {
        match self.check(check.id.as_str()).map(|stored| &stored.check.value) {
            Some(stored) => {
                check.status > stored.status
                    && *check == Check { status: check.status, output: check.output.clone(), ..stored.clone() }
            }
            None => check.service_id.as_ref().is_some_and(|instance| {
                check.status == HealthStatus::Critical
                    && check.id.as_str().strip_prefix(SERVICE_MAINTENANCE_PREFIX) == Some(instance.as_str())
                    && self.instance(instance.as_str()).is_some()
            }),
        }
    }
}
