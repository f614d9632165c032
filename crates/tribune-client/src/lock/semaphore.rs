//! A lock for several holders. Each contender has its own key, held by its session, and one more key lists the holders.
//! The list is updated with compare-and-set, and each update prunes holders whose session has ended.

use std::collections::BTreeMap;

use futures::StreamExt;
use serde::{Deserialize, Serialize};

use super::{LOCK_KEY_NAME, LockError, SEMAPHORE_FLAGS, watch_until_lost};
use crate::client::Client;
use crate::kv::{self, KvDeleteRequest, KvPair, KvPutRequest};

/// The keys of a semaphore.
#[derive(Debug)]
pub(super) struct KvSemaphore {
    /// Includes the trailing slash.
    prefix: String,
    holders_max: usize,
}

/// The list of holders, as its key stores it, and its index for compare-and-set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SemaphoreHolders {
    limit: usize,
    holders: BTreeMap<String, bool>,
    #[serde(skip)]
    modify_index: u64,
}

impl KvSemaphore {
    pub(super) fn new(prefix: &str, holders_max: usize) -> Self {
        Self { prefix: format!("{prefix}/"), holders_max }
    }

    fn list_key(&self) -> String {
        format!("{}{LOCK_KEY_NAME}", self.prefix)
    }

    /// Writes the contender's key, then watches all keys and tries to join the holders whenever there is room.
    pub(super) async fn acquire(&self, client: &Client, session: &str) -> Result<(), LockError> {
        let contender = format!("{}{session}", self.prefix);
        let put = KvPutRequest::new(&contender, Vec::new()).flags(SEMAPHORE_FLAGS).acquire(session);
        if !client.put(&put).await? {
            return Err(LockError::Conflict(contender));
        }

        let mut changes = client.watch(kv::get_tree(&self.prefix).consistent());
        while let Some(change) = changes.next().await {
            let mut listed = self.read_holders(&change?.value)?;
            if listed.holders.contains_key(session) {
                return Ok(());
            }
            if listed.holders.len() < self.holders_max {
                listed.holders.insert(session.to_owned(), true);
                if self.write_holders(client, &listed).await? {
                    return Ok(());
                }
            }
        }
        Err(LockError::NotHeld)
    }

    /// Decodes the holder list, omitting holders whose session has ended.
    fn read_holders(&self, pairs: &[KvPair]) -> Result<SemaphoreHolders, LockError> {
        let key = self.list_key();
        let Some(pair) = pairs.iter().find(|pair| pair.key == key) else {
            return Ok(SemaphoreHolders { limit: self.holders_max, ..SemaphoreHolders::default() });
        };
        if pair.flags != SEMAPHORE_FLAGS {
            return Err(LockError::Conflict(key));
        }

        let mut holders: SemaphoreHolders =
            serde_json::from_slice(&pair.value).map_err(|_| LockError::Conflict(key.clone()))?;
        if holders.limit != self.holders_max {
            return Err(LockError::Limit { found: holders.limit, wanted: self.holders_max });
        }

        let is_alive = |session: &str| pairs.iter().any(|pair| pair.session == session && pair.key != key);
        holders.holders.retain(|session, _| is_alive(session));
        Ok(SemaphoreHolders { modify_index: pair.modify_index, ..holders })
    }

    async fn write_holders(&self, client: &Client, listed: &SemaphoreHolders) -> Result<bool, LockError> {
        let json = serde_json::to_vec(listed).unwrap_or_default();
        let put = KvPutRequest::new(&self.list_key(), json).flags(SEMAPHORE_FLAGS).cas(listed.modify_index);
        Ok(client.put(&put).await?)
    }

    /// Watches all keys until the session is no longer a holder or the watch fails.
    pub(super) async fn wait_until_lost(&self, client: &Client, session: &str, retries: u32) -> String {
        let watch = || client.watch(kv::get_tree(&self.prefix).consistent());
        let holds =
            |pairs: &Vec<KvPair>| self.read_holders(pairs).is_ok_and(|listed| listed.holders.contains_key(session));
        watch_until_lost(watch, retries, holds, "the session no longer holds the semaphore").await
    }

    /// Removes the session from the holders, deletes its contender key, and deletes the list if it is empty.
    pub(super) async fn release(&self, client: &Client, session: &str) -> Result<(), LockError> {
        loop {
            let pairs = client.query(&kv::get_tree(&self.prefix).consistent()).await?.value;
            let mut listed = self.read_holders(&pairs)?;
            if listed.holders.remove(session).is_none() {
                self.delete_contender(client, session).await?;
                return Err(LockError::NotHeld);
            }
            if self.write_holders(client, &listed).await? {
                break;
            }
        }

        self.delete_contender(client, session).await?;
        let pairs = client.query(&kv::get_tree(&self.prefix).consistent()).await?.value;
        let listed = self.read_holders(&pairs)?;
        if listed.modify_index > 0 && listed.holders.is_empty() {
            // Compare-and-set keeps the list if another session has just joined it.
            client.delete(&KvDeleteRequest::key(&self.list_key()).cas(listed.modify_index)).await?;
        }
        Ok(())
    }

    /// Removes the key of this contender.
    pub(super) async fn delete_contender(&self, client: &Client, session: &str) -> Result<(), LockError> {
        client.delete(&KvDeleteRequest::key(&format!("{}{session}", self.prefix))).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, session: &str, value: &str) -> KvPair {
        let key = key.to_owned();
        let session = session.to_owned();
        let value = value.as_bytes().to_vec();
        KvPair { key, session, value, flags: SEMAPHORE_FLAGS, modify_index: 7, ..KvPair::default() }
    }

    #[test]
    fn holders_with_ended_sessions_are_pruned() {
        let semaphore = KvSemaphore::new("s", 2);
        let list = pair("s/.lock", "", r#"{"Limit":2,"Holders":{"one":true,"two":true}}"#);
        let pairs = [list, pair("s/one", "one", ""), pair("s/two", "", "")];
        let listed = semaphore.read_holders(&pairs).unwrap();
        assert_eq!(listed.holders.keys().collect::<Vec<_>>(), ["one"]);
        assert_eq!(listed.modify_index, 7);
        assert_eq!(semaphore.read_holders(&[]).unwrap().modify_index, 0);
    }

    #[test]
    fn conflicting_semaphore_key_is_rejected() {
        let semaphore = KvSemaphore::new("s", 2);
        let read = |pair: KvPair| semaphore.read_holders(&[pair]).unwrap_err();
        let foreign = KvPair { flags: 0, ..pair("s/.lock", "", "{}") };
        assert_eq!(read(foreign), LockError::Conflict("s/.lock".into()));
        assert_eq!(read(pair("s/.lock", "", "text")), LockError::Conflict("s/.lock".into()));
        let three = pair("s/.lock", "", r#"{"Limit":3,"Holders":{}}"#);
        assert_eq!(read(three), LockError::Limit { found: 3, wanted: 2 });
    }
}
