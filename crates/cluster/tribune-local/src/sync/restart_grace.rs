//! Leaves the ephemeral instances of the previous process in the catalog while their applications register again.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::Instant;
use tribune_core::ephemeral::{FAILOVER_GRACE, is_ephemeral};
use tribune_core::reconcile::ReconcilePlan;
use tribune_core::state::View;
use tribune_core::{AgentCommand, AgentDeregistrationTarget};

/// The period in which full syncs with one catalog remove no ephemeral instances. It starts with the first of them,
/// because other agents may not have been able to write to that catalog earlier either.
#[derive(Default)]
pub(crate) struct RestartGrace {
    ends: OnceLock<Instant>,
    has_kept_any: AtomicBool,
}

impl RestartGrace {
    /// Drops the commands that would remove ephemeral instances from `catalog`, unless the period has ended.
    pub(super) fn apply(&self, plan: &mut ReconcilePlan, catalog: View<'_>) {
        if Instant::now() >= *self.ends.get_or_init(|| Instant::now() + FAILOVER_GRACE) {
            return;
        }
        let count = plan.commands.len();
        plan.commands.retain(|command| {
            let AgentCommand::Deregister { node, target: AgentDeregistrationTarget::Instance(id) } = command else {
                return true;
            };
            let known = catalog.node(node.as_str()).and_then(|node| node.instance(id.as_str()));
            !known.is_some_and(|known| is_ephemeral(&known.service.value))
        });
        self.has_kept_any.fetch_or(plan.commands.len() < count, Ordering::Relaxed);
    }

    /// Returns when to run the full sync after one that began at `started`: at `regular`, or as soon as the instances
    /// that were kept can be removed.
    pub(super) fn next_full_sync(&self, started: Instant, regular: Instant) -> Instant {
        let ends = self.ends.get().filter(|ends| started < **ends && self.has_kept_any.load(Ordering::Relaxed));
        ends.map_or(regular, |ends| regular.min(*ends))
    }
}
