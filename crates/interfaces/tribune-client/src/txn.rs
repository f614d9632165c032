//! Transactions on keys and the catalog: `/v1/txn`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
pub use tribune_api::txn::{OPERATIONS_MAX, TxnFailure};

use crate::catalog::{NodeBody, NodeService};
use crate::client::Client;
use crate::error::Error;
use crate::health::HealthCheck;
use crate::kv::KvPair;
use crate::request::ApiRequest;

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub struct TxnOperation(Value);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RejectedTxn {
    errors: Vec<TxnFailure>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnReadBody<T> {
    results: Option<Vec<T>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReadCheckBody {
    check: HealthCheck,
}

#[derive(Deserialize)]
struct ReadKeyBody {
    #[serde(rename = "KV")]
    entry: KvPair,
}

impl TxnOperation {
    /// Requires that `session` holds the lock on `key`.
    pub fn check_session(key: &str, session: &str) -> Self {
        Self(json!({"KV": {"Verb": "check-session", "Key": key, "Session": session}}))
    }

    /// Writes a key.
    pub fn set_key(key: &str, value: &[u8], flags: u64) -> Self {
        Self(json!({"KV": {"Verb": "set", "Key": key, "Value": STANDARD.encode(value), "Flags": flags}}))
    }

    /// Writes a key if it still has this modify index. With 0, it must not exist.
    pub fn compare_and_set_key(key: &str, value: &[u8], flags: u64, index: u64) -> Self {
        Self(
            json!({"KV": {"Verb": "cas", "Key": key, "Value": STANDARD.encode(value), "Flags": flags, "Index": index}}),
        )
    }

    /// Deletes a key if it still has this modify index.
    pub fn compare_and_delete_key(key: &str, index: u64) -> Self {
        Self(json!({"KV": {"Verb": "delete-cas", "Key": key, "Index": index}}))
    }

    /// Writes a node if it still has its `modify_index`. With 0, it must not exist.
    pub fn compare_and_set_node(node: &NodeBody) -> Self {
        let node = json!({
            "ID": node.id, "Node": node.node, "Address": node.address, "TaggedAddresses": node.tagged_addresses,
            "Meta": node.meta, "Locality": node.locality, "ModifyIndex": node.modify_index,
        });
        Self(json!({"Node": {"Verb": "cas", "Node": node}}))
    }

    /// Writes an instance on an existing node.
    pub fn set_service(node: &str, service: &NodeService) -> Self {
        Self(json!({"Service": {"Verb": "set", "Node": node, "Service": service}}))
    }

    /// Removes a node with everything on it, if it still has this modify index.
    pub fn compare_and_delete_node(node: &str, index: u64) -> Self {
        Self(json!({"Node": {"Verb": "delete-cas", "Node": {"Node": node, "ModifyIndex": index}}}))
    }

    /// Writes an instance on an existing node if it still has this modify index. With 0, it must not exist.
    pub fn compare_and_set_service(node: &str, service: &NodeService, index: u64) -> Self {
        let mut fields = json!(service);
        fields["ModifyIndex"] = index.into();
        fields["Connect"] = json!({"Native": service.connect_native});
        Self(json!({"Service": {"Verb": "cas", "Node": node, "Service": fields}}))
    }

    /// Removes an instance with its checks, if it still has this modify index.
    pub fn compare_and_delete_service(node: &str, id: &str, index: u64) -> Self {
        Self(json!({"Service": {"Verb": "delete-cas", "Node": node, "Service": {"ID": id, "ModifyIndex": index}}}))
    }

    /// Removes a check.
    pub fn delete_check(node: &str, id: &str) -> Self {
        Self(json!({"Check": {"Verb": "delete", "Check": {"Node": node, "CheckID": id}}}))
    }

    /// Removes an instance with its checks.
    pub fn delete_service(node: &str, id: &str) -> Self {
        Self(json!({"Service": {"Verb": "delete", "Node": node, "Service": {"ID": id}}}))
    }

    /// Writes a check on the node that it names.
    pub fn set_check(check: &HealthCheck) -> Self {
        Self(json!({"Check": {"Verb": "set", "Check": check}}))
    }

    /// Returns the size of the operation in a request, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.0.to_string().len()
    }
}

impl Client {
    /// Applies up to [`OPERATIONS_MAX`] operations atomically. Returns the failures if it was rolled back, and an empty
    /// list if it was committed.
    pub async fn transact(&self, operations: &[TxnOperation]) -> Result<Vec<TxnFailure>, Error> {
        self.transact_in(operations, None).await
    }

    /// Reads up to [`OPERATIONS_MAX`] keys from one state that a quorum has confirmed. Omits those that do not exist or
    /// that the token may not read. Fails with status 409 if the values are too large for one response.
    pub async fn read_keys(&self, keys: &[&str], datacenter: Option<&str>) -> Result<Vec<KvPair>, Error> {
        let body: Vec<Value> = keys.iter().map(|key| json!({"KV": {"Verb": "get-or-empty", "Key": key}})).collect();
        let request = ApiRequest::put(&["txn"]).with_parameter("consistent", "").with_json(&body)?;
        let read: TxnReadBody<ReadKeyBody> = self.send_change_and_decode(&request.in_datacenter(datacenter)).await?;
        let entries = read.results.into_iter().flatten().map(|result| result.entry);
        Ok(entries.filter(|entry| entry.modify_index != 0).collect())
    }

    /// Reads a check from a state that a quorum has confirmed. With `node:write` its request is included, also from
    /// another datacenter, but with masks for the credentials. Fails with status 409 if it does not exist.
    pub async fn read_check(
        &self,
        node: &str,
        id: &str,
        datacenter: Option<&str>,
    ) -> Result<Option<HealthCheck>, Error> {
        let body = json!([{"Check": {"Verb": "get", "Check": {"Node": node, "CheckID": id}}}]);
        let request = ApiRequest::put(&["txn"]).with_parameter("consistent", "").with_json(&body)?;
        let read: TxnReadBody<ReadCheckBody> = self.send_change_and_decode(&request.in_datacenter(datacenter)).await?;
        Ok(read.results.into_iter().flatten().next().map(|result| result.check))
    }

    /// Like [`Client::transact`], in `datacenter` or that of the agent.
    pub async fn transact_in(
        &self,
        operations: &[TxnOperation],
        datacenter: Option<&str>,
    ) -> Result<Vec<TxnFailure>, Error> {
        let body: Vec<&Value> = operations.iter().map(|operation| &operation.0).collect();
        match self.send_change(&ApiRequest::put(&["txn"]).with_json(&body)?.in_datacenter(datacenter)).await {
            Err(Error::Refused { status: 409, message }) => match serde_json::from_str::<RejectedTxn>(&message) {
                Ok(rejected) if !rejected.errors.is_empty() => Ok(rejected.errors),
                _ => Err(Error::Refused { status: 409, message }),
            },
            outcome => outcome.map(|()| Vec::new()),
        }
    }
}
