//! Tracks registrations that ACLs keep out of the catalog, and why, so that operators can query the agent instead of
//! searching its log.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tribune_core::{AgentCommand, AgentDeregistrationTarget, CallError, NodeName};

/// The currently denied registrations, at most one entry each. An entry is removed when the write succeeds or a full
/// sync no longer needs it.
#[derive(Debug, Default)]
pub(crate) struct DeniedRegistrations(Mutex<DenialTable>);

#[derive(Debug, Default)]
struct DenialTable {
    comparisons: u64,
    /// Maps each denied subject to the number of the last full sync before the denial, and the reason.
    denied: BTreeMap<String, (u64, String)>,
}

impl DeniedRegistrations {
    /// Records the outcome of a command.
    pub(crate) fn note(&self, command: &AgentCommand, denied: Option<&CallError>) {
        let mut table = self.0.lock();
        // Fast path: every registration passes through here, and denials are rare.
        if denied.is_none() && table.denied.is_empty() {
            return;
        }
        let at = table.comparisons;
        for subject in subjects_of(command) {
            match denied {
                Some(error) => drop(table.denied.insert(subject, (at, error.reason().to_owned()))),
                None => drop(table.denied.remove(&subject)),
            }
        }
    }

    /// Marks the start of a full sync, which retries every write that is still needed. Returns its number.
    pub(crate) fn begin_comparison(&self) -> u64 {
        let mut table = self.0.lock();
        table.comparisons += 1;
        table.comparisons
    }

    /// Removes the entries that this full sync did not retry.
    pub(crate) fn end_comparison(&self, number: u64) {
        self.0.lock().denied.retain(|_, (at, _)| *at >= number);
    }

    /// Returns the denied subjects with their reasons.
    pub(crate) fn list(&self) -> BTreeMap<String, String> {
        self.0.lock().denied.iter().map(|(subject, (_, reason))| (subject.clone(), reason.clone())).collect()
    }
}

/// Returns the name under which a denied registration of the node itself is listed.
pub fn node_subject(node: &NodeName) -> String {
    format!("node {node}")
}

/// Returns human-readable names for the subjects of a command.
fn subjects_of(command: &AgentCommand) -> Vec<String> {
    match command {
        AgentCommand::Register(put) => match (&put.service, put.checks.as_slice()) {
            (Some(service), _) => vec![format!("service {}", service.id)],
            (None, []) => vec![node_subject(&put.node.name)],
            (None, checks) => checks.iter().map(|check| format!("check {}", check.id)).collect(),
        },
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Instance(id), .. } => {
            vec![format!("service {id}")]
        }
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Check(id), .. } => vec![format!("check {id}")],
        AgentCommand::PutCoordinates(_) | AgentCommand::Leave(_) => Vec::new(),
    }
}
