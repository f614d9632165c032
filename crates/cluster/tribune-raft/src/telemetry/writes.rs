//! Latency metrics for writes on the leader.

use std::time::Instant;

use metrics::{Counter, Histogram, counter, histogram};
use tribune_core::Command;
use tribune_core::acl::{AclChange, AclKey};

use crate::types::LogProposal;

/// Leader write metrics, by type of write.
#[derive(Debug)]
pub(crate) struct WriteMetrics {
    entries: Counter,
    commit_time: Histogram,
    register: Histogram,
    deregister: Histogram,
    kv: Histogram,
    session: Histogram,
    transaction: Histogram,
    query: Histogram,
}

/// A timer for a write in progress.
#[derive(Debug)]
pub(crate) struct TimedWrite {
    started: Instant,
    time: Histogram,
}

impl WriteMetrics {
    pub(crate) fn new() -> Self {
        Self {
            entries: counter!("raft.apply"),
            commit_time: histogram!("raft.commitTime"),
            register: histogram!("catalog.register"),
            deregister: histogram!("catalog.deregister"),
            kv: histogram!("kvs.apply"),
            session: histogram!("session.apply"),
            transaction: histogram!("txn.apply"),
            query: histogram!("prepared-query.apply"),
        }
    }

    /// Starts timing a proposal until it is applied. Returns `None` for proposal types that are not timed.
    pub(crate) fn start_proposal(&self, proposal: &LogProposal) -> Option<TimedWrite> {
        let LogProposal::Command(command, _) = proposal else { return None };
        let time = match &**command {
            Command::Register(_) | Command::Degrade(_) => &self.register,
            Command::Deregister(_) => &self.deregister,
            Command::Kv(_) => &self.kv,
            Command::Session(_) => &self.session,
            Command::Transaction(_) => &self.transaction,
            Command::PutQuery { .. } | Command::DeleteQuery(_) => &self.query,
            Command::Acl(change) => &acl_write_time(change)?,
            Command::SetAutopilot { .. }
            | Command::PutCoordinates(_)
            | Command::RaiseFeatureLevel(_)
            | Command::SetBackupSecret(_)
            | Command::ChangeAlerts(_)
            | Command::PurgeHistory(_)
            | Command::KvReplication(_)
            | Command::SetDatacenterLink { .. }
            | Command::Federation(_)
            | Command::ShiftIndex(_)
            | Command::SetTakeover(_)
            | Command::Config(_) => return None,
        };
        Some(TimedWrite { started: Instant::now(), time: time.clone() })
    }

    /// Counts an entry and starts timing it until it is committed.
    pub(crate) fn start_entry(&self) -> TimedWrite {
        self.entries.increment(1);
        TimedWrite { started: Instant::now(), time: self.commit_time.clone() }
    }
}

/// Returns the timer for a client's write or deletion of an ACL object. These are rare, so no handles are kept.
fn acl_write_time(change: &AclChange) -> Option<Histogram> {
    let (key, is_deletion) = match change {
        AclChange::Put { object, .. } => (object.key(), false),
        AclChange::Remove(keys) => (keys.first()?.clone(), true),
        _ => return None,
    };
    Some(match (key, is_deletion) {
        (AclKey::Token(_), false) => histogram!("acl.token.upsert"),
        (AclKey::Token(_), true) => histogram!("acl.token.delete"),
        (AclKey::Policy(_), false) => histogram!("acl.policy.upsert"),
        (AclKey::Policy(_), true) => histogram!("acl.policy.delete"),
        (AclKey::Role(_), false) => histogram!("acl.role.upsert"),
        (AclKey::Role(_), true) => histogram!("acl.role.delete"),
        (AclKey::AuthMethod(_), false) => histogram!("acl.authmethod.upsert"),
        (AclKey::AuthMethod(_), true) => histogram!("acl.authmethod.delete"),
        (AclKey::BindingRule(_), false) => histogram!("acl.bindingrule.upsert"),
        (AclKey::BindingRule(_), true) => histogram!("acl.bindingrule.delete"),
        (AclKey::Admission(_) | AclKey::Invitation(_), _) => return None,
    })
}

impl TimedWrite {
    /// Records the elapsed time.
    pub(crate) fn record(&self) {
        self.time.record(self.started.elapsed().as_secs_f64() * 1e3);
    }
}
