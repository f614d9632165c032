//! Reconciles the catalog with an agent's own services and checks (anti-entropy): the commands that make them agree.
//!
//! An agent is the authority on its own services and checks, so whatever else the catalog has for its node is removed,
//! with two exceptions that the leader owns: the instance [`SERVER_INSTANCE`] and the check [`LIVENESS_CHECK`]. A check
//! that records a [`MaintenanceRequest`] is also left as it is, for the agent to adopt. Once the commands of
//! [`reconcile_node`] are applied, it returns none.

use std::collections::{BTreeMap, BTreeSet};

use crate::agent_command::{AgentCommand, AgentDeregistrationTarget};
use crate::check::MaintenanceRequest;
use crate::command::Registration;
use crate::ids::FoldedName;
use crate::membership::{UNREACHABLE_PREFIX, is_marked_alive};
use crate::model::{Check, Node, ServiceInstance};
use crate::state::{LIVENESS_CHECK, NodeView, View};

/// The instance under which a server of the datacenter is registered; the leader registers and removes it.
pub const SERVER_INSTANCE: &str = "consul";

/// Number of checks per command when their instances are already registered: large enough that a thousand changes are a
/// handful of log entries, small enough that each entry stays small.
pub const CHECKS_PER_COMMAND: usize = 256;

/// The state that the catalog should have for a node, according to its agent.
#[derive(Debug, Clone)]
pub struct DesiredNode<'a> {
    /// The node record.
    pub node: &'a Node,
    /// The node's service instances.
    pub services: Vec<&'a ServiceInstance>,
    /// The node's checks.
    pub checks: Vec<DesiredCheck>,
}

/// One of the node's own checks.
#[derive(Debug, Clone)]
pub struct DesiredCheck {
    /// The check.
    pub check: Check,
    /// Whether an output-only change is written. Output that differs on every probe is deferred, because each write
    /// wakes the service's watchers.
    pub send_output: bool,
}

/// The actions that reconcile the catalog with the agent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReconcilePlan {
    /// The commands to propose, in order.
    pub commands: Vec<AgentCommand>,
    /// Instances whose tags were changed in the catalog (`enable_tag_override`), with the new tags for the agent to
    /// adopt.
    pub retagged: Vec<ServiceInstance>,
}

/// Compares the agent's services and checks with the catalog.
pub fn reconcile_node(desired: &DesiredNode<'_>, view: View<'_>) -> ReconcilePlan {
    let remote = view.node(desired.node.name.as_str());
    let mut plan = ReconcilePlan::default();
    if !remote.is_some_and(|remote| is_same_node(desired.node, &remote.node().value)) {
        plan.commands.push(registration_command(desired.node, false, None, Vec::new()));
    }

    let mut changed = changed_checks(desired, remote);
    for service in &desired.services {
        let known = remote.and_then(|remote| remote.instance(service.id.as_str()));
        let known = known.map(|known| &known.service.value);
        let expected = with_catalog_tags(service, known);
        if expected.tags != service.tags {
            plan.retagged.push(expected.clone());
        }
        if known != Some(&expected) {
            let checks = changed.remove(&Some(service.id.folded())).unwrap_or_default();
            plan.commands.push(registration_command(desired.node, true, Some(expected), checks));
        }
    }

    let rest: Vec<Check> = changed.into_values().flatten().collect();
    for chunk in rest.chunks(CHECKS_PER_COMMAND) {
        plan.commands.push(registration_command(desired.node, true, None, chunk.to_vec()));
    }
    if let Some(remote) = remote {
        plan.commands.extend(removal_commands(desired, remote));
    }
    plan
}

/// Returns a command that registers part of a node. The node record is written only if the catalog has none.
pub fn registration_command(
    node: &Node,
    skip_node: bool,
    service: Option<ServiceInstance>,
    checks: Vec<Check>,
) -> AgentCommand {
    AgentCommand::Register(Box::new(Registration { node: node.clone(), skip_node_update: skip_node, service, checks }))
}

/// For a node without an id the catalog keeps the one it has.
fn is_same_node(desired: &Node, remote: &Node) -> bool {
    let same_id = desired.id.is_empty() || desired.id == remote.id;
    same_id && Node { id: desired.id.clone(), ..remote.clone() } == *desired
}

/// The checks that are missing or different, by the instance they belong to.
fn changed_checks(desired: &DesiredNode<'_>, remote: Option<NodeView<'_>>) -> BTreeMap<Option<FoldedName>, Vec<Check>> {
    let mut changed: BTreeMap<Option<FoldedName>, Vec<Check>> = BTreeMap::new();
    for DesiredCheck { check, send_output } in &desired.checks {
        let known = remote.and_then(|remote| remote.check(check.id.as_str()));
        let known = known.map(|known| &known.check.value);
        if !known.is_some_and(|known| is_same_check(check, known, *send_output) || awaits_adoption(known)) {
            let owner = check.service_id.as_ref().map(|id| id.folded());
            changed.entry(owner).or_default().push(check.clone());
        }
    }
    changed
}

fn awaits_adoption(check: &Check) -> bool {
    MaintenanceRequest::recorded_in(check).is_some()
}

fn is_same_check(desired: &Check, remote: &Check, send_output: bool) -> bool {
    if send_output {
        return desired == remote;
    }
    *desired == Check { output: desired.output.clone(), ..remote.clone() }
}

/// Returns the desired instance, with the catalog's tags if tag override is enabled.
fn with_catalog_tags(desired: &ServiceInstance, known: Option<&ServiceInstance>) -> ServiceInstance {
    match known {
        Some(known) if desired.enable_tag_override => ServiceInstance { tags: known.tags.clone(), ..desired.clone() },
        _ => desired.clone(),
    }
}

/// Deregisters instances and checks that the agent does not have. Removing an instance also removes its checks.
fn removal_commands<'a>(
    desired: &'a DesiredNode<'_>,
    remote: NodeView<'a>,
) -> impl Iterator<Item = AgentCommand> + use<'a> {
    let services: BTreeSet<FoldedName> = desired.services.iter().map(|service| service.id.folded()).collect();
    let checks: BTreeSet<FoldedName> = desired.checks.iter().map(|check| check.check.id.folded()).collect();
    let node = remote.name();

    let gone: Vec<_> = remote
        .instances()
        .map(|instance| &instance.service.value.id)
        .filter(|id| id.as_str() != SERVER_INSTANCE && !services.contains(&id.folded()))
        .collect();
    let removed_instances: BTreeSet<FoldedName> = gone.iter().map(|id| id.folded()).collect();
    // The leader removes its marks once the results have arrived. Until then it would only add them again.
    let keeps_marks = remote.check(LIVENESS_CHECK).is_some() && !is_marked_alive(&remote);
    let stray = remote.checks().map(|check| &check.check.value).filter(move |check| {
        let owner = check.service_id.as_ref().map(|id| id.folded());
        let leaders = check.id.as_str() == LIVENESS_CHECK
            || (keeps_marks && check.id.as_str().starts_with(UNREACHABLE_PREFIX))
            || check.service_id.as_ref().is_some_and(|id| id.as_str() == SERVER_INSTANCE);
        let is_kept = leaders || awaits_adoption(check) || checks.contains(&check.id.folded());
        !is_kept && !owner.is_some_and(|owner| removed_instances.contains(&owner))
    });

    let targets = gone.into_iter().map(|id| AgentDeregistrationTarget::Instance(id.clone()));
    let targets = targets.chain(stray.map(|check| AgentDeregistrationTarget::Check(check.id.clone())));
    targets.map(move |target| AgentCommand::Deregister { node: node.clone(), target })
}
