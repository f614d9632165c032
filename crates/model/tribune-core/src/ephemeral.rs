//! Ephemeral instances, which last as long as their application keeps in contact with an agent.
//!
//! No agent stores them, and the application registers again, possibly with another agent, when it loses contact. The
//! catalog therefore keeps them for [`FAILOVER_GRACE`] after their agent has failed or restarted.
//!
//! An instance that an operator has changed or put into maintenance is not removed at once, but marked as *departed*:
//! critical, and hidden from Nacos clients. Its next registration takes over the operator's values from it.

mod copies;

use std::time::Duration;

use crate::check::{ReservedCheck, is_maintenance_check};
use crate::command::{Command, Deregistration, DeregistrationTarget};
use crate::membership::REACHABLE_PREFIX;
use crate::model::{Check, HealthStatus, ServiceInstance, Versioned};
use crate::reconcile::registration_command;
use crate::state::{InstanceView, LIVENESS_CHECK, NodeView, View};

pub use copies::{CopiesQuery, InstanceCopy};

/// The metadata key whose value is `true` for an ephemeral instance.
pub const EPHEMERAL_KEY: &str = "nacos-ephemeral";

/// The metadata key whose value is `false` for a disabled Nacos instance.
pub const ENABLED_KEY: &str = "nacos-enabled";

/// The metadata key that holds what an operator has set on a Nacos instance.
pub const OPERATOR_KEY: &str = "nacos-operator";

/// The metadata key that marks a departed instance.
pub const DEPARTED_KEY: &str = "nacos-departed";

/// The ID prefix of the check that says whether a Nacos instance is alive. The instance ID follows.
pub const INSTANCE_CHECK_PREFIX: &str = "nacos:";

/// The output of that check for a departed instance.
pub const DEPARTED_OUTPUT: &str = "The application is gone. An operator's settings are kept in case it returns.";

/// How long a failed agent's departed instances are kept. An application that knows only one agent cannot register
/// again until that is repaired.
const FAILED_AGENT_RETENTION: Duration = Duration::from_secs(60 * 60);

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

/// Returns whether an instance is kept only for an operator's values.
pub fn has_departed(instance: &ServiceInstance) -> bool {
    instance.meta.get(DEPARTED_KEY).is_some()
}

/// Marks an instance as departed.
pub fn into_departed(instance: ServiceInstance) -> ServiceInstance {
    let entries = instance.meta.iter().map(|(key, value)| (key.clone(), value.clone()));
    let meta = entries.chain([(DEPARTED_KEY.into(), "true".into())]).collect();
    ServiceInstance { meta, ..instance }
}

/// Returns the commands that remove the ephemeral instances of a node, or mark them as departed, if the catalog marks
/// the node as failed.
pub fn removal_commands(catalog: View<'_>, node: NodeView<'_>, failed_for: Duration) -> Vec<Command> {
    if !node.check(LIVENESS_CHECK).is_some_and(|it| reports_failed_agent(it.check)) {
        return Vec::new();
    }
    let commands = node.instances().filter(|it| is_ephemeral(&it.service.value)).filter_map(|view| {
        let instance = &view.service.value;
        let has_values = instance.meta.get(OPERATOR_KEY).is_some() || maintenance_reason(&view).is_some();
        if has_values && failed_for < FAILED_AGENT_RETENTION && !has_moved(catalog, instance) {
            return (!has_departed(instance)).then(|| departure_command(&view));
        }
        let target = DeregistrationTarget::Instance(instance.id.clone());
        Some(Command::Deregister(Deregistration { node: node.name().clone(), target }))
    });
    commands.collect()
}

fn reports_failed_agent(check: &Versioned<Check>) -> bool {
    check.value.id.as_str() == LIVENESS_CHECK && check.value.status == HealthStatus::Critical
}

/// Returns whether the instance is registered with a live agent.
fn has_moved(catalog: View<'_>, instance: &ServiceInstance) -> bool {
    let id = instance.id.folded();
    catalog.instances(instance.name.as_str()).any(|copy| {
        let other = &copy.service.value;
        other.id.folded() == id && !has_departed(other) && !copy.node_checks().any(reports_failed_agent)
    })
}

fn departure_command(view: &InstanceView<'_>) -> Command {
    let checks = view.own_checks().filter(|check| check.value.id.as_str().starts_with(INSTANCE_CHECK_PREFIX));
    let checks =
        checks.map(|it| Check { status: HealthStatus::Critical, output: DEPARTED_OUTPUT.into(), ..it.value.clone() });
    let instance = into_departed(view.service.value.clone());
    registration_command(&view.node.value, true, Some(instance), checks.collect()).into()
}

fn maintenance_reason<'a>(view: &InstanceView<'a>) -> Option<&'a str> {
    let mut critical = view.own_checks().map(|it| &it.value).filter(|check| check.status == HealthStatus::Critical);
    critical.find(|check| is_maintenance_check(check.id.as_str())).map(|check| &*check.notes)
}
