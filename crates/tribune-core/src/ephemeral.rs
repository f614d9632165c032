//! Ephemeral instances, which last as long as their application keeps in contact with an agent.
//!
//! No agent stores them, and the application registers again, possibly with another agent, when it loses contact. The
//! catalog therefore keeps them for [`FAILOVER_GRACE`] after their agent has failed or restarted.

use std::time::Duration;

use crate::check::ReservedCheck;
use crate::command::{Command, Deregistration, DeregistrationTarget};
use crate::membership::REACHABLE_PREFIX;
use crate::model::{HealthStatus, ServiceInstance};
use crate::state::{LIVENESS_CHECK, NodeView};

/// The metadata key whose value is `true` for an ephemeral instance.
pub const EPHEMERAL_KEY: &str = "nacos-ephemeral";

/// How long applications have to register again after their agent has failed or restarted. The Python client of Nacos
/// needs several seconds to reconnect, and then registers only on a 30-second timer.
pub const FAILOVER_GRACE: Duration = Duration::from_secs(40);

/// Returns whether an instance is ephemeral.
pub fn is_ephemeral(instance: &ServiceInstance) -> bool {
    instance.meta.get(EPHEMERAL_KEY).is_some_and(|value| value == "true")
}

/// Returns whether a check reports on the instance's agent rather than on the instance.
pub fn is_agent_check(id: &str) -> bool {
    id == LIVENESS_CHECK
        || id.starts_with(REACHABLE_PREFIX)
        || ReservedCheck::of(id) == Some(ReservedCheck::Unreachable)
}

/// Returns the commands that remove the ephemeral instances of a node, if the catalog marks it as failed.
pub fn removal_commands(node: NodeView<'_>) -> Vec<Command> {
    if node.check(LIVENESS_CHECK).is_none_or(|it| it.check.value.status != HealthStatus::Critical) {
        return Vec::new();
    }
    let instances = node.instances().map(|it| &it.service.value).filter(|it| is_ephemeral(it));
    let targets = instances.map(|it| DeregistrationTarget::Instance(it.id.clone()));
    targets.map(|target| Command::Deregister(Deregistration { node: node.name().clone(), target })).collect()
}
