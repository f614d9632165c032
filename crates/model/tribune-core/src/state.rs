//! The replicated state machine of one datacenter: the result of applying all commands in its log.
//!
//! [`State`] consists of persistent maps, so cloning is O(1) and a reader keeps its snapshot while the next one is
//! built. [`State::apply`] is the only way to change it. It is deterministic and total: every command is either applied
//! or rejected.

mod acl;
mod address_index;
mod autopilot;
mod catalog;
mod catalog_index;
mod change_journal;
mod change_recorder;
mod changed_names;
mod checksum;
mod command_permissions;
mod command_recording;
mod comparison;
mod config_entries;
mod coordinate;
mod definition_text;
mod degradation;
mod departed_nodes;
mod federation;
mod growth;
mod import;
mod index_shift;
mod kv;
mod kv_replication;
mod measured_map;
mod prepared_query;
mod preview;
mod provisional;
mod record_footprint;
mod restored_locks;
mod routing_slice;
mod service_summary;
mod session;
mod session_checks;
mod size;
mod size_estimate;
mod slice;
mod slice_changes;
mod slice_replica;
mod snapshot;
mod tables;
mod topic;
mod traffic_rules;
mod txn;
mod view;

use std::sync::Arc;

use crate::acl::TokenSecret;
use crate::alert::{AlertChanges, OpenAlerts, change_alerts};
use crate::authority::Authority;
use crate::change::{Change, KeySelection};
use crate::command::{Command, CommandOutcome};
use crate::feature_level::FeatureLevel;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::model::Versioned;
use crate::takeover::TakeoverState;

pub use acl::rebuild::{DatacenterRebuild, RebuildError};
pub use acl::{
    AccessExplanation, AccessScope, AclCopier, AclDelta, AclDeltaQuery, AclLag, AclLagEffect, AclStamp, AclTable,
    ChangedAccess, GrantSource, GrantedRules, HostTableMarks, HostTableRecord, InvalidAclDelta, PermissionHolder,
    PermissionHolders, RightsChange, RuleRemedy, TokenReference, TokenRevoked,
};
pub use catalog::LIVENESS_CHECK;
pub use catalog_index::{CatalogCounts, CheckClass, NodeClass};
pub use changed_names::{CatalogPosition, ChangedNames};
pub use degradation::DENIED_CHECK_OUTPUT;
pub use departed_nodes::DepartedNode;
pub use federation::FederationTable;
pub use kv::ChangedKey;
pub use provisional::{
    InvalidProvisionalStatus, ProvisionalCatalog, ProvisionalChanges, ProvisionalOrigin, ProvisionalStatus,
};
pub use service_summary::{InstanceCounts, OutlineCounts, ServiceOutline, SummaryChanges};
pub use size::NamedSize;
pub use slice_changes::{SliceChanges, SliceCursor, SliceExports, SlicePosition, SliceQuery};
pub use slice_replica::{SliceError, SliceReplica};
pub use snapshot::{RestoreMark, SnapshotError, SnapshotRecord};
pub use topic::Topic;
pub use view::{CheckView, InstanceView, NodeView, ServiceView, View};

use address_index::AddressIndex;
use catalog::StateChange;
use catalog_index::CatalogIndex;
use change_journal::ChangeJournal;
use change_recorder::ChangeRecorder;
use command_recording::CommandRecording;
use kv::KvTable;
use measured_map::MeasuredMap;
use session::SessionTable;
use tables::{NodeRow, PersistentMap, ServiceRow};
use topic::TopicIndexes;

/// All tables of a datacenter at one position of its log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct State {
    index: Index,
    feature_level: FeatureLevel,
    restored: RestoreMark,
    nodes: MeasuredMap<FoldedName, Arc<NodeRow>>,
    node_ids: PersistentMap<FoldedName, FoldedName>,
    departed_nodes: PersistentMap<FoldedName, DepartedNode>,
    addresses: AddressIndex,
    catalog_index: CatalogIndex,
    services: PersistentMap<FoldedName, Arc<ServiceRow>>,
    topics: TopicIndexes,
    journal: ChangeJournal,
    autopilot: Option<Versioned<crate::autopilot::Config>>,
    keys: KvTable,
    kv_replication: Arc<kv_replication::KvReplicationTable>,
    sessions: SessionTable,
    queries: prepared_query::PreparedQueryTable,
    coordinates: PersistentMap<FoldedName, crate::coordinate::Coordinate>,
    acl: AclTable,
    /// The remote datacenters that are unreachable.
    cut_links: imbl::OrdSet<DatacenterName>,
    federation: FederationTable,
    config: config_entries::ConfigTable,
    takeover: TakeoverState,
    backup_secret: Option<TokenSecret>,
    alerts: Arc<OpenAlerts>,
    /// The index of the last purge of the history, or 0.
    history_purged: Index,
    /// Set in the state of a [`ProvisionalCatalog`], which is never stored or replicated, and in its slices.
    provisional: Option<ProvisionalOrigin>,
}

