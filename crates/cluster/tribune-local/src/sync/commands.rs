//! Translates between the agent's registrations and catalog commands, and logs those commands. It sends nothing.

use std::collections::{BTreeMap, BTreeSet};

use tracing::{info, warn};
use tribune_core::reconcile::{self, CHECKS_PER_COMMAND};
use tribune_core::{
    AgentCommand, AgentDeregistrationTarget, CallError, Check, CheckId, FoldedName, HealthStatus, InstanceId, Node,
};

use crate::registry::RegistryKey;
use crate::snapshot::AgentSnapshot;
use crate::sync_authorizer::SyncToken;

/// A command and the token to write it with.
pub(super) struct SyncCommand {
    pub(super) command: AgentCommand,
    pub(super) token: SyncToken,
}

/// The properties that checks must have in common to share a command.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CheckBatchKey<'a> {
    token: &'a SyncToken,
    /// Whether these are node checks, which are written before the services of the same round.
    precedes_services: bool,
}

/// Splits commands into batches that are written one after another, so that no instance is ever in the catalog without
/// the checks of its node, or between an old check and its replacement.
pub(super) fn in_write_order(commands: Vec<SyncCommand>) -> [Vec<SyncCommand>; 4] {
    let mut node_checks = Vec::new();
    let mut services = Vec::new();
    let mut service_checks = Vec::new();
    let mut removed_checks = Vec::new();
    for sync in commands {
        let batch = match &sync.command {
            AgentCommand::Register(put) if put.service.is_some() => &mut services,
            AgentCommand::Register(put) if put.checks.iter().all(|it| it.service_id.is_none()) => &mut node_checks,
            AgentCommand::Register(_) => &mut service_checks,
            AgentCommand::Deregister { target: AgentDeregistrationTarget::Check(_), .. } => &mut removed_checks,
            _ => &mut services,
        };
        batch.push(sync);
    }
    [node_checks, services, service_checks, removed_checks]
}

/// Returns whether a command could show an instance as healthy if a batch before its own is missing.
pub(super) fn needs_earlier_batches(command: &AgentCommand) -> bool {
    match command {
        AgentCommand::Register(put) => put.service.is_some(),
        AgentCommand::Deregister { target, .. } => matches!(target, AgentDeregistrationTarget::Check(_)),
        AgentCommand::PutCoordinates(_) | AgentCommand::Leave(_) => false,
    }
}

pub(super) fn is_node_record(command: &AgentCommand) -> bool {
    matches!(command, AgentCommand::Register(put) if put.service.is_none() && put.checks.is_empty())
}

/// Builds the commands that sync these keys to the catalog, each with its token.
pub(super) fn build_commands(
    snapshot: &AgentSnapshot,
    node: &Node,
    keys: &BTreeMap<RegistryKey, SyncToken>,
) -> Vec<SyncCommand> {
    let mut commands = Vec::new();
    let has_services = keys.keys().any(|key| matches!(key, RegistryKey::Service(_)));
    let mut checks: BTreeMap<CheckBatchKey<'_>, Vec<Check>> = BTreeMap::new();
    for (key, token) in keys {
        match key {
            RegistryKey::Service(id) => {
                if let Some(command) = service_command(snapshot, node, id) {
                    commands.push(SyncCommand { command, token: token.clone() });
                }
            }
            RegistryKey::Check(id) => {
                if let Some(check) = snapshot.checks.get(id) {
                    let precedes_services = has_services && check.spec.service_id.is_none();
                    checks.entry(CheckBatchKey { token, precedes_services }).or_default().push(check.to_check());
                } else if let Ok(removed) = CheckId::new(id.as_str()) {
                    let command = deregister_command(node, AgentDeregistrationTarget::Check(removed));
                    commands.push(SyncCommand { command, token: token.clone() });
                }
            }
        }
    }

    // Checks with the same token share commands, so that many simultaneous results need few log entries.
    for (CheckBatchKey { token, .. }, checks) in checks {
        for chunk in checks.chunks(CHECKS_PER_COMMAND) {
            let command = reconcile::registration_command(node, true, None, chunk.to_vec());
            commands.push(SyncCommand { command, token: token.clone() });
        }
    }
    commands
}

