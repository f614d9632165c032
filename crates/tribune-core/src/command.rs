//! Every command that can enter the log, and the outcome of applying one.
//!
//! A command carries everything it needs: applying it reads no clock and draws no random number, so all servers
//! come to the same state.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::acl::{AclChange, AclRefusal};
use crate::autopilot;
use crate::coordinate::NodeCoordinate;
use crate::feature_level::FeatureLevel;
use crate::ids::{CheckId, DatacenterName, Index, InstanceId, NodeName};
use crate::kv::{KvChange, KvKey, KvRefusal};
use crate::model::{Check, Node, ServiceInstance};
use crate::prepared_query::{PreparedQueryDefinition, QueryRefusal};
use crate::session::{SessionChange, SessionRefusal};
use crate::txn::{Transaction, TxnError, TxnResult};

/// A change to the state of a datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Registers a node, and on it at most one instance and any number of checks.
    Register(Box<Registration>),
    /// Removes a node, an instance or a check, with all that depends on it.
    Deregister(Deregistration),
    /// Writes the autopilot configuration.
    SetAutopilot {
        /// The settings.
        config: autopilot::Config,
        /// Write only when they last changed at this index (compare-and-set); `None`: always.
        expected: Option<Index>,
    },
    /// Changes keys.
    Kv(Box<KvChange>),
    /// Changes sessions.
    Session(Box<SessionChange>),
    /// Does all operations or none of them.
    Transaction(Box<Transaction>),
    /// Writes the network coordinates of nodes.
    PutCoordinates(Vec<NodeCoordinate>),
    /// Stores a prepared query.
    PutQuery {
        /// The query.
        query: Box<PreparedQueryDefinition>,
        /// Whether it is new; else it must be there already.
        is_new: bool,
    },
    /// Removes the prepared query with this id.
    DeleteQuery(SmolStr),
    /// Changes access control.
    Acl(Box<AclChange>),
    /// Notes that commands of this level follow. Servers that know less go no further than this.
    RaiseFeatureLevel(FeatureLevel),
    /// Notes that another datacenter is cut off, or is reached again.
    SetDatacenterLink {
        /// The datacenter.
        datacenter: DatacenterName,
        /// Whether none of its servers can be reached.
        is_cut: bool,
    },
    /// Writes those of the checks that make the health of an existing node's services worse, and nothing else.
    Degrade(Box<Registration>),
}

impl Command {
    /// The only term in which this command may enter the log, when only the leader of that term may give it; `None`
    /// for what anybody may propose. A leader of another term refuses it.
    pub fn leader_term(&self) -> Option<u64> {
        let Self::Session(change) = self else { return None };
        match **change {
            SessionChange::KeepLeases { term } | SessionChange::Expire { term, .. } => Some(term),
            SessionChange::Create(_) | SessionChange::Destroy(_) | SessionChange::EndDelays(_) => None,
        }
    }
}

/// What to register in the catalog; all of it or nothing is applied. Logs hold its fields by their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The node. An empty id keeps the one that is known.
    pub node: Node,
    /// Leaves a node that exists as it is.
    pub skip_node_update: bool,
    /// The instance, if any.
    pub service: Option<ServiceInstance>,
    /// Checks of the node or of its instances.
    pub checks: Vec<Check>,
}

impl Registration {
    /// Registers a node with nothing on it, or updates its record.
    pub fn new(node: Node) -> Self {
        Self { node, skip_node_update: false, service: None, checks: Vec::new() }
    }
}

impl From<Registration> for Command {
    fn from(registration: Registration) -> Self {
        Self::Register(Box::new(registration))
    }
}

/// What to remove from the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deregistration {
    /// The node it is on.
    pub node: NodeName,
    /// Which part of it.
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
    /// Something changed.
    Applied,
    /// Everything was as asked for already; no index changed.
    Unchanged,
    /// Nothing was changed, for this reason.
    Refused(CommandRefusal),
    /// A transaction was done.
    Transacted {
        /// Whether something changed.
        changed: bool,
        /// The results of its operations.
        results: Vec<TxnResult>,
    },
}

impl CommandOutcome {
    /// Whether something changed: a command that changes nothing need not enter the log.
    pub fn is_change(&self) -> bool {
        matches!(self, Self::Applied | Self::Transacted { changed: true, .. })
    }
}

/// Why a command was refused. The same on every server, whatever the time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandRefusal {
    /// A live node with another id holds the name.
    NodeNameTaken {
        /// The name that was asked for.
        name: NodeName,
        /// The id of the node that has it.
        holder: SmolStr,
        /// Its address.
        holder_address: SmolStr,
        /// The id that asked for it.
        id: SmolStr,
    },
    /// A check names an instance that its node does not have.
    MissingInstance {
        /// The node.
        node: NodeName,
        /// The instance that is not there.
        instance: InstanceId,
    },
    /// The settings of the autopilot have changed since they were read.
    AutopilotMoved,
    /// A change of a key was not made.
    Kv {
        /// The key.
        key: KvKey,
        /// Why.
        why: KvRefusal,
    },
    /// A change of the sessions was not made.
    Session(SessionRefusal),
    /// A transaction was not done, for each of these reasons.
    Transaction(Vec<TxnError>),
    /// A prepared query was not stored.
    Query(QueryRefusal),
    /// A change of access control was not made.
    Acl(AclRefusal),
}
