//! How the history learns what each command changes.
//!
//! The match has no wildcard, so a new command does not compile until it has a place here. Whatever changes access,
//! routing or configuration must be recorded, which `tests/it/laws/audit.rs` checks.

use crate::acl::{AclChange, HostChange};
use crate::command::Command;
use crate::config_entry::ConfigChange;
use crate::federation::FederationChange;
use crate::kv::KvChange;
use crate::kv_replication::KvReplicationChange;
use crate::session::SessionChange;
use crate::txn::TxnOp;

/// The way in which the changes of a command reach the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CommandRecording {
    /// It changes no access, routing or configuration.
    Nothing,
    /// The tables record each record as they write it.
    AsWritten,
    /// In addition, the settings are compared with a copy of the state from before. Frequent commands avoid that copy.
    WithSettings,
}

impl Command {
    pub(super) fn recording(&self) -> CommandRecording {
        use CommandRecording::{AsWritten, Nothing, WithSettings};
        match self {
            Self::Register(_)
            | Self::Degrade(_)
            | Self::Deregister(_)
            | Self::PutQuery { .. }
            | Self::DeleteQuery(_)
            | Self::SetDatacenterLink { .. }
            | Self::PurgeHistory(_) => AsWritten,
            Self::SetAutopilot { .. } | Self::SetTakeover(_) | Self::SetBackupSecret(_) => WithSettings,
            // Measurements, and the bookkeeping of the servers.
            Self::PutCoordinates(_) | Self::RaiseFeatureLevel(_) | Self::ShiftIndex(_) | Self::ChangeAlerts(_) => {
                Nothing
            }
            Self::Kv(change) => of_keys(change),
            Self::Session(change) => of_sessions(change),
            Self::Transaction(transaction) => transaction.0.iter().map(of_operation).max().unwrap_or(Nothing),
            Self::Acl(change) => of_acls(change),
            Self::Federation(change) => of_federation(change),
            Self::KvReplication(change) => of_kv_replication(change),
            Self::Config(change) => match **change {
                ConfigChange::Put { .. } | ConfigChange::Delete { .. } => AsWritten,
            },
        }
    }
}

fn of_keys(change: &KvChange) -> CommandRecording {
    match change {
        KvChange::Put(_) | KvChange::Delete { .. } | KvChange::DeleteTree(_) => CommandRecording::AsWritten,
    }
}

fn of_sessions(change: &SessionChange) -> CommandRecording {
    match change {
        SessionChange::Create(_) | SessionChange::Destroy(_) | SessionChange::Expire { .. } => {
            CommandRecording::AsWritten
        }
        // The timers of the leader.
        SessionChange::KeepLeases { .. } | SessionChange::EndDelays(_) => CommandRecording::Nothing,
    }
}

fn of_operation(operation: &TxnOp) -> CommandRecording {
    match operation {
        TxnOp::Kv(change) => of_keys(change),
        TxnOp::Node(_) | TxnOp::Service(..) | TxnOp::Check(..) => CommandRecording::AsWritten,
        TxnOp::KvRead(_) => CommandRecording::Nothing,
    }
}

fn of_acls(change: &AclChange) -> CommandRecording {
    match change {
        AclChange::Put { .. }
        | AclChange::Bootstrap { .. }
        | AclChange::Admit { .. }
        | AclChange::RevokeInvitation(_)
        | AclChange::ReplaceAuthority { .. } => CommandRecording::AsWritten,
        // These add or end hosts. A host also ends when its token is removed.
        AclChange::Remove(_)
        | AclChange::Copy { .. }
        | AclChange::Replicate(_)
        | AclChange::Enroll(_)
        | AclChange::Host(
            HostChange::AddFirstServer { .. }
            | HostChange::Expel { .. }
            | HostChange::Leave(_)
            | HostChange::Reap(_)
            | HostChange::Retire(_),
        ) => CommandRecording::WithSettings,
        // Every token keeps its secret, in another form.
        AclChange::HashGlobalSecrets => CommandRecording::Nothing,
    }
}

fn of_federation(change: &FederationChange) -> CommandRecording {
    match change {
        // Each of them also revokes the grants of removed datacenters.
        FederationChange::Identify(_)
        | FederationChange::Merge(_)
        | FederationChange::Remove(_)
        | FederationChange::Admit { .. }
        | FederationChange::Promote(_)
        | FederationChange::SetInviter(_)
        | FederationChange::SetAclOrigin(_)
        | FederationChange::SetAclVersion(_)
        | FederationChange::Restrict { .. }
        | FederationChange::MergeRestrictions(_)
        | FederationChange::Drain { .. } => CommandRecording::WithSettings,
    }
}

fn of_kv_replication(change: &KvReplicationChange) -> CommandRecording {
    match change {
        KvReplicationChange::Allow(..)
        | KvReplicationChange::Revoke(_)
        | KvReplicationChange::Add { .. }
        | KvReplicationChange::Remove(_) => CommandRecording::WithSettings,
        KvReplicationChange::Copy { .. } => CommandRecording::AsWritten,
    }
}
