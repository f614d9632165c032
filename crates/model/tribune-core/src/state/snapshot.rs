//! Conversion between a state and the record sequence used in snapshots and slices. Order matters: a header, then each
//! node followed by its instances and checks, then the topics.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::State;
use super::acl::HostTableRecord;
use super::change_journal::ChangeJournal;
use super::departed_nodes::DepartedNode;
use super::kv::KvTable;
use super::kv_replication::rebase_record;
use super::session::SessionTable;
use super::tables::{InstanceRow, NodeRow, ServiceRow};
use super::topic::Topic;
use crate::acl::{AclJournalEntry, AclObject, TokenSecret};
use crate::alert::OpenAlert;
use crate::autopilot;
use crate::config_entry::ConfigEntry;
use crate::coordinate::NodeCoordinate;
use crate::feature_level::FeatureLevel;
use crate::federation::{
    AclVersion, ClusterId, DatacenterEntry, DatacenterIdentity, InviterNames, Promotion, Restrictions,
};
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::kv::{KvEntry, KvKey};
use crate::kv_replication::KvReplicationRecord;
use crate::lease::{Lease, LeaseSpan};
use crate::model::{Check, Node, ServiceInstance, Versioned};
use crate::prepared_query::PreparedQueryDefinition;
use crate::session::{Session, SessionId};
use crate::takeover::TakeoverState;
use crate::traffic::TrafficRule;

/// One record of a snapshot. Large payloads are boxed because a record is moved many times during decoding.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SnapshotRecord {
    /// Always first.
    Header {
        /// The log position of the state.
        index: Index,
        /// The minimum index of absent nodes.
        node_floor: Index,
        /// The minimum index of absent services.
        service_floor: Index,
    },
    /// The feature level required to continue from this state. Omitted for the first level.
    FeatureLevel(FeatureLevel),
    /// The mark of the last restore. Omitted if there was none.
    Restored(RestoreMark),
    /// Starts a node. The following instances and checks belong to it.
    Node(Box<Versioned<Node>>),
    /// An instance on the last node.
    Instance(Box<Versioned<ServiceInstance>>),
    /// A check on the last node; its instance came earlier.
    Check(Arc<Versioned<Check>>),
    /// The autopilot configuration.
    Autopilot(Versioned<autopilot::Config>),
    /// The network coordinate of a node.
    Coordinate(NodeCoordinate),
    /// A prepared query.
    Query(Box<Versioned<PreparedQueryDefinition>>),
    /// Index of the last change to a topic.
    Topic(Topic, Index),
    /// The header for keys and sessions. Omitted if there have never been any.
    Leasing {
        /// The minimum index of absent keys.
        key_floor: Index,
        /// The minimum index of absent sessions.
        session_floor: Index,
        /// The minimum index of nodes without sessions.
        node_floor: Index,
        /// The term of the leader that runs the lease timers.
        term: u64,
    },
    /// A key.
    Kv(Versioned<KvEntry>),
    /// A session.
    Session(Box<Versioned<Session>>),
    /// An active lock delay.
    LockDelay(KvKey, LeaseSpan),
    /// An ACL object.
    Acl(Box<Versioned<AclObject>>),
    /// The ACL bootstrap index.
    AclBootstrapped(Index),
    /// An unreachable remote datacenter.
    CutLink(DatacenterName),
    /// Index at which the secrets of global tokens were replaced by hashes.
    AclSecretsHashed(Index),
    /// The last address of an agent whose node was removed.
    DepartedNode(FoldedName, DepartedNode),
    /// The identity of this datacenter in the federation.
    Identity(Box<DatacenterIdentity>),
    /// An entry of the directory of datacenters.
    Datacenter(Box<DatacenterEntry>),
    /// The latest promotion of a datacenter to primary.
    Promotion(Box<Promotion>),
    /// The cluster that first created the policies and global tokens.
    AclOrigin(ClusterId),
    /// A configuration entry.
    ConfigEntry(Box<Versioned<ConfigEntry>>),
    /// The state of a migration from Consul. Omitted if there was none.
    Takeover(TakeoverState),
    /// The version that ACL replication has reached.
    AclVersion(Box<AclVersion>),
    /// The restrictions of the federation.
    Restrictions(Restrictions),
    /// The latest changes to global ACL objects, oldest first. Omitted if there are none.
    AclJournal(Vec<AclJournalEntry>),
    /// The version of which ACL replication has written only a part.
    AclPartialVersion(Box<AclVersion>),
    /// A part of the table of enrolled hosts.
    Host(Box<HostTableRecord>),
    /// The DNS names in this datacenter's invitation.
    Inviter(Box<InviterNames>),
    /// The secret for backups. Only the servers' own snapshots have it.
    BackupSecret(TokenSecret),
    /// An open alert, with its key.
    Alert(String, Box<OpenAlert>),
    /// A part of the replication of keys between datacenters.
    KvReplication(Box<KvReplicationRecord>),
    /// The index of the last purge of the history. Omitted if there was none.
    HistoryPurged(Index),
    /// The traffic rule of a service, only in its slices. Version 0.1 skips this, but would reject a configuration
    /// entry of a new kind.
    SliceTraffic(FoldedName, TrafficRule),
}

