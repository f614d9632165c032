//! Conversion of transaction request bodies into operations. An invalid operation is reported with its index, like one
//! that the state rejects.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tribune_core::{
    CatalogOp, CheckId, Index, InstanceId, KvChange, KvKey, KvPut, KvPutMode, KvRead, KvValue, Node, NodeName,
    NodeReference, SessionId, Transaction, TxnOp,
};

use super::{catalog_check, catalog_service, convert_node_meta, invalid_name, node_name, to_pairs, validate_uuid};
use crate::catalog::{NodeBody, NodeService};
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder, parse_body};
use crate::error::ApiError;
use crate::health::HealthCheck;
use crate::kv::{parse_session_id, parse_session_or_unused};
use crate::txn::{OPERATIONS_MAX, TxnFailure};

/// A decoded request body: the operations, or the errors of the invalid ones.
pub type TxnRequest = Result<Transaction, InvalidTransaction>;

/// A transaction that is rejected regardless of the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidTransaction {
    /// The errors, each with the index of its operation.
    failures: Vec<TxnFailure>,
    /// The valid operations with their indexes. Empty if only the invalid ones are reported to the caller.
    others: Vec<(usize, TxnOp)>,
}

impl InvalidTransaction {
    /// Returns the failures of all operations. `refuse` evaluates the valid ones against the state.
    pub fn all_failures(self, refuse: impl FnOnce(Transaction) -> Vec<TxnFailure>) -> Vec<TxnFailure> {
        let (numbers, operations): (Vec<_>, Vec<_>) = self.others.into_iter().unzip();
        let found = if operations.is_empty() { Vec::new() } else { refuse(Transaction(operations)) };
        let found = found.into_iter().map(|failure| TxnFailure { op_index: numbers[failure.op_index], ..failure });
        let mut failures: Vec<_> = self.failures.into_iter().chain(found).collect();
        failures.sort_by_key(|failure| failure.op_index);
        failures
    }
}

/// Status of an error that Consul detects only on apply, and thus reports together with those of other operations.
const FOUND_LATE: u16 = 409;

fn found_late(error: ApiError) -> ApiError {
    ApiError { status: FOUND_LATE, ..error }
}

/// Decodes the body of `/v1/txn`. Rejects values longer than `value_bytes_max`.
pub fn decode_transaction(body: &[u8], value_bytes_max: usize) -> Result<TxnRequest, ApiError> {
    let failed = |error: DecodeError| ApiError::bad_request(format!("Failed to parse body: {error}"));
    let items = match parse_body(body).map_err(failed)? {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        _ => return Err(ApiError::bad_request("Failed to parse body: json: expected a list of operations")),
    };
    if items.len() > OPERATIONS_MAX {
        let text = format!("Transaction contains too many operations ({} > {OPERATIONS_MAX})", items.len());
        return Err(ApiError::new(413, text));
    }

    let mut operations = Vec::with_capacity(items.len());
    let mut failures = Vec::new();
    let mut is_late = true;
    for item in items {
        match decode_operation(item).map_err(failed)? {
            None => {}
            Some(Ok(op)) => {
                refuse_large(&op, value_bytes_max)?;
                operations.push((operations.len() + failures.len(), op));
            }
            Some(Err(error)) => {
                is_late &= error.status == FOUND_LATE;
                failures.push(TxnFailure { op_index: operations.len() + failures.len(), what: error.message });
            }
        }
    }

    if failures.is_empty() {
        return Ok(Ok(Transaction(operations.into_iter().map(|(_, op)| op).collect())));
    }
    let others = if is_late { operations } else { Vec::new() };
    Ok(Err(InvalidTransaction { failures, others }))
}

fn refuse_large(op: &TxnOp, bytes_max: usize) -> Result<(), ApiError> {
    if let TxnOp::Kv(KvChange::Put(put)) = op
        && put.value.as_bytes().len() > bytes_max
    {
        let key = &put.key;
        let bytes = put.value.as_bytes().len();
        let text = format!("Value for key \"{key}\" is too large ({bytes} > {bytes_max} bytes)");
        return Err(ApiError::new(413, text));
    }
    Ok(())
}

/// Decodes one operation. Returns `None` for an empty one, which is skipped.
fn decode_operation(item: Value) -> Result<Option<Result<TxnOp, ApiError>>, DecodeError> {
    let mut object = ObjectDecoder::new(item)?;
    let kv = object.take_nested(&["KV"], decode_kv_op)?;
    let node = object.take_nested(&["Node"], decode_node_op)?;
    let service = object.take_nested(&["Service"], decode_service_op)?;
    let check = object.take_nested(&["Check"], decode_check_op)?;
    object.refuse_unsupported(&["Intention"], "intentions are not supported by Tribune")?;
    object.refuse_unsupported(&["Session"], "sessions cannot be created or destroyed in a transaction")?;

    let mut given = [kv, node, service, check].into_iter().flatten();
    let operation = given.next();
    if given.next().is_some() {
        let rule = "an operation must have only one of KV, Node, Service and Check".to_owned();
        return Err(DecodeError::from_reason(DecodeReason::Invalid(rule)));
    }
    object.finish(operation)
}

