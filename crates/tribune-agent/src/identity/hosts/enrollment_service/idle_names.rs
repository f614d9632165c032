//! Lets a host of Consul join under its own name after `undo` or a failed `run`, when Tribune has a copy of its node.

use tracing::{debug, warn};
use tribune_core::acl::{Applicant, Enrollment, EnrollmentRefusal};
use tribune_core::{Authority, Command, Deregistration, DeregistrationTarget, State};

use super::EnrollmentService;

impl EnrollmentService {
    /// Removes the applicant's node from the idle copy, if nothing else keeps it from joining. The next switch copies
    /// the node again.
    pub(super) async fn free_name_in_idle_copy(&self, enrollment: &Enrollment) {
        let Applicant::Host(host) = &enrollment.applicant else { return };
        // The name is checked last, so this refusal also proves the invitation.
        let is_only_copied = |state: &State| {
            state.takeover().is_idle
                && state.acl().host_named(host.node.as_str()).is_none_or(|holder| holder.absent_since.is_some())
                && matches!(state.check_enrollment(enrollment), Err(EnrollmentRefusal::NameInUse { .. }))
        };
        if !is_only_copied(&self.replica.state()) {
            return;
        }
        if !self.replica.confirmed_state().await.is_ok_and(|state| is_only_copied(&state)) {
            return;
        }

        debug!(node = %host.node, "removing a node from the idle copy because its host is joining");
        let removal = Deregistration { node: host.node.clone(), target: DeregistrationTarget::Node };
        if let Err(error) = self.replica.propose(&Authority::Unrestricted, Command::Deregister(removal)).await {
            warn!(%error, node = %host.node, "failed to free the name of a joining host");
        }
        // The caller decides on this server's own state.
        let _caught_up = self.replica.confirmed_state().await;
    }
}
