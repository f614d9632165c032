//! Transactions as plain data: sequences of operations that are applied atomically.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::command::CommandRefusal;
use crate::ids::{CheckId, Index, InstanceId, NodeName};
use crate::kv::{KvChange, KvEntry, KvKey};
use crate::model::{Check, Node, ServiceInstance, Versioned};
use crate::session::SessionId;

/// Maximum total size of a transaction's results. Otherwise a few kilobytes of reads could request the whole store a
/// hundred times.
pub const TXN_RESULTS_BYTES_MAX: usize = 32 << 20;

/// The size of a result excluding its value.
pub(crate) const TXN_RESULT_OVERHEAD_BYTES: usize = 1024;

/// Operations in the order in which they are applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction(pub Vec<TxnOp>);

impl Transaction {
    /// Returns whether the transaction reads key trees, whose results may be large.
    pub fn reads_trees(&self) -> bool {
        self.0.iter().any(|op| matches!(op, TxnOp::KvRead(KvRead::GetTree(_))))
    }

    /// Returns whether the transaction reads catalog records.
    pub(crate) fn reads_catalog(&self) -> bool {
        self.0.iter().any(|op| {
            matches!(
                op,
                TxnOp::Node(CatalogOp::Get(_))
                    | TxnOp::Service(_, CatalogOp::Get(_))
                    | TxnOp::Check(_, CatalogOp::Get(_))
            )
        })
    }

    /// Returns whether the transaction contains only reads.
    pub fn is_read_only(&self) -> bool {
        self.0.iter().all(|op| match op {
            TxnOp::KvRead(_) => true,
            TxnOp::Kv(_) => false,
            TxnOp::Node(op) => matches!(op, CatalogOp::Get(_)),
            TxnOp::Service(_, op) => matches!(op, CatalogOp::Get(_)),
            TxnOp::Check(_, op) => matches!(op, CatalogOp::Get(_)),
        })
    }
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOp {
    /// Changes a key.
    Kv(KvChange),
    /// Reads a key or checks a condition on it.
    KvRead(KvRead),
    /// Reads or changes a node.
    Node(CatalogOp<NodeReference, Node>),
    /// Reads or changes an instance on this node.
    Service(NodeName, CatalogOp<InstanceId, ServiceInstance>),
    /// Reads or changes a check on this node.
    Check(NodeName, CatalogOp<CheckId, Check>),
}

/// A reference to a node by its name or its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReference {
    /// The name, as it was given.
    pub name: SmolStr,
    /// The id, which takes precedence over the name; empty when none was given.
    pub id: SmolStr,
}

/// A read of keys, or a condition on one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvRead {
    /// Reads an entry, which must exist.
    Get(KvKey),
    /// Reads an entry, or returns an empty one.
    GetOrEmpty(KvKey),
    /// Reads all entries under a prefix.
    GetTree(SmolStr),
    /// The key must exist and have this modify index.
    CheckIndex(KvKey, Index),
    /// The key must exist and be held by this session, or be unlocked for `None`.
    CheckSession(KvKey, Option<SessionId>),
    /// The key must not exist.
    CheckNotExists(KvKey),
}

/// An operation on a record of the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogOp<K, T> {
    /// Reads the record, which must exist.
    Get(K),
    /// Writes the record.
    Set(Box<T>),
    /// Writes the record if it has this modify index. 0 means that it must not exist.
    SetAt(Box<T>, Index),
    /// Removes the record.
    Delete(K),
    /// Removes the record if it has this modify index.
    DeleteAt(K, Index),
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnResult {
    /// A KV entry. The result of a write omits the value.
    Kv(Versioned<KvEntry>),
    /// A node.
    Node(Versioned<Node>),
    /// An instance.
    Service(Versioned<ServiceInstance>),
    /// A check, with its node and its instance.
    Check {
        /// The node.
        node: NodeName,
        /// The check.
        check: Versioned<Check>,
        /// The instance that the check belongs to.
        service: Option<Box<ServiceInstance>>,
    },
    /// The remaining results exceed [`TXN_RESULTS_BYTES_MAX`]. Such a transaction is rejected when proposed, but is
    /// still applied if its keys have grown since.
    LeftOut,
}

/// A failed operation, which aborts the whole transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnError {
    /// The zero-based position of the operation.
    pub op: usize,
    /// The reason.
    pub why: TxnRefusal,
}

/// The reason a transaction operation was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnRefusal {
    /// A required key does not exist.
    NoKey(KvKey),
    /// A key exists but must not.
    KeyExists(KvKey),
    /// The key of an index check does not exist.
    NoKeyToCheckIndex(KvKey),
    /// The key of a session check does not exist.
    NoKeyToCheckSession(KvKey),
    /// A key last changed at another index.
    OtherIndex {
        /// The key.
        key: KvKey,
        /// The actual modify index.
        current: Index,
        /// The expected modify index.
        wanted: Index,
    },
    /// A key is held by another session, or by none.
    OtherSession {
        /// The key.
        key: KvKey,
        /// The actual lock holder.
        current: Option<SessionId>,
        /// The expected lock holder.
        wanted: Option<SessionId>,
    },
    /// A key cannot be deleted because it changed since the given index.
    StaleDelete(KvKey),
    /// A required catalog record does not exist.
    Missing(CatalogItem),
    /// A catalog record changed since the given index.
    Stale {
        /// The record.
        item: CatalogItem,
        /// Whether the operation was a delete.
        deletes: bool,
    },
    /// The node of an instance or check does not exist.
    NoNode(NodeName),
    /// The results would be more than [`TXN_RESULTS_BYTES_MAX`].
    TooMuch,
    /// A rejection that also applies outside of transactions.
    Refused(Box<CommandRefusal>),
}

/// A record of the catalog as an operation names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogItem {
    /// A node, by the name that was given.
    Node(SmolStr),
    /// An instance on a node.
    Service(NodeName, InstanceId),
    /// A check on a node.
    Check(NodeName, CheckId),
}