/// The fields of a KV operation.
struct KvOperationFields {
    verb: String,
    key: String,
    value: KvValue,
    flags: u64,
    index: Index,
    session: String,
}

fn decode_kv_op(value: Value) -> Result<Result<TxnOp, ApiError>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let read = KvOperationFields {
        verb: object.take_text(&["Verb"])?,
        key: object.take_text(&["Key"])?,
        value: object.take_nested(&["Value"], decode_base64)?.unwrap_or_default(),
        flags: object.take_nested(&["Flags"], decode_number)?.unwrap_or(0),
        index: Index(object.take_nested(&["Index"], decode_number)?.unwrap_or(0)),
        session: object.take_text(&["Session"])?,
    };
    object.refuse_enterprise()?;
    object.finish(read.to_op())
}

impl KvOperationFields {
    fn to_op(&self) -> Result<TxnOp, ApiError> {
        Ok(match self.verb.as_str() {
            "set" => self.to_put(KvPutMode::Always)?,
            "cas" => self.to_put(KvPutMode::OnlyAt(self.index))?,
            "lock" => self.to_put(KvPutMode::Acquire(self.parse_session()?))?,
            "unlock" => self.to_put(KvPutMode::Release(parse_session_or_unused(&self.session).map_err(found_late)?))?,
            "delete" => TxnOp::Kv(KvChange::Delete { key: self.require_key()?, only_at: None }),
            "delete-cas" => TxnOp::Kv(KvChange::Delete { key: self.require_key()?, only_at: Some(self.index) }),
            "delete-tree" => TxnOp::Kv(KvChange::DeleteTree(self.key.as_str().into())),
            "get" => TxnOp::KvRead(KvRead::Get(self.require_key()?)),
            "get-or-empty" => TxnOp::KvRead(KvRead::GetOrEmpty(self.require_key()?)),
            "get-tree" => TxnOp::KvRead(KvRead::GetTree(self.key.as_str().into())),
            "check-index" => TxnOp::KvRead(KvRead::CheckIndex(self.require_key()?, self.index)),
            "check-session" => {
                let session = if self.session.is_empty() { None } else { Some(self.parse_session()?) };
                TxnOp::KvRead(KvRead::CheckSession(self.require_key()?, session))
            }
            "check-not-exists" => TxnOp::KvRead(KvRead::CheckNotExists(self.require_key()?)),
            other => return Err(found_late(ApiError::server_error(format!("unknown KV operation: {other}")))),
        })
    }

    fn to_put(&self, mode: KvPutMode) -> Result<TxnOp, ApiError> {
        let key = self.require_key()?;
        let value = self.value.clone();
        Ok(TxnOp::Kv(KvChange::Put(KvPut { key, value, flags: self.flags, mode })))
    }

    fn parse_session(&self) -> Result<SessionId, ApiError> {
        parse_session_id(&self.session).map_err(found_late)
    }

    fn require_key(&self) -> Result<KvKey, ApiError> {
        if self.key.is_empty() {
            return Err(ApiError::server_error("Must provide key"));
        }
        KvKey::new(self.key.as_str()).map_err(|reason| ApiError::server_error(format!("Invalid key: {reason}")))
    }
}

fn decode_node(value: Value) -> Result<NodeBody, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let read = NodeBody {
        id: object.take_text(&["ID"])?,
        node: object.take_text(&["Node"])?,
        address: object.take_text(&["Address"])?,
        tagged_addresses: object.take_text_map(&["TaggedAddresses"])?,
        meta: object.take_text_map(&["Meta"])?,
        locality: object.take_locality()?,
        modify_index: object.take_nested(&["ModifyIndex"], decode_number)?.unwrap_or(0),
        ..NodeBody::default()
    };
    object.skip_fields(&["Datacenter", "CreateIndex"])?;
    object.refuse_unsupported(&["PeerName"], "cluster peering is not supported by Tribune; remove this field")?;
    object.refuse_enterprise()?;
    object.finish(read)
}