/// The record of a restore, which lets clients and agents of the restored datacenter resynchronize.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMark {
    /// The index at which the state was replaced, or 0 if it never was. Records not modified since are as they were in
    /// the snapshot.
    pub at: Index,
    /// The offset of indexes from log positions. Indexes continue above those of the snapshot or of a provisional
    /// catalog, because a client may still hold one and an index must never be reused.
    pub index_shift: u64,
    /// The time of the restore in Unix seconds, by the clock of the server that received the request.
    pub seconds: u64,
}

/// An invalid record sequence.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The first record is not a header, or a second one follows.
    #[error("snapshot must contain exactly one header, as its first record")]
    Header,
    /// An instance or a check came before any node.
    #[error("instance or check record does not follow a node record")]
    OutsideNode,
    /// A check belongs to an instance that is not in the snapshot.
    #[error("check {0} belongs to an instance that is not in the snapshot")]
    OrphanCheck(String),
}

impl SnapshotRecord {
    /// Decodes a record from MessagePack. The decoder is large, and compiled only here because this is not generic.
    /// Unoptimized builds also reuse it for the messages that contain records.
    pub fn decode(bytes: &[u8]) -> Result<Self, rmp_serde::decode::Error> {
        rmp_serde::from_slice(bytes)
    }

    /// Rebases the record for a restore at log `index`. Everything counts as changed at `index` and nothing is newer,
    /// so no index that a client has seen decreases, even for absent records, and every server builds the same state.
    /// [`State::take_over_from`] handles the fields that no record holds.
    #[must_use]
    pub fn rebased_to(self, index: Index) -> Self {
        match self {
            Self::Header { .. } => Self::Header { index, node_floor: index, service_floor: index },
            Self::Node(node) => Self::Node(clamp_indexes(*node, index).into()),
            Self::Instance(service) => Self::Instance(clamp_indexes(*service, index).into()),
            Self::Check(check) => Self::Check(clamp_indexes(Arc::unwrap_or_clone(check), index).into()),
            Self::Autopilot(config) => Self::Autopilot(clamp_indexes(config, index)),
            Self::Query(query) => Self::Query(Box::new(clamp_indexes(*query, index))),
            Self::Acl(object) => Self::Acl(Box::new(clamp_indexes(*object, index))),
            Self::ConfigEntry(entry) => Self::ConfigEntry(Box::new(clamp_indexes(*entry, index))),
            Self::AclBootstrapped(done) => Self::AclBootstrapped(done.min(index)),
            // It describes the log that the state was saved from.
            Self::AclSecretsHashed(_) => Self::AclSecretsHashed(Index(0)),
            Self::DepartedNode(name, node) => {
                Self::DepartedNode(name, DepartedNode { removed: node.removed.min(index), ..node })
            }
            Self::Topic(topic, _) => Self::Topic(topic, index),
            Self::Kv(entry) => Self::Kv(mark_modified(entry, index)),
            Self::KvReplication(record) => Self::KvReplication(rebase_record(*record, index).into()),
            Self::Session(session) => Self::Session(mark_modified(*session, index).into()),
            Self::FeatureLevel(_)
            | Self::Restored(_)
            | Self::CutLink(_)
            | Self::Takeover(_)
            | Self::BackupSecret(_)
            | Self::Alert(..)
            | Self::HistoryPurged(_)
            | Self::SliceTraffic(..)
            | Self::Identity(_)
            | Self::Datacenter(_)
            | Self::Promotion(_)
            | Self::AclOrigin(_)
            | Self::Inviter(_)
            | Self::AclVersion(_)
            | Self::AclJournal(_)
            | Self::Host(_)
            | Self::AclPartialVersion(_)
            | Self::Restrictions(_)
            | Self::Coordinate(_)
            | Self::Leasing { .. }
            | Self::LockDelay(..) => self,
        }
    }
}

