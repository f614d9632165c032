//! Reports failing checks with the agent's token when the token of their registration is denied. Otherwise a deleted or
//! expired token would keep a dead instance healthy in the catalog.
//!
//! The agent's token may be powerful, so it is used only for degradations: it never registers a service or a new check
//! (other than maintenance) and never reports a recovery. Such a check cannot pass again, so its output says that
//! instead of a result that would soon be outdated.

use tracing::{debug, warn};
use tribune_core::check::is_maintenance_check;
use tribune_core::state::{DENIED_CHECK_OUTPUT, NodeView};
use tribune_core::{Authority, CallError, Check, CommandOutcome, HealthStatus, Registration, SyncTarget, reconcile};

use crate::agent_state::AgentState;
use crate::sync_authorizer::SyncToken;

impl AgentState {
    /// Writes the checks of a denied registration that fail here or in the catalog. The caller must retry on error.
    pub(super) async fn report_failing_checks(
        &self,
        target: &dyn SyncTarget,
        reader: &Authority,
        denied: &Registration,
    ) -> Result<(), CallError> {
        if denied.checks.is_empty() {
            return Ok(());
        }

        let state = target.read_node(&denied.node.name.folded(), reader).await?;
        let Some(node) = state.view(reader).node(denied.node.name.as_str()) else { return Ok(()) };
        let sees_all = matches!(reader, Authority::Unrestricted);
        let degradations: Vec<Check> = denied.checks.iter().filter_map(|it| degradation(node, sees_all, it)).collect();

        // One command each, so that a check that is denied does not hold back the others.
        for check in degradations {
            let id = check.id.clone();
            let command = reconcile::registration_command(&denied.node, true, None, vec![check]);
            match self.propose(target, &command, &SyncToken::Agent).await {
                Ok(CommandOutcome::Applied) => warn!(
                    check = %id,
                    "reported a failing check with the agent's token because its own token was denied; it cannot \
                     pass again until it has a token that may write it"
                ),
                Err(error) if !error.is_denied() => return Err(error),
                outcome => debug!(check = %id, ?outcome, "failed to report a failing check with the agent's token"),
            }
        }
        Ok(())
    }
}

/// Returns what the agent's token may write about a denied check, if anything.
fn degradation(node: NodeView<'_>, sees_all: bool, check: &Check) -> Option<Check> {
    let stored = node.check(check.id.as_str()).map(|stored| &stored.check.value);
    let mut failing = match stored {
        Some(stored) if stored.service_id != check.service_id => return None,
        Some(stored) => Check { status: check.status.max(stored.status), ..stored.clone() },
        None => check.clone(),
    };
    if failing.status == HealthStatus::Passing {
        return None;
    }
    if !is_maintenance_check(check.id.as_str()) {
        failing.output = DENIED_CHECK_OUTPUT.into();
    }
    if let Some(stored) = stored {
        return (failing != *stored).then_some(failing);
    }
    // The instance is missing, or the agent's token may not read it. In neither case can that token write more than a
    // degradation, so the servers decide.
    let is_unseen = !sees_all && check.service_id.as_ref().is_some_and(|id| node.instance(id.as_str()).is_none());
    (is_unseen || node.is_degraded_by(&failing)).then_some(failing)
}