/// The effect of one command: its outcome, the affected topics and the change events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandEffect {
    /// The outcome for the proposer.
    pub outcome: CommandOutcome,
    /// The topics whose blocking queries must be woken, each once.
    pub touched: Vec<Topic>,
    /// The change events, in order.
    pub changes: Vec<Change>,
}

impl State {
    /// Applies the command at `index`, which is that of its log position ([`State::index_at`]). Indexes must not
    /// decrease.
    pub fn apply(&mut self, index: Index, command: &Command) -> CommandEffect {
        match command.recording() {
            CommandRecording::Nothing => self.apply_recorded(index, command, ChangeRecorder::default()),
            CommandRecording::AsWritten => self.apply_recorded(index, command, ChangeRecorder::recording()),
            CommandRecording::WithSettings => {
                let old = self.clone();
                let mut effect = self.apply_recorded(index, command, ChangeRecorder::recording());
                // They come last, so that the other changes have the cursors that version 0.1 gives them.
                let mut settings = ChangeRecorder::recording();
                self.compare_settings(&old, &mut settings);
                effect.changes.extend(settings.into_changes());
                effect
            }
        }
    }

    fn apply_recorded(&mut self, index: Index, command: &Command, recorder: ChangeRecorder) -> CommandEffect {
        debug_assert!(index >= self.index, "the log was applied out of order");
        self.index = index;
        let record_index = self.record_index();
        let mut change = StateChange::new(self, record_index, recorder);
        // Whether the command has changed something for which no topic stands.
        let mut is_changed = false;
        let refused = match command {
            Command::Register(registration) => change.register(registration).err(),
            Command::Degrade(registration) => change.degrade(registration).err(),
            Command::Deregister(deregistration) => {
                change.deregister(&deregistration.node.folded(), &deregistration.target);
                None
            }
            Command::PutQuery { query, is_new } => {
                change.put_query(query, *is_new).err().map(crate::command::CommandRefusal::Query)
            }
            Command::DeleteQuery(id) => {
                change.remove_query(id);
                None
            }
            Command::PutCoordinates(placed) => {
                change.put_coordinates(placed);
                None
            }
            Command::SetAutopilot { config, expected } => change.set_autopilot(config, *expected).err(),
            Command::Kv(kv) => change.change_keys(kv).err(),
            Command::KvReplication(replication) => {
                let result = change.change_kv_replication(replication);
                is_changed = result == Ok(true);
                result.err().map(crate::command::CommandRefusal::KvReplication)
            }
            Command::Session(session) => change.change_session(session).err(),
            Command::Transaction(transaction) => {
                let recorder = change.recorder;
                return self.apply_transaction(index, transaction, &Authority::Unrestricted, recorder);
            }
            Command::Acl(acl) => change.change_acl(acl).err().map(crate::command::CommandRefusal::Acl),
            Command::Federation(federation) => {
                change.change_federation(federation);
                None
            }
            Command::Config(config) => change.change_config(config).err().map(crate::command::CommandRefusal::Config),
            Command::RaiseFeatureLevel(level) => return self.raise_feature_level(*level),
            Command::ShiftIndex(target) => return self.shift_index(*target),
            Command::SetTakeover(next) => return self.set_takeover(*next),
            Command::SetBackupSecret(secret) => return self.set_backup_secret(secret),
            Command::ChangeAlerts(changes) => return self.change_alerts(changes),
            Command::PurgeHistory(keys) => return self.purge_history(keys),
            Command::SetDatacenterLink { datacenter, is_cut } => return self.set_datacenter_link(datacenter, *is_cut),
        };

        // Topics have the index of the state even where records do not.
        change.index = index;
        let (touched, changes) = change.finish();
        let outcome = match refused {
            Some(refusal) => CommandOutcome::Refused(refusal),
            None if touched.is_empty() && !is_changed => CommandOutcome::Unchanged,
            None => CommandOutcome::Applied,
        };
        CommandEffect { outcome, touched, changes }
    }