fn clamp_indexes<T>(stored: Versioned<T>, index: Index) -> Versioned<T> {
    let Versioned { value, created, modified } = stored;
    Versioned { value, created: created.min(index), modified: modified.min(index) }
}

/// Sets the modify index of a record that has no topic record while it exists, so that blocking queries wait on its own
/// index.
fn mark_modified<T>(stored: Versioned<T>, index: Index) -> Versioned<T> {
    Versioned { created: stored.created.min(index), modified: index, value: stored.value }
}

impl State {
    /// Completes a restore that replaces `old` at `mark.at`. This state must have been built from records
    /// [rebased](SnapshotRecord::rebased_to) to that index. The current leader keeps running the lease timers
    /// regardless of the snapshot's term, and no key or session index decreases, even if the snapshot has none.
    pub fn take_over_from(&mut self, old: &Self, mark: RestoreMark) {
        let index = mark.at;
        self.feature_level = self.feature_level.max(old.feature_level);
        self.restored = mark;
        self.cut_links = old.cut_links.clone();
        self.backup_secret.clone_from(&old.backup_secret);
        // A restore does not change what the receiver of alerts was told.
        self.alerts = old.alerts.clone();
        self.history_purged = old.history_purged;
        if old.takeover.version > 0 {
            self.takeover = old.takeover;
        }

        self.federation.take_over_from(&old.federation, index);
        self.acl.keep_enrollments_of(&old.acl);
        self.keep_hosts_of(&old.acl, index);
        if old.acl.is_of_invited_datacenter() && old.federation.identity.is_some() {
            // It has joined before the restore, and the federation would reject the identity of the lost cluster.
            self.federation.identity.clone_from(&old.federation.identity);
        }
        if self.config.index.max(old.config.index) > Index(0) {
            self.config.index = index;
        }
        if self.config.traffic_index.max(old.config.traffic_index) > Index(0) {
            self.config.traffic_index = index;
        }
        if self.acl.index.max(old.acl.index) > Index(0) {
            self.acl.index = index;
        }
        self.acl.restart_journal(index);

        self.keys.tombstones.floor = index;
        let sessions = &mut self.sessions;
        sessions.lease_term = old.sessions.lease_term;
        sessions.index = index;
        sessions.leases_index = index;
        sessions.tombstones.floor = index;
        sessions.node_tombstones.floor = index;
    }

    /// Roughly how many records the state has, without building them.
    pub fn record_count(&self) -> usize {
        self.nodes.len() + self.catalog_counts().instances + self.keys.entries.len()
    }