fn decode_node_op(value: Value) -> Result<Result<TxnOp, ApiError>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let verb = object.take_text(&["Verb"])?;
    let body = object.take_nested(&["Node"], decode_node)?.unwrap_or_default();
    object.finish(())?;

    let named = NodeReference { name: body.node.as_str().into(), id: body.id.to_ascii_lowercase().into() };
    let key = || {
        // A node can be read by its id alone.
        let is_identified = verb == "get" && !body.id.is_empty();
        if is_identified { Ok(named.clone()) } else { node_name(&body.node).map(|_| named.clone()) }
    };

    let node = || {
        validate_uuid(&body.id).map_err(|reason| ApiError::server_error(format!("Bad node ID: {reason}")))?;
        Ok(Node {
            name: node_name(&body.node)?,
            id: named.id.clone(),
            address: body.address.into(),
            tagged_addresses: to_pairs(body.tagged_addresses),
            meta: convert_node_meta(body.meta)?,
            locality: body.locality.map(Into::into),
        })
    };
    Ok(catalog_op("Node", &verb, Index(body.modify_index), key, node).map(TxnOp::Node))
}

fn decode_service_op(value: Value) -> Result<Result<TxnOp, ApiError>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let verb = object.take_text(&["Verb"])?;
    let node = object.take_text(&["Node"])?;
    let value = object.take_value(&["Service"])?.unwrap_or_default();
    object.refuse_enterprise()?;
    object.finish(())?;
    let index = modify_index(&value)?;
    let service = NodeService::decode(value)?;
    Ok(service_op(&verb, &node, service, index))
}

fn service_op(verb: &str, node: &str, service: NodeService, index: Index) -> Result<TxnOp, ApiError> {
    let node = node_name(node)?;
    let id = if service.id.is_empty() { service.service.clone() } else { service.id.clone() };
    let id = || InstanceId::new(id.as_str()).map_err(|reason| invalid_name("service ID", &id, reason));
    let op = catalog_op("Service", verb, index, id, || catalog_service(service, &node))?;
    Ok(TxnOp::Service(node, op))
}

fn decode_check_op(value: Value) -> Result<Result<TxnOp, ApiError>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let verb = object.take_text(&["Verb"])?;
    let value = object.take_value(&["Check"])?.unwrap_or_default();
    object.refuse_enterprise()?;
    object.finish(())?;
    let index = modify_index(&value)?;
    let check = HealthCheck::decode(value)?;
    Ok(check_op(&verb, check, index))
}

fn check_op(verb: &str, check: HealthCheck, index: Index) -> Result<TxnOp, ApiError> {
    let node: NodeName = node_name(&check.node)?;
    let id = if check.check_id.is_empty() { check.name.clone() } else { check.check_id.clone() };
    let id = || CheckId::new(id.as_str()).map_err(|reason| invalid_name("check ID", &id, reason));
    let record = || {
        super::require_single_target(&check.definition)?;
        catalog_check(check, &node)
    };
    let op = catalog_op("Check", verb, index, id, record)?;
    Ok(TxnOp::Check(node, op))
}

/// Builds the catalog operation for `verb`. `key` identifies the record and `record` supplies its content.
fn catalog_op<K, T>(
    subject: &str,
    verb: &str,
    index: Index,
    key: impl FnOnce() -> Result<K, ApiError>,
    record: impl FnOnce() -> Result<T, ApiError>,
) -> Result<CatalogOp<K, T>, ApiError> {
    Ok(match verb {
        "get" => CatalogOp::Get(key()?),
        "set" => CatalogOp::Set(Box::new(record()?)),
        "cas" => CatalogOp::SetAt(Box::new(record()?), index),
        "delete" => CatalogOp::Delete(key()?),
        "delete-cas" => CatalogOp::DeleteAt(key()?, index),
        other => return Err(found_late(ApiError::server_error(format!("unknown {subject} verb \"{other}\"")))),
    })
}

/// Returns the `ModifyIndex` of a service or check, which the registration decoder ignores.
fn modify_index(value: &Value) -> Result<Index, DecodeError> {
    let fields = value.as_object().into_iter().flatten();
    let mut found = fields.filter(|(key, _)| key.eq_ignore_ascii_case("ModifyIndex"));
    found.next().map_or(Ok(Index(0)), |(_, value)| decode_number(value.clone()).map(Index))
}

fn decode_number(value: Value) -> Result<u64, DecodeError> {
    let refused =
        || DecodeError::from_reason(DecodeReason::Invalid(format!("json: {value} is not an unsigned integer")));
    value.as_u64().ok_or_else(refused)
}

fn decode_base64(value: Value) -> Result<KvValue, DecodeError> {
    let refused = |reason: String| DecodeError::from_reason(DecodeReason::Invalid(reason));
    let Value::String(text) = value else { return Err(refused("json: a value must be a string".to_owned())) };
    let bytes = STANDARD.decode(text).map_err(|reason| refused(format!("illegal base64 data: {reason}")))?;
    Ok(bytes.into())
}
