//! Keys. A file under `keys/` is a key with exactly its bytes, and `keys.json` has those with flags or with a name that
//! no file can have, in the format of `kv export`.

use anyhow::ensure;
use futures::future::try_join_all;
use serde_json::json;
use tribune_api::kv::check_key_name;
use tribune_api::kv_import::parse_import;
use tribune_client::Error;
use tribune_client::kv::{KvPair, KvPutRequest};
use tribune_client::lock::{LOCK_FLAGS, SEMAPHORE_FLAGS};
use tribune_client::txn::{OPERATIONS_MAX, TxnOperation};
use tribune_core::nacos_flags;

use super::DecodedObject;
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, ObjectObstacle, SiteObject, SiteObjects};
use crate::cli::directory::site::{ApiSite, require_applied};

pub(in crate::cli) const KEY_LIST_FILE: &str = "keys.json";

/// The prefix under which each datacenter records what applies have created in it.
pub(in crate::cli) const RECORD_PREFIX: &str = "tribune/apply/";

pub(in crate::cli::directory) fn decode_file(key: &str, value: Vec<u8>) -> anyhow::Result<DecodedObject> {
    check_key_name(key).map_err(|reason| anyhow::anyhow!("invalid key: {reason}"))?;
    decode_pair(KvPair { key: key.to_owned(), value, ..KvPair::default() })
}

pub(in crate::cli::directory) fn decode_list(text: &str) -> anyhow::Result<Vec<DecodedObject>> {
    parse_import(text)?.into_iter().map(decode_pair).collect()
}

fn decode_pair(pair: KvPair) -> anyhow::Result<DecodedObject> {
    ensure!(!pair.key.starts_with(RECORD_PREFIX), "the keys under {RECORD_PREFIX} are written by apply itself");
    Ok(DecodedObject::new(ObjectKind::Key, &pair.key, content_of(&pair.value, pair.flags)))
}

fn content_of(value: &[u8], flags: u64) -> ObjectContent {
    ObjectContent { fields: json!({"Flags": flags}), value: value.into() }
}

pub(in crate::cli) fn flags_of(content: &ObjectContent) -> u64 {
    content.fields["Flags"].as_u64().unwrap_or_default()
}

/// Gives a Nacos configuration without flags those that it has, as the server does when it is written.
pub(in crate::cli) fn inherit_flags(key: &str, wanted: &mut ObjectContent, stored: &ObjectContent) {
    let mut parts = key.split('/');
    let is_configuration = parts.next() == Some(nacos_flags::KEY_ROOT) && parts.count() == 3;
    if is_configuration && flags_of(wanted) == 0 && wanted.value == stored.value {
        wanted.fields["Flags"] = nacos_flags::own_flags(flags_of(stored)).into();
    }
}

/// Reads these keys, and no others: a prefix may hold far more, such as the storage of Vault.
pub(in crate::cli) async fn read(site: &ApiSite, keys: Vec<&str>) -> Result<SiteObjects, Error> {
    let batches = try_join_all(keys.chunks(OPERATIONS_MAX).map(|batch| read_batch(site, batch))).await?;
    let mut stored = SiteObjects::new();
    for pair in batches.into_iter().flatten() {
        let mut object = SiteObject::new(content_of(&pair.value, pair.flags), "", pair.create_index, pair.modify_index);
        if !pair.session.is_empty() || [LOCK_FLAGS, SEMAPHORE_FLAGS].contains(&pair.flags) {
            object.obstacle = Some(ObjectObstacle::Lock);
        }
        stored.insert(ObjectId::new(ObjectKind::Key, pair.key), object);
    }
    Ok(stored)
}

/// Reads a batch, in halves if the request or the response is too large.
async fn read_batch(site: &ApiSite, keys: &[&str]) -> Result<Vec<KvPair>, Error> {
    let mut pairs = Vec::new();
    let mut parts = vec![keys];
    while let Some(part) = parts.pop() {
        match site.send(|| site.client.read_keys(part, site.datacenter())).await {
            Ok(read) => pairs.extend(read),
            Err(Error::Refused { status: 409 | 413, .. }) if part.len() > 1 => {
                parts.extend(part.chunks(part.len().div_ceil(2)));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(pairs)
}

/// Writes a key outside a transaction, which could not hold a large value.
pub(super) async fn write(
    site: &ApiSite,
    key: &str,
    content: &ObjectContent,
    stored: Option<&SiteObject>,
) -> Result<(), Error> {
    require_applied(put_at(site, key, content, stored.map_or(0, |stored| stored.modify_index)).await?)
}

/// Fails if the agent refuses a value of this size. No key has the index, so nothing is written.
pub(in crate::cli) async fn probe_size(site: &ApiSite, key: &str, content: &ObjectContent) -> Result<(), Error> {
    put_at(site, key, content, u64::MAX).await.map(drop)
}

async fn put_at(site: &ApiSite, key: &str, content: &ObjectContent, index: u64) -> Result<bool, Error> {
    let put = KvPutRequest::new(key, content.value.to_vec()).flags(flags_of(content)).cas(index).datacenter(&site.name);
    site.send(|| site.client.put(&put)).await
}

/// Returns the operation that writes a key unless it has changed since it was read.
pub(in crate::cli) fn writing(key: &str, content: &ObjectContent, stored: Option<&SiteObject>) -> TxnOperation {
    let index = stored.map_or(0, |stored| stored.modify_index);
    TxnOperation::compare_and_set_key(key, &content.value, flags_of(content), index)
}

/// Returns the operation that deletes a key unless it has changed since it was read.
pub(in crate::cli) fn deletion(key: &str, stored: &SiteObject) -> TxnOperation {
    TxnOperation::compare_and_delete_key(key, stored.modify_index)
}