    /// The state as records.
    pub fn records(&self) -> impl Iterator<Item = SnapshotRecord> + '_ {
        let nodes = self.nodes.values().flat_map(|entry| entry.records());
        let level =
            (self.feature_level > FeatureLevel::FIRST).then_some(SnapshotRecord::FeatureLevel(self.feature_level));
        let restored = (self.restored != RestoreMark::default()).then_some(SnapshotRecord::Restored(self.restored));
        std::iter::once(self.header_record())
            .chain(level)
            .chain(restored)
            .chain((self.takeover.version > 0).then_some(SnapshotRecord::Takeover(self.takeover)))
            .chain(self.backup_secret.clone().map(SnapshotRecord::BackupSecret))
            .chain(self.alerts.iter().map(|(key, alert)| SnapshotRecord::Alert(key.clone(), alert.clone().into())))
            .chain((self.history_purged > Index(0)).then_some(SnapshotRecord::HistoryPurged(self.history_purged)))
            .chain(nodes)
            .chain(self.settings_records())
            .chain(
                self.departed_nodes.iter().map(|(key, node)| SnapshotRecord::DepartedNode(key.clone(), node.clone())),
            )
            .chain(self.leasing_records())
            .chain(self.kv_replication.records().map(|record| SnapshotRecord::KvReplication(record.into())))
            .chain(self.acl_records())
            .chain(self.federation.records())
            .chain(self.config.entries.values().map(|entry| SnapshotRecord::ConfigEntry(Box::new(entry.clone()))))
            .chain(self.topic_records())
    }

    /// Returns the records without tombstones, floors, the ACL journal, the origins of credentials and the session keys
    /// of copies. Versions may retain different numbers of them, and no stored value depends on them.
    pub fn records_without_tombstones(&self) -> impl Iterator<Item = SnapshotRecord> + '_ {
        let floor = Index::default();
        self.records().filter_map(move |record| match record {
            SnapshotRecord::Header { index, .. } => {
                Some(SnapshotRecord::Header { index, node_floor: floor, service_floor: floor })
            }
            SnapshotRecord::Leasing { term, .. } => {
                Some(SnapshotRecord::Leasing { key_floor: floor, session_floor: floor, node_floor: floor, term })
            }
            SnapshotRecord::Topic(topic, _) if self.is_absent(&topic) => None,
            SnapshotRecord::Acl(mut object) => {
                object.value.take_origin();
                Some(SnapshotRecord::Acl(object))
            }
            SnapshotRecord::AclJournal(_) => None,
            SnapshotRecord::KvReplication(record) if record.has_session_keys() => None,
            other => Some(other),
        })
    }

    fn settings_records(&self) -> impl Iterator<Item = SnapshotRecord> + '_ {
        let coordinates = self.coordinates.keys().filter_map(|key| self.coordinate_record(key));
        let queries = self.prepared_queries().map(|stored| SnapshotRecord::Query(Box::new(stored.clone())));
        let cut_links = self.cut_links.iter().cloned().map(SnapshotRecord::CutLink);
        self.autopilot.iter().cloned().map(SnapshotRecord::Autopilot).chain(coordinates).chain(queries).chain(cut_links)
    }

    /// The coordinate of a node, if it has one.
    pub(super) fn coordinate_record(&self, key: &FoldedName) -> Option<SnapshotRecord> {
        let coordinate = *self.coordinates.get(key)?;
        let node = self.nodes.get(key)?.node.value.name.clone();
        Some(SnapshotRecord::Coordinate(NodeCoordinate { node, coordinate }))
    }

    /// Keys, then sessions, then lock delays.
    fn leasing_records(&self) -> impl Iterator<Item = SnapshotRecord> + '_ {
        let marks = SnapshotRecord::Leasing {
            key_floor: self.keys.tombstones.floor,
            session_floor: self.sessions.tombstones.floor,
            node_floor: self.sessions.node_tombstones.floor,
            term: self.sessions.lease_term,
        };

        let is_unused = self.keys == KvTable::default() && self.sessions == SessionTable::default();
        let marks = (!is_unused).then_some(marks);
        let keys = self.keys.entries.values().map(|entry| SnapshotRecord::Kv((**entry).clone()));
        let sessions = self.sessions.by_id.values().map(|session| SnapshotRecord::Session((**session).clone().into()));
        let delays = self.leases().filter_map(|(lease, span)| match lease {
            Lease::LockDelay(key) => Some(SnapshotRecord::LockDelay(key.clone(), *span)),
            Lease::Session(_) => None,
        });
        marks.into_iter().chain(keys).chain(sessions).chain(delays)
    }

    fn acl_records(&self) -> impl Iterator<Item = SnapshotRecord> + '_ {
        let done = self.acl.bootstrapped;
        let objects = self.acl.objects().map(|object| SnapshotRecord::Acl(Box::new(object.clone())));
        let hashed = self.acl.secrets_hashed().map(SnapshotRecord::AclSecretsHashed);
        let bootstrapped = (done > Index(0)).then_some(SnapshotRecord::AclBootstrapped(done));
        let entries = &self.acl.journal;
        let journal = (!entries.is_empty()).then(|| SnapshotRecord::AclJournal(entries.iter().cloned().collect()));
        let partial = self.acl.partial_version.clone().map(Box::new).map(SnapshotRecord::AclPartialVersion);
        let hosts = self.acl.hosts.records().map(Box::new).map(SnapshotRecord::Host);
        objects.chain(hosts).chain(bootstrapped).chain(hashed).chain(journal).chain(partial)
    }

    fn leasing_topics(&self) -> impl Iterator<Item = (Topic, Index)> + '_ {
        let lists = [
            (Topic::Sessions, self.sessions.index),
            (Topic::Leases, self.sessions.leases_index),
            (Topic::Acl, self.acl.index),
            (Topic::GlobalAcl, self.acl.global_index),
            (Topic::Federation, self.federation.index),
            (Topic::Config, self.config.index),
            (Topic::Traffic, self.config.traffic_index),
        ];
        let lists = lists.into_iter().filter(|(_, index)| *index > Index(0));
        let gone_keys = self.keys.tombstones.topics(Topic::Key);
        let on_nodes = self.sessions.by_node.iter();
        let on_nodes = on_nodes.map(|(node, on_node)| (Topic::NodeSessions(node.clone()), on_node.index));
        let gone_nodes = self.sessions.node_tombstones.topics(Topic::NodeSessions);

        let gone = self
            .sessions
            .tombstones
            .indexes
            .iter()
            .filter_map(|(id, index)| Some((Topic::Session(SessionId::new(id.as_str()).ok()?), *index)));
        lists.chain(gone_keys).chain(on_nodes).chain(gone_nodes).chain(gone)
    }

    pub(super) fn header_record(&self) -> SnapshotRecord {
        SnapshotRecord::Header {
            index: self.index,
            node_floor: self.topics.node_tombstones.floor,
            service_floor: self.topics.service_tombstones.floor,
        }
    }

    fn topic_records(&self) -> impl Iterator<Item = SnapshotRecord> + '_ {
        let tables = [
            (Topic::Catalog, self.topics.catalog),
            (Topic::Nodes, self.topics.nodes),
            (Topic::Services, self.topics.services),
            (Topic::Checks, self.topics.checks),
            (Topic::Autopilot, self.topics.autopilot),
            (Topic::Coordinates, self.topics.coordinates),
            (Topic::Queries, self.queries.index),
        ];

        let nodes = self.nodes.iter().map(|(key, node)| (Topic::Node(key.clone()), node.index));
        let services = self.services.iter().map(|(key, held)| (Topic::Service(key.clone()), held.index));
        let gone_nodes = self.topics.node_tombstones.topics(Topic::Node);
        let gone_services = self.topics.service_tombstones.topics(Topic::Service);
        let catalog = tables.into_iter().chain(nodes).chain(services).chain(gone_nodes).chain(gone_services);
        let all = catalog.chain(self.leasing_topics());
        all.map(|(topic, index)| SnapshotRecord::Topic(topic, index))
    }

    /// Builds the state that [`State::records`] was taken from.
    pub fn from_records(records: impl IntoIterator<Item = SnapshotRecord>) -> Result<Self, SnapshotError> {
        let mut records = records.into_iter();
        let Some(SnapshotRecord::Header { index, node_floor, service_floor }) = records.next() else {
            return Err(SnapshotError::Header);
        };
        let mut state = State { index, journal: ChangeJournal::starting_at(index), ..State::default() };
        state.topics.node_tombstones.floor = node_floor;
        state.topics.service_tombstones.floor = service_floor;

        let mut current: Option<NodeRow> = None;
        for record in records {
            match record {
                SnapshotRecord::Header { .. } => return Err(SnapshotError::Header),
                SnapshotRecord::FeatureLevel(level) => state.feature_level = level,
                SnapshotRecord::Restored(mark) => state.restored = mark,
                SnapshotRecord::Takeover(takeover) => state.takeover = takeover,
                SnapshotRecord::BackupSecret(secret) => state.backup_secret = Some(secret),
                SnapshotRecord::HistoryPurged(index) => state.history_purged = index,
                SnapshotRecord::Alert(key, alert) => drop(Arc::make_mut(&mut state.alerts).insert(key, *alert)),
                SnapshotRecord::Node(node) => {
                    state.insert_node(current.replace(NodeRow::new(*node)));
                }
                SnapshotRecord::Instance(service) => {
                    let entry = current.as_mut().ok_or(SnapshotError::OutsideNode)?;
                    let key = service.value.id.folded();
                    entry.instances.insert(key, Arc::new(InstanceRow { service: *service, checks: Box::default() }));
                }
                SnapshotRecord::Check(check) => {
                    current.as_mut().ok_or(SnapshotError::OutsideNode)?.restore_check(check)?;
                }
                SnapshotRecord::Autopilot(config) => state.autopilot = Some(config),
                SnapshotRecord::Query(stored) => state.queries.insert_query(*stored),
                SnapshotRecord::Coordinate(placed) => {
                    state.coordinates.insert(placed.node.folded(), placed.coordinate);
                }
                SnapshotRecord::Topic(topic, index) => {
                    state.insert_node(current.take());
                    state.set_topic_index(&topic, index);
                }
                SnapshotRecord::Leasing { key_floor, session_floor, node_floor, term } => {
                    state.keys.tombstones.floor = key_floor;
                    state.sessions.tombstones.floor = session_floor;
                    state.sessions.node_tombstones.floor = node_floor;
                    state.sessions.lease_term = term;
                }
                SnapshotRecord::Kv(entry) => {
                    state.sessions.set_key_holder(&entry.value.key, None, entry.value.session.as_ref());
                    state.keys.insert_entry(entry);
                }
                SnapshotRecord::KvReplication(record) => {
                    Arc::make_mut(&mut state.kv_replication).insert_record(*record)
                }
                SnapshotRecord::Session(session) => state.sessions.insert_session(*session),
                SnapshotRecord::Acl(object) => state.acl.insert_object(*object),
                SnapshotRecord::Host(record) => state.acl.hosts.insert_record(*record),
                SnapshotRecord::AclJournal(entries) => state.acl.append_to_journal(entries),
                SnapshotRecord::AclPartialVersion(version) => state.acl.partial_version = Some(*version),
                SnapshotRecord::AclBootstrapped(index) => state.acl.bootstrapped = index,
                SnapshotRecord::AclSecretsHashed(index) => state.acl.secrets_hashed = index,
                SnapshotRecord::DepartedNode(name, node) => drop(state.departed_nodes.insert(name, node)),
                SnapshotRecord::CutLink(datacenter) => drop(state.cut_links.insert(datacenter)),
                SnapshotRecord::Identity(identity) => state.federation.identity = Some(*identity),
                SnapshotRecord::Datacenter(entry) => {
                    drop(state.federation.datacenters.insert(entry.name.clone(), *entry))
                }
                SnapshotRecord::Promotion(promotion) => state.federation.promotion = Some(*promotion),
                SnapshotRecord::Inviter(inviter) => state.federation.inviter = Some(inviter.into()),
                SnapshotRecord::AclOrigin(origin) => state.federation.acl_origin = Some(origin),
                SnapshotRecord::AclVersion(version) => state.federation.acl_version = Some(*version),
                SnapshotRecord::Restrictions(restrictions) => state.federation.restrictions = restrictions.into(),
                SnapshotRecord::ConfigEntry(entry) => state.config.insert_entry(*entry),
                SnapshotRecord::SliceTraffic(service, rule) => state.insert_slice_rule(&service, rule),
                SnapshotRecord::LockDelay(key, span) => {
                    state.sessions.leases.insert(Lease::LockDelay(key), span);
                }
            }
        }

        state.insert_node(current);
        // A slice has the index of only its own topic.
        if state.topics.catalog > Index(0) {
            state.build_catalog_index();
        }
        Ok(state)
    }

    /// Adds a complete node and its instances to the tables.
    fn insert_node(&mut self, node: Option<NodeRow>) {
        let Some(node) = node else { return };
        let key = node.node.value.name.folded();
        for (id, instance) in &node.instances {
            let service: &mut Arc<ServiceRow> = self.services.entry(instance.service.value.name.folded()).or_default();
            Arc::make_mut(service).insert_instance((key.clone(), id.clone()), instance.clone());
            self.addresses.put_instance(&node.node.value, &instance.service.value);
        }
        self.addresses.put_node(&node.node.value);
        if !node.node.value.id.is_empty() {
            self.node_ids.insert(FoldedName::new(&node.node.value.id), key.clone());
        }
        self.nodes.insert(key, Arc::new(node));
    }
}

