//! Tells the servers that an instance is deregistered because it was critical for too long.
//!
//! The command for that is the same as for a deregistration on request, which is no outage. The agent therefore first
//! adds a check to the instance. It disappears with the instance, and stays in the history.

use tracing::debug;
use tribune_core::reconcile::registration_command;
use tribune_core::{AgentCommand, AgentDeregistrationTarget, Check, CheckId, HealthStatus, SyncTarget};

use super::commands::SyncCommand;
use crate::agent_state::AgentState;

/// The ID prefix of that check. The instance ID follows.
pub const EXPIRY_MARK_PREFIX: &str = "tribune-expired:";

impl AgentState {
    /// Writes the mark if `sync` deregisters such an instance. The deregistration follows even if this fails.
    pub(super) async fn mark_expiry(&self, target: &dyn SyncTarget, sync: &SyncCommand) {
        let AgentCommand::Deregister { target: AgentDeregistrationTarget::Instance(instance), .. } = &sync.command
        else {
            return;
        };
        if !self.update_registry(|registry, _| registry.expired.contains(&instance.folded())) {
            return;
        }
        let Ok(id) = CheckId::new(format!("{EXPIRY_MARK_PREFIX}{instance}")) else { return };
        let mark = Check {
            id,
            name: "Critical for too long".into(),
            status: HealthStatus::Critical,
            notes: "".into(),
            output: "The agent deregisters the instance because of deregister_critical_service_after.".into(),
            service_id: Some(instance.clone()),
            kind: "".into(),
            definition: None,
            interval: "".into(),
            timeout: "".into(),
        };
        let command = registration_command(&self.node.load(), true, None, vec![mark]);
        let outcome = self.propose(target, &command, &sync.token).await;
        debug!(service = %instance, ?outcome, "marked an instance that was critical for too long");
    }
}