    /// Raises the level. No response depends on it, so no topic is touched.
    fn raise_feature_level(&mut self, level: FeatureLevel) -> CommandEffect {
        let outcome = if level > self.feature_level { CommandOutcome::Applied } else { CommandOutcome::Unchanged };
        self.feature_level = self.feature_level.max(level);
        CommandEffect { outcome, touched: Vec::new(), changes: Vec::new() }
    }

    /// Advances the migration from Consul. Agents learn of it from the leader, so no topic is touched.
    fn set_takeover(&mut self, next: TakeoverState) -> CommandEffect {
        let mut outcome = CommandOutcome::Unchanged;
        if next.version.checked_sub(1) == Some(self.takeover.version) {
            self.takeover = next;
            outcome = CommandOutcome::Applied;
        }
        CommandEffect { outcome, touched: Vec::new(), changes: Vec::new() }
    }

    /// Returns the state of the migration from Consul.
    pub fn takeover(&self) -> TakeoverState {
        self.takeover
    }

    /// Nothing waits for the secret, so no topic is touched.
    fn set_backup_secret(&mut self, secret: &TokenSecret) -> CommandEffect {
        self.backup_secret = Some(secret.clone());
        CommandEffect { outcome: CommandOutcome::Applied, touched: Vec::new(), changes: Vec::new() }
    }

    /// Returns the secret for backups, if an operator has replaced the one that the servers were set up with.
    pub fn backup_secret(&self) -> Option<&TokenSecret> {
        self.backup_secret.as_ref()
    }

    /// Only the leader reads the alerts, and it polls them, so no topic is touched.
    fn change_alerts(&mut self, changes: &AlertChanges) -> CommandEffect {
        change_alerts(Arc::make_mut(&mut self.alerts), changes);
        CommandEffect { outcome: CommandOutcome::Applied, touched: Vec::new(), changes: Vec::new() }
    }

    /// Returns the open alerts.
    pub fn alerts(&self) -> &OpenAlerts {
        &self.alerts
    }

    /// The history is outside the state. Each server purges its own when it records the change.
    fn purge_history(&mut self, keys: &KeySelection) -> CommandEffect {
        self.history_purged = self.index;
        let changes = vec![Change::Purge(keys.clone())];
        CommandEffect { outcome: CommandOutcome::Applied, touched: Vec::new(), changes }
    }

    /// Returns the index of the last purge of the history, or 0. It tells a server that it has missed one.
    pub fn history_purged(&self) -> Index {
        self.history_purged
    }

    /// Records a link change. It appears only in the history, so no topic is touched.
    fn set_datacenter_link(&mut self, datacenter: &DatacenterName, is_cut: bool) -> CommandEffect {
        let touched = Vec::new();
        let datacenter = datacenter.clone();
        if self.is_cut_off(&datacenter) == is_cut {
            return CommandEffect { outcome: CommandOutcome::Unchanged, touched, changes: Vec::new() };
        }
        if is_cut {
            self.cut_links.insert(datacenter.clone());
        } else {
            self.cut_links.remove(&datacenter);
        }
        let changes = vec![Change::DatacenterLink { datacenter, is_cut }];
        CommandEffect { outcome: CommandOutcome::Applied, touched, changes }
    }

    /// Returns whether the local leader last recorded `datacenter` as unreachable.
    pub fn is_cut_off(&self, datacenter: &DatacenterName) -> bool {
        self.cut_links.contains(datacenter)
    }

    /// Notes that the log has reached `index` with an entry that is not a command.
    pub fn advance_index(&mut self, index: Index) {
        self.index = self.index.max(index);
    }

    /// Returns the feature level required by the commands applied so far.
    pub fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    /// The index of the last log entry in this state.
    pub fn index(&self) -> Index {
        self.index
    }

    /// The index that the entry at this position of the log has: the position itself, until a state from a longer log
    /// is restored or the index is shifted.
    pub fn index_at(&self, position: u64) -> Index {
        Index(position.saturating_add(self.restored.index_shift))
    }

    /// Returns the mark left by the last restore.
    pub fn restored(&self) -> RestoreMark {
        self.restored
    }
}