impl InstanceRow {
    /// The instance without its checks.
    pub(super) fn record(&self) -> SnapshotRecord {
        SnapshotRecord::Instance(Box::new(self.service.clone()))
    }
}

impl NodeRow {
    /// The node, its instances and its checks.
    pub(super) fn records(&self) -> impl Iterator<Item = SnapshotRecord> {
        let instances = self.instances.values().map(|held| held.record());
        let checks = self.checks.values().cloned().map(SnapshotRecord::Check);
        std::iter::once(self.record()).chain(instances).chain(checks)
    }

    /// The node alone.
    pub(super) fn record(&self) -> SnapshotRecord {
        SnapshotRecord::Node(Box::new(self.node.clone()))
    }

    fn restore_check(&mut self, check: Arc<Versioned<Check>>) -> Result<(), SnapshotError> {
        let id = check.value.id.folded();
        match &check.value.service_id {
            None => {
                self.own_checks.insert(id.clone(), check.clone());
            }
            Some(owner) => {
                let add_check = |instance: &mut Arc<InstanceRow>| Arc::make_mut(instance).put_check(check.clone());
                if self.instances.edit(&owner.folded(), add_check).is_none() {
                    return Err(SnapshotError::OrphanCheck(check.value.id.to_string()));
                }
            }
        }

        self.checks.insert(id, check);
        Ok(())
    }
}
