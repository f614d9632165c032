//! The commands of the replicated log and their outcomes.
//!
//! Commands are self-contained: applying one uses no clock and no randomness, so all servers reach the same state.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::acl::{AclChange, AclRefusal, TokenSecret};
use crate::alert::AlertChanges;
use crate::autopilot;
use crate::change::KeySelection;
use crate::config_entry::{ConfigChange, ConfigRefusal};
use crate::coordinate::NodeCoordinate;
use crate::feature_level::FeatureLevel;
use crate::federation::FederationChange;
use crate::ids::{CheckId, DatacenterName, Index, InstanceId, NodeName};
use crate::kv::{KvChange, KvKey, KvRefusal};
use crate::kv_replication::{KvReplicationChange, KvReplicationRefusal};
use crate::model::{Check, Node, ServiceInstance};
use crate::prepared_query::{PreparedQueryDefinition, QueryRefusal};
use crate::session::{SessionChange, SessionRefusal};
use crate::takeover::TakeoverState;
use crate::txn::{Transaction, TxnError, TxnResult};

/// A change to the state of a datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Registers a node, and on it at most one instance and any number of checks.
    Register(Box<Registration>),
    /// Removes a node, an instance or a check, along with its dependents.
    Deregister(Deregistration),
    /// Writes the autopilot configuration.
    SetAutopilot {
        /// The settings.
        config: autopilot::Config,
        /// The expected modify index for compare-and-set, or `None` to write unconditionally.
        expected: Option<Index>,
    },
    /// Changes keys.
    Kv(Box<KvChange>),
    /// Changes sessions.
    Session(Box<SessionChange>),
    /// Applies several operations atomically.
    Transaction(Box<Transaction>),
    /// Writes the network coordinates of nodes.
    PutCoordinates(Vec<NodeCoordinate>),
    /// Stores a prepared query.
    PutQuery {
        /// The query.
        query: Box<PreparedQueryDefinition>,
        /// True to create the query; otherwise it must already exist.
        is_new: bool,
    },
    /// Removes the prepared query with this id.
    DeleteQuery(SmolStr),
    /// Changes ACL objects.
    Acl(Box<AclChange>),
    /// Announces that commands of this level follow. Servers with a lower level stop applying here.
    RaiseFeatureLevel(FeatureLevel),
    /// Records that a remote datacenter became unreachable or reachable again.
    SetDatacenterLink {
        /// The datacenter.
        datacenter: DatacenterName,
        /// Whether all servers of the datacenter are unreachable.
        is_cut: bool,
    },
    /// Writes only those checks that worsen the health of an existing node's services.
    Degrade(Box<Registration>),
    /// Changes what this datacenter records about the federation.
    Federation(Box<FederationChange>),
    /// Changes configuration entries.
    Config(Box<ConfigChange>),
    /// Ends a provisional catalog: advances the index to at least this one, and wakes all watchers of the catalog.
    ShiftIndex(Index),
    /// Replaces the state of a migration from Consul. Does nothing unless it is the direct successor of the current one.
    SetTakeover(TakeoverState),
    /// Replaces the secret with which all servers encrypt their backups.
    SetBackupSecret(TokenSecret),
    /// Writes and removes open alerts.
    ChangeAlerts(AlertChanges),
    /// Changes which keys are replicated between datacenters, or writes those of another one.
    KvReplication(Box<KvReplicationChange>),
    /// Makes every server remove the values of these keys from its history.
    PurgeHistory(KeySelection),
}

impl Command {
    /// Returns the only term in which this leader-only command may enter the log, or `None` if any node may propose it.
    /// The leader of another term rejects it.
    pub fn leader_term(&self) -> Option<u64> {
        let Self::Session(change) = self else { return None };
        match **change {
            SessionChange::KeepLeases { term } | SessionChange::Expire { term, .. } => Some(term),
            SessionChange::Create(_) | SessionChange::Destroy(_) | SessionChange::EndDelays(_) => None,
        }
    }
}

/// A catalog registration, applied atomically. The log encodes its fields by position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The node. An empty ID keeps the existing one.
    pub node: Node,
    /// Leaves an existing node record unchanged.
    pub skip_node_update: bool,
    /// The instance, if any.
    pub service: Option<ServiceInstance>,
    /// Checks of the node or of its instances.
    pub checks: Vec<Check>,
}

impl Registration {
    /// Creates a registration for the node alone, without an instance or checks.
    pub fn new(node: Node) -> Self {
        Self { node, skip_node_update: false, service: None, checks: Vec::new() }
    }
}

impl From<Registration> for Command {
    fn from(registration: Registration) -> Self {
        Self::Register(Box::new(registration))
    }
}

impl From<FederationChange> for Command {
    fn from(change: FederationChange) -> Self {
        Self::Federation(Box::new(change))
    }
}

/// A catalog deregistration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deregistration {
    /// The node.
    pub node: NodeName,
    /// The part to remove.
    pub target: DeregistrationTarget,
}

/// The part of a node that is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeregistrationTarget {
    /// The node with everything on it.
    Node,
    /// One instance with its checks.
    Instance(InstanceId),
    /// One check.
    Check(CheckId),
}

/// The outcome of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// The state changed.
    Applied,
    /// The state already matched the command; no index changed.
    Unchanged,
    /// The command was rejected and changed nothing.
    Refused(CommandRefusal),
    /// A transaction committed.
    Transacted {
        /// Whether something changed.
        changed: bool,
        /// The results of the transaction's operations.
        results: Vec<TxnResult>,
    },
}

impl CommandOutcome {
    /// Returns whether the state changed. A no-op command need not enter the log.
    pub fn is_change(&self) -> bool {
        matches!(self, Self::Applied | Self::Transacted { changed: true, .. })
    }
}

/// The reason a command was rejected. Deterministic across servers and independent of time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandRefusal {
    /// A live node with another id holds the name.
    NodeNameTaken {
        /// The requested name.
        name: NodeName,
        /// The ID of the node that holds the name.
        holder: SmolStr,
        /// Address of the node that holds the name.
        holder_address: SmolStr,
        /// The ID of the requesting node.
        id: SmolStr,
    },
    /// A check names an instance that its node does not have.
    MissingInstance {
        /// The node.
        node: NodeName,
        /// The missing instance.
        instance: InstanceId,
    },
    /// The autopilot configuration has changed since it was read.
    AutopilotMoved,
    /// A KV change was rejected.
    Kv {
        /// The key.
        key: KvKey,
        /// The reason.
        why: KvRefusal,
    },
    /// A session change was rejected.
    Session(SessionRefusal),
    /// A transaction was rolled back because of these errors.
    Transaction(Vec<TxnError>),
    /// A prepared query was rejected.
    Query(QueryRefusal),
    /// An ACL change was rejected.
    Acl(AclRefusal),
    /// A change to the configuration entries was rejected.
    Config(ConfigRefusal),
    /// A change to the replication of keys was rejected.
    KvReplication(KvReplicationRefusal),
}
