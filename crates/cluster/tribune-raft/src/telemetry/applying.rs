//! Metrics for applying commands to the state.

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Gauge, Histogram, gauge, histogram};
use tribune_core::{Command, KvChange, KvPutMode, SessionChange};

/// State machine metrics.
#[derive(Debug)]
pub(crate) struct ApplyMetrics {
    pub(crate) applied_index: Gauge,
    /// Number of entries in the last applied batch.
    pub(crate) batch_entries: Gauge,
    /// Time to apply a batch on a follower.
    pub(crate) follower_batch: Histogram,
    command: Histogram,
    by_operation: BTreeMap<Operation, Histogram>,
}

/// The name of a metric, and the operation when several share the name.
type Operation = (&'static str, Option<&'static str>);

impl ApplyMetrics {
    pub(crate) fn new() -> Self {
        Self {
            applied_index: gauge!("raft.applied_index"),
            batch_entries: gauge!("raft.commitNumLogs"),
            follower_batch: histogram!("raft.rpc.appendEntries.processLogs"),
            command: histogram!("raft.fsm.apply"),
            by_operation: BTreeMap::new(),
        }
    }

    pub(crate) fn record_command(&mut self, command: &Command, elapsed: Duration) {
        let elapsed = elapsed.as_secs_f64() * 1e3;
        self.command.record(elapsed);
        if let Some(operation) = operation(command) {
            let time = self.by_operation.entry(operation).or_insert_with(|| match operation {
                (name, None) => histogram!(name),
                (name, Some(operation)) => histogram!(name, "op" => operation),
            });
            time.record(elapsed);
        }
    }
}

/// Returns Consul's name for the operation, or `None` if it has no equivalent.
fn operation(command: &Command) -> Option<Operation> {
    Some(match command {
        Command::Register(_) | Command::Degrade(_) => ("fsm.register", None),
        Command::Deregister(_) => ("fsm.deregister", None),
        Command::SetAutopilot { .. } => ("fsm.autopilot", None),
        Command::Transaction(_) => ("fsm.txn", None),
        Command::PutCoordinates(_) => ("fsm.coordinate.batch-update", None),
        Command::PutQuery { is_new, .. } => ("fsm.prepared-query", Some(if *is_new { "create" } else { "update" })),
        Command::DeleteQuery(_) => ("fsm.prepared-query", Some("delete")),
        Command::Kv(change) => ("fsm.kvs", Some(kv_operation(change))),
        Command::Session(change) => match **change {
            SessionChange::Create(_) => ("fsm.session", Some("create")),
            SessionChange::Destroy(_) | SessionChange::Expire { .. } => ("fsm.session", Some("destroy")),
            SessionChange::KeepLeases { .. } | SessionChange::EndDelays(_) => return None,
        },
        Command::Acl(_) => ("fsm.acl", None),
        Command::RaiseFeatureLevel(_)
        | Command::SetBackupSecret(_)
        | Command::ChangeAlerts(_)
        | Command::PurgeHistory(_)
        | Command::KvReplication(_)
        | Command::SetDatacenterLink { .. }
        | Command::Federation(_)
        | Command::ShiftIndex(_)
        | Command::SetTakeover(_)
        | Command::Config(_) => return None,
    })
}

fn kv_operation(change: &KvChange) -> &'static str {
    match change {
        KvChange::Put(put) => match put.mode {
            KvPutMode::Always => "set",
            KvPutMode::OnlyAt(_) => "cas",
            KvPutMode::Acquire(_) => "lock",
            KvPutMode::Release(_) => "unlock",
        },
        KvChange::Delete { only_at: None, .. } => "delete",
        KvChange::Delete { only_at: Some(_), .. } => "delete-cas",
        KvChange::DeleteTree(_) => "delete-tree",
    }
}
