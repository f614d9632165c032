//! Which commands may use the last free space of a disk.

use crate::acl::AclChange;
use crate::command::Command;
use crate::config_entry::ConfigChange;
use crate::federation::FederationChange;
use crate::kv::{KvChange, KvPutMode};
use crate::kv_replication::KvReplicationChange;
use crate::session::SessionChange;
use crate::txn::{CatalogOp, TxnOp};

/// The order in which commands are refused as a disk fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WritePriority {
    /// The data of applications, which is refused first.
    Data,
    /// Registrations, health, and what keeps the datacenter running.
    Discovery,
    /// Whatever frees space or revokes access, which is refused last.
    Relief,
}

impl Command {
    /// Returns the priority of this command on a disk that is nearly full.
    pub fn write_priority(&self) -> WritePriority {
        match self {
            Self::Kv(change) => key_priority(change),
            Self::Transaction(transaction) => {
                transaction.0.iter().map(operation_priority).min().unwrap_or(WritePriority::Data)
            }
            Self::Session(change) if matches!(**change, SessionChange::Create(_)) => WritePriority::Data,
            Self::Config(change) if matches!(**change, ConfigChange::Put { .. }) => WritePriority::Discovery,
            Self::KvReplication(change) if matches!(**change, KvReplicationChange::Copy { .. }) => WritePriority::Data,
            Self::Acl(change) if matches!(**change, AclChange::Put { is_new: true, .. }) => WritePriority::Data,
            Self::PutQuery { .. } => WritePriority::Data,
            // These are exchanged all the time.
            Self::Federation(change) if matches!(**change, FederationChange::Merge(_)) => WritePriority::Discovery,
            Self::Register(_)
            | Self::Degrade(_)
            | Self::PutCoordinates(_)
            | Self::SetAutopilot { .. }
            | Self::SetDatacenterLink { .. }
            | Self::ShiftIndex(_)
            | Self::SetTakeover(_)
            | Self::ChangeAlerts(_) => WritePriority::Discovery,
            Self::Deregister(_)
            | Self::DeleteQuery(_)
            | Self::Session(_)
            | Self::Config(_)
            | Self::KvReplication(_)
            | Self::Acl(_)
            | Self::Federation(_)
            | Self::SetBackupSecret(_)
            | Self::PurgeHistory(_)
            | Self::RaiseFeatureLevel(_) => WritePriority::Relief,
        }
    }
}

fn key_priority(change: &KvChange) -> WritePriority {
    match change {
        KvChange::Put(put) if !matches!(put.mode, KvPutMode::Release(_)) => WritePriority::Data,
        KvChange::Put(_) | KvChange::Delete { .. } | KvChange::DeleteTree(_) => WritePriority::Relief,
    }
}

fn operation_priority(operation: &TxnOp) -> WritePriority {
    match operation {
        TxnOp::Kv(change) => key_priority(change),
        TxnOp::Node(CatalogOp::Set(_) | CatalogOp::SetAt(..))
        | TxnOp::Service(_, CatalogOp::Set(_) | CatalogOp::SetAt(..))
        | TxnOp::Check(_, CatalogOp::Set(_) | CatalogOp::SetAt(..)) => WritePriority::Discovery,
        TxnOp::KvRead(_) | TxnOp::Node(_) | TxnOp::Service(..) | TxnOp::Check(..) => WritePriority::Relief,
    }
}
