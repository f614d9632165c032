//! Response bodies of `/v1/txn`: the results or errors of a transaction. Requests are decoded in [`crate::convert`].

use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use tribune_core::acl::PermissionDenied;
use tribune_core::{CatalogItem, CommandRefusal, KvRefusal, TXN_RESULTS_BYTES_MAX, TxnError, TxnRefusal, TxnResult};

use crate::address_translation::AddressTranslation;
use crate::error::ApiError;
use crate::kv::KvEntryJson;
use crate::prepared_query::QueryMeta;
use crate::render::{CheckJson, NodeJson, SecretVisibility, ServiceJson, TxnCheckJson};

/// Maximum number of operations per transaction.
pub const OPERATIONS_MAX: usize = 128;

/// JSON representation of a transaction response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TxnResponseJson<'a> {
    results: Option<Vec<TxnResultJson<'a>>>,
    errors: Option<&'a [TxnFailure]>,
    #[serde(flatten)]
    read: Option<QueryMeta>,
}

/// The error of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TxnFailure {
    /// Zero-based index of the operation.
    pub op_index: usize,
    /// The reason.
    pub what: String,
}

impl TxnFailure {
    /// Creates the error for an operation that ACLs deny.
    pub fn denied(op_index: usize, denied: &PermissionDenied) -> Self {
        Self { op_index, what: denied.to_string() }
    }
}

impl From<&TxnError> for TxnFailure {
    fn from(error: &TxnError) -> Self {
        Self { op_index: error.op, what: refusal_text(&error.why) }
    }
}

impl<'a> TxnResponseJson<'a> {
    /// Builds the response from the results or errors. `read` is the query metadata of a read-only transaction.
    pub fn new(
        outcome: Result<&'a [TxnResult], &'a [TxnFailure]>,
        datacenter: &'a str,
        read: Option<QueryMeta>,
    ) -> Self {
        let results = outcome.ok().map(|all| all.iter().map(|result| TxnResultJson { result, datacenter }).collect());
        Self { results, errors: outcome.err(), read }
    }
}

struct TxnResultJson<'a> {
    result: &'a TxnResult,
    datacenter: &'a str,
}

impl Serialize for TxnResultJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_map(Some(1))?;
        match self.result {
            TxnResult::Kv(entry) => out.serialize_entry("KV", &KvEntryJson(entry))?,
            TxnResult::Node(node) => {
                out.serialize_entry(
                    "Node",
                    &NodeJson { node, datacenter: self.datacenter, addresses: AddressTranslation::Off },
                )?;
            }
            TxnResult::Service(service) => {
                out.serialize_entry("Service", &ServiceJson(service, AddressTranslation::Off))?
            }
            TxnResult::Check { node, check, service } => {
                let indexes = (check.created.0, check.modified.0);
                let node = node.as_str();
                let check = &check.value;
                let service = service.as_deref();
                let secrets = Some(SecretVisibility::Masked);
                out.serialize_entry("Check", &TxnCheckJson(CheckJson { node, check, service, indexes, secrets }))?;
            }
            TxnResult::LeftOut => out.serialize_entry("LeftOut", &results_too_large_text())?,
        }
        out.end()
    }
}

/// Returns the error text for a rejected operation, in Consul's wording.
fn refusal_text(reason: &TxnRefusal) -> String {
    match reason {
        TxnRefusal::NoKey(key) => format!("key \"{key}\" doesn't exist"),
        TxnRefusal::KeyExists(key) => format!("key \"{key}\" exists"),
        TxnRefusal::NoKeyToCheckIndex(key) => {
            format!("failed to check index, key \"{key}\" doesn't exist")
        }
        TxnRefusal::NoKeyToCheckSession(key) => {
            format!("failed to check session, key \"{key}\" doesn't exist")
        }
        TxnRefusal::OtherIndex { key, current, wanted } => {
            format!("failed index check for key \"{key}\", current modify index {current} != {wanted}")
        }
        TxnRefusal::OtherSession { key, current, wanted } => {
            let current = current.as_ref().map_or("", |id| id.as_str());
            let wanted = wanted.as_ref().map_or("", |id| id.as_str());
            format!("failed session check for key \"{key}\", current session \"{current}\" != \"{wanted}\"")
        }
        TxnRefusal::StaleDelete(key) => format!("failed to delete key \"{key}\", index is stale"),
        TxnRefusal::Missing(item) => format!("{} doesn't exist", item_text(item)),
        TxnRefusal::Stale { item, deletes: false } => {
            format!("failed to set {}, index is stale", item_text(item))
        }
        TxnRefusal::Stale { item, deletes: true } => {
            format!("failed to delete {}, index is stale", item_text(item))
        }
        TxnRefusal::NoNode(_) => "Missing node registration".to_owned(),
        TxnRefusal::TooMuch => results_too_large_text(),
        TxnRefusal::Refused(refusal) => ApiError::from((**refusal).clone()).message,
    }
}

fn results_too_large_text() -> String {
    format!("the results exceed {} MB: read less data per transaction", TXN_RESULTS_BYTES_MAX >> 20)
}

fn item_text(item: &CatalogItem) -> String {
    match item {
        CatalogItem::Node(node) => format!("node \"{node}\""),
        CatalogItem::Service(node, id) => format!("service \"{id}\" on node \"{node}\""),
        CatalogItem::Check(node, id) => format!("check \"{id}\" on node \"{node}\""),
    }
}

/// Returns the error text for a rejected KV write. Outside transactions, all but the last two cases respond with `false`.
pub(crate) fn refused_key_text(key: &str, reason: &KvRefusal) -> String {
    match reason {
        KvRefusal::StaleIndex => format!("failed to set key \"{key}\", index is stale"),
        KvRefusal::Held => format!("failed to lock key \"{key}\", lock is already held"),
        KvRefusal::Delayed => format!("failed to lock key \"{key}\" due to lock delay"),
        KvRefusal::NotHeld => {
            format!("failed to unlock key \"{key}\", lock isn't held, or is held by another session")
        }
        KvRefusal::NoSession(id) => format!("invalid session \"{id}\""),
        KvRefusal::Replicated { prefix, source } => format!(
            "failed to change \"{key}\": the prefix \"{prefix}\" is a read-only copy of datacenter {source}; write \
             it there (?dc={source})"
        ),
    }
}

/// Returns a single error for a rejected transaction. Callers that can report per-operation errors use [`TxnFailure`].
pub(crate) fn refused_transaction(errors: &[TxnError]) -> ApiError {
    let all: Vec<String> =
        errors.iter().map(|error| format!("op {}: {}", error.op, refusal_text(&error.why))).collect();
    ApiError::new(409, all.join("; "))
}

/// Returns the per-operation errors if `refusal` is that of a transaction.
pub fn transaction_failures(refusal: &CommandRefusal) -> Option<Vec<TxnFailure>> {
    match refusal {
        CommandRefusal::Transaction(errors) => Some(errors.iter().map(TxnFailure::from).collect()),
        _ => None,
    }
}
