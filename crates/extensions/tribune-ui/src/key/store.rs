//! Reads and changes keys of any name. `/v1/kv` redirects a name such as `a//b` to another key, so those are read
//! through a transaction.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tribune_api::acl::is_permission_denied;
use tribune_api::headers::RESULTS_FILTERED;
use tribune_api::kv::{KvPair, check_key_name};
use tribune_api::txn::TxnFailure;

use crate::api::{ApiFailure, ApiSession, ApiTarget, decode};
use crate::page_request::PageRequest;

/// One step of a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) enum KeyOperation<'a> {
    /// Writes the entry.
    Set(&'a KvPair),
    /// Writes the entry, unless its key exists.
    Create(&'a KvPair),
    /// Deletes the key, unless it has changed since the entry was read.
    Delete(&'a KvPair),
}

/// The keys that a read has returned.
#[derive(Debug)]
struct VisibleKeys {
    entries: Vec<KvPair>,
    /// Whether ACLs have hidden others.
    is_filtered: bool,
}

/// The response to a transaction on keys.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeyTransactionBody {
    results: Option<Vec<KeyResultBody>>,
    errors: Option<Vec<TxnFailure>>,
}

#[derive(Debug, Deserialize)]
struct KeyResultBody {
    #[serde(rename = "KV")]
    entry: KvPair,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeyAccessBody {
    allow: bool,
}

impl KeyOperation<'_> {
    fn key(&self) -> &str {
        let (Self::Set(entry) | Self::Create(entry) | Self::Delete(entry)) = self;
        &entry.key
    }

    fn to_json(self) -> Value {
        let write = |verb, entry: &KvPair| json!({"KV": {"Verb": verb, "Key": entry.key, "Value": STANDARD.encode(&entry.value), "Flags": entry.flags}});
        match self {
            Self::Set(entry) => write("set", entry),
            // The default index, 0, is that of a missing key.
            Self::Create(entry) => write("cas", entry),
            Self::Delete(entry) => json!({"KV": {"Verb": "delete-cas", "Key": entry.key, "Index": entry.modify_index}}),
        }
    }

    /// Describes why the servers have rejected the operation. Only a failed condition is a conflict.
    fn explain(&self, reason: &str) -> ApiFailure {
        let key = self.key();
        if is_permission_denied(reason) {
            return denied(key);
        }
        if !reason.ends_with("index is stale") {
            return ApiFailure::new(StatusCode::BAD_REQUEST, reason);
        }
        match self {
            Self::Create(_) => already_exists(key),
            Self::Set(_) | Self::Delete(_) => changed(key),
        }
    }
}

/// Returns whether the path of a request can carry a key or a prefix.
pub(crate) fn is_addressable(name: &str) -> bool {
    name.is_empty() || check_key_name(name).is_ok()
}

/// Returns the key, or `None` if it does not exist.
pub(crate) async fn find(request: &PageRequest, name: &str) -> Result<Option<KvPair>, ApiFailure> {
    if !is_addressable(name) {
        let Some(entry) = read_in_transaction(&request.api, "get-or-empty", name).await?.entries.pop() else {
            return Err(ApiFailure::new(StatusCode::FORBIDDEN, format!("your token may not read the key {name:?}")));
        };
        return Ok((entry.modify_index != 0).then_some(entry));
    }
    match request.api.get_latest::<Vec<KvPair>>(ApiTarget::new("/v1/kv").segment(name)).await {
        Ok(response) => Ok(response.value.into_iter().next()),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns the keys under a prefix that the user may read.
pub(crate) async fn read_visible(api: &ApiSession, prefix: &str) -> Result<Vec<KvPair>, ApiFailure> {
    if !is_addressable(prefix) {
        return Ok(read_in_transaction(api, "get-tree", prefix).await?.entries);
    }
    match api.get_current(ApiTarget::new("/v1/kv").segment(prefix).parameter("recurse", "")).await {
        Ok(response) => Ok(response.value),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

/// Returns all keys under a prefix. Fails if ACLs hide any, because the rest would pass for all.
pub(crate) async fn read_all(api: &ApiSession, prefix: &str) -> Result<Vec<KvPair>, ApiFailure> {
    if is_addressable(prefix) {
        return api.get_all_keys(prefix).await;
    }
    let keys = read_in_transaction(api, "get-tree", prefix).await?;
    if keys.is_filtered {
        let text = format!("your token is not permitted to read all keys under {prefix:?}");
        return Err(ApiFailure::new(StatusCode::FORBIDDEN, text));
    }
    Ok(keys.entries)
}

async fn read_in_transaction(api: &ApiSession, verb: &str, name: &str) -> Result<VisibleKeys, ApiFailure> {
    let body = json!([{"KV": {"Verb": verb, "Key": name}}]).to_string();
    let response = match api.call(Method::PUT, ApiTarget::new("/v1/txn"), body.into()).await {
        Ok(response) => response,
        Err(failure) => {
            let Some(rejection) = first_rejection(&failure) else { return Err(failure) };
            return Err(ApiFailure::new(StatusCode::BAD_REQUEST, rejection.what));
        }
    };
    let results = decode::<KeyTransactionBody>(&response)?.value.results.unwrap_or_default();
    let entries = results.into_iter().map(|result| result.entry).collect();
    Ok(VisibleKeys { entries, is_filtered: response.has_header(RESULTS_FILTERED) })
}

/// Applies all operations or none. Fails with 409 if a key is not as an operation requires.
pub(crate) async fn transact(api: &ApiSession, operations: &[KeyOperation<'_>]) -> Result<(), ApiFailure> {
    let body: Value = operations.iter().map(|operation| operation.to_json()).collect();
    let Err(failure) = api.put(ApiTarget::new("/v1/txn"), body.to_string()).await else { return Ok(()) };
    if let Some(rejection) = first_rejection(&failure)
        && let Some(operation) = operations.get(rejection.op_index)
    {
        return Err(operation.explain(&rejection.what));
    }
    Err(failure)
}

/// Returns the first rejected operation, if the failure is that of a transaction that was rolled back.
fn first_rejection(failure: &ApiFailure) -> Option<TxnFailure> {
    serde_json::from_str::<KeyTransactionBody>(&failure.text).ok()?.errors?.into_iter().next()
}

/// Writes one key, as a check-and-set if `only_at` is set. Returns whether it was written.
pub(crate) async fn put(api: &ApiSession, entry: &KvPair, only_at: Option<u64>) -> Result<bool, ApiFailure> {
    let mut path = ApiTarget::new("/v1/kv").segment(&entry.key).parameter("flags", &entry.flags.to_string());
    if let Some(index) = only_at {
        path = path.parameter("cas", &index.to_string());
    }
    Ok(api.put(path, entry.value.clone()).await?.trim_ascii() == b"true")
}

/// Returns for each of at most 64 names whether the user has this access. Unlike the checks that decide which buttons a
/// page offers, it waits for a slow datacenter, and fails if there is no answer.
pub(crate) async fn authorize(api: &ApiSession, access: &str, names: &[&str]) -> Result<Vec<bool>, ApiFailure> {
    let checks = names.iter().map(|name| json!({"Resource": "key", "Segment": name, "Access": access})).collect();
    let path = ApiTarget::new("/v1/internal/acl/authorize");
    match api.send_json::<Vec<KeyAccessBody>>(Method::POST, path, &checks).await {
        Ok(decisions) => Ok(decisions.iter().map(|decision| decision.allow).collect()),
        // The API's response when ACLs are disabled.
        Err(failure) if failure.status == StatusCode::UNAUTHORIZED => Ok(vec![true; names.len()]),
        Err(failure) => Err(failure),
    }
}

/// Returns whether the user may write every key under a prefix, and so can also see them all.
pub(crate) async fn may_write_all(api: &ApiSession, prefix: &str) -> Result<bool, ApiFailure> {
    Ok(authorize(api, "write-prefix", &[prefix]).await?.contains(&true))
}

pub(crate) fn denied(key: &str) -> ApiFailure {
    ApiFailure::new(StatusCode::FORBIDDEN, format!("your token may not write the key {key:?}"))
}

pub(crate) fn already_exists(key: &str) -> ApiFailure {
    ApiFailure::new(StatusCode::CONFLICT, format!("the key {key:?} already exists"))
}

pub(crate) fn changed(key: &str) -> ApiFailure {
    ApiFailure::new(StatusCode::CONFLICT, format!("the key {key:?} has changed since you looked at it"))
}