/// Whether two commands differ at most in the outputs of checks, which are synced on their own schedule.
pub(super) fn same_but_outputs(now: &AgentCommand, then: &AgentCommand) -> bool {
    match (now, then) {
        (AgentCommand::Register(now), AgentCommand::Register(then)) => {
            let quiet = |check: &Check| Check { output: "".into(), ..check.clone() };
            now.service == then.service
                && now.node == then.node
                && now.checks.iter().map(quiet).eq(then.checks.iter().map(quiet))
        }
        _ => now == then,
    }
}

/// Returns the registration of a service, or its deregistration if the agent no longer has it.
fn service_command(snapshot: &AgentSnapshot, node: &Node, id: &FoldedName) -> Option<AgentCommand> {
    let Some(service) = snapshot.services.get(id) else {
        let id = InstanceId::new(id.as_str()).ok()?;
        return Some(deregister_command(node, AgentDeregistrationTarget::Instance(id)));
    };
    // Checks registered with another token must not gain this token's permissions, except to report a failure: the
    // instance would otherwise be passing until they follow.
    let own = snapshot
        .checks_of(id.as_str())
        .filter(|check| check.has_token_of(service) || check.status != HealthStatus::Passing);
    let checks = own.map(|check| check.to_check()).collect();
    Some(reconcile::registration_command(node, true, Some(service.instance.clone()), checks))
}

fn deregister_command(node: &Node, target: AgentDeregistrationTarget) -> AgentCommand {
    AgentCommand::Deregister { node: node.name.clone(), target }
}

/// Returns the keys of the registrations that a command changes.
pub(super) fn keys_of(command: &AgentCommand) -> BTreeSet<RegistryKey> {
    match command {
        AgentCommand::Register(put) => match &put.service {
            Some(service) => BTreeSet::from([RegistryKey::Service(service.id.folded())]),
            None => put.checks.iter().map(|check| RegistryKey::Check(check.id.folded())).collect(),
        },
        AgentCommand::Deregister { target, .. } => BTreeSet::from([match target {
            AgentDeregistrationTarget::Instance(id) => RegistryKey::Service(id.folded()),
            AgentDeregistrationTarget::Check(id) => RegistryKey::Check(id.folded()),
        }]),
        AgentCommand::PutCoordinates(_) | AgentCommand::Leave(_) => BTreeSet::new(),
    }
}

/// Logs and counts an ACL denial, using Consul's messages. Only the error identifies the token, by its public name.
pub(super) fn report_denial(command: &AgentCommand, error: &CallError) {
    let error = error.reason();
    match command {
        AgentCommand::Register(put) => match (&put.service, put.checks.as_slice()) {
            (Some(service), _) => {
                metrics::counter!("acl.blocked.service.registration").increment(1);
                warn!(service = %service.id, error, "Service registration blocked by ACLs");
            }
            (None, []) => {
                metrics::counter!("acl.blocked.node.registration").increment(1);
                warn!(node = %put.node.name, error, "Node info update blocked by ACLs");
            }
            (None, checks) => {
                metrics::counter!("acl.blocked.check.registration").increment(checks.len() as u64);
                for check in checks {
                    warn!(check = %check.id, error, "Check registration blocked by ACLs");
                }
            }
        },
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Instance(id), .. } => {
            metrics::counter!("acl.blocked.service.deregistration").increment(1);
            warn!(service = %id, error, "Service deregistration blocked by ACLs");
        }
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Check(id), .. } => {
            metrics::counter!("acl.blocked.check.deregistration").increment(1);
            warn!(check = %id, error, "Check deregistration blocked by ACLs");
        }
        AgentCommand::PutCoordinates(_) | AgentCommand::Leave(_) => {}
    }
}

/// Logs a synced command, using the Consul messages that operators search for.
pub(super) fn log_command(command: &AgentCommand) {
    match command {
        AgentCommand::Register(put) => match &put.service {
            Some(service) => info!(service = %service.id, "Synced service"),
            None => {
                for check in &put.checks {
                    info!(check = %check.id, "Synced check");
                }
            }
        },
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Instance(id), .. } => {
            info!(service = %id, "Deregistered service");
        }
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Check(id), .. } => {
            info!(check = %id, "Deregistered check");
        }
        AgentCommand::PutCoordinates(_) | AgentCommand::Leave(_) => {}
    }
}
