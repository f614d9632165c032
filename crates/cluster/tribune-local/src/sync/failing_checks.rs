//! Reports failing checks with the agent's token when the token of their registration is denied. Otherwise a deleted or
//! expired token would keep a dead instance healthy in the catalog.
//!
//! The agent's token may be powerful, so it is used only for degradations: it never registers a service or a new check
//! (other than maintenance) and never reports a recovery.

use tracing::{debug, warn};
use tribune_core::state::NodeView;
use tribune_core::{Authority, CallError, Check, CommandOutcome, HealthStatus, Registration, SyncTarget, reconcile};

use crate::agent_state::AgentState;
use crate::sync_authorizer::SyncToken;

impl AgentState {
    /// Writes the checks of a denied registration whose status is worse than in the catalog. The caller must retry on
    /// error.
    pub(super) async fn report_failing_checks(
        &self,
        target: &dyn SyncTarget,
        reader: &Authority,
        denied: &Registration,
    ) -> Result<(), CallError> {
        let failing: Vec<&Check> = denied.checks.iter().filter(|check| check.status != HealthStatus::Passing).collect();
        if failing.is_empty() {
            return Ok(());
        }

        let state = target.read_node(&denied.node.name.folded(), reader).await?;
        let Some(node) = state.view(reader).node(denied.node.name.as_str()) else { return Ok(()) };
        let sees_all = matches!(reader, Authority::Unrestricted);
        let degradations: Vec<Check> = failing.into_iter().filter_map(|it| degradation(node, sees_all, it)).collect();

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

/// Returns the part of a failing check that the agent's token may write, if any.
fn degradation(node: NodeView<'_>, sees_all: bool, check: &Check) -> Option<Check> {
    let check = match node.check(check.id.as_str()).map(|stored| &stored.check.value) {
        Some(stored) if stored.service_id != check.service_id => return None,
        Some(stored) => Check { status: check.status, output: check.output.clone(), ..stored.clone() },
        None => check.clone(),
    };
    // The instance is missing, or the agent's token may not read it. In neither case can that token write more than a
    // degradation, so the servers decide.
    let is_unseen = !sees_all && check.service_id.as_ref().is_some_and(|id| node.instance(id.as_str()).is_none());
    (is_unseen || node.is_degraded_by(&check)).then_some(check)
}
