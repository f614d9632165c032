//! A lock for several holders. Each contender has its own key, held by its session, and one more key lists the holders.
//! The list is updated with compare-and-set, and each update prunes holders whose session has ended.
//!
//! Such a holder may still be stopping, so it is pruned only after the lock delay that the servers apply to its key.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};

use super::{LOCK_KEY_NAME, LockError, RETRY_PAUSE, SEMAPHORE_FLAGS, watch_until_lost};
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
        // The key is new, so only the lock delay after a restore can refuse it.
        while !self.lock_contender_key(client, session, session).await? {
            tokio::time::sleep(RETRY_PAUSE).await;
        }

        let mut changes = client.watch(kv::get_tree(&self.prefix).consistent());
        let mut pairs = Vec::new();
        let mut wait_max = Duration::MAX;
        loop {
            if let Ok(change) = tokio::time::timeout(wait_max, changes.next()).await {
                pairs = change.ok_or(LockError::NotHeld)??.value;
            }
            let mut listed = self.read_holders(&pairs)?;
            if listed.holders.contains_key(session) {
                return Ok(());
            }
            self.prune_holders(client, session, &pairs, &mut listed).await?;
            // No key changes when a lock delay ends.
            let is_delayed = listed.holders.keys().any(|holder| !self.is_alive(&pairs, holder));
            wait_max = if is_delayed { RETRY_PAUSE } else { Duration::MAX };
            if listed.holders.len() < self.holders_max {
                listed.holders.insert(session.to_owned(), true);
                if self.write_holders(client, &listed).await? {
                    return Ok(());
                }
            }
        }
    }

    /// Tries to lock the key of `contender` for `session`.
    async fn lock_contender_key(&self, client: &Client, contender: &str, session: &str) -> Result<bool, LockError> {
        let key = format!("{}{contender}", self.prefix);
        Ok(client.put(&KvPutRequest::new(&key, Vec::new()).flags(SEMAPHORE_FLAGS).acquire(session)).await?)
    }

    /// Removes the holders whose session and lock delay have ended. Only locking their key reveals the latter.
    async fn prune_holders(
        &self,
        client: &Client,
        session: &str,
        pairs: &[KvPair],
        listed: &mut SemaphoreHolders,
    ) -> Result<(), LockError> {
        let ended: Vec<String> = listed.holders.keys().filter(|it| !self.is_alive(pairs, it)).cloned().collect();
        for holder in ended {
            if self.lock_contender_key(client, &holder, session).await? {
                self.delete_contender(client, &holder).await?;
                listed.holders.remove(&holder);
            }
        }
        Ok(())
    }

    fn is_alive(&self, pairs: &[KvPair], session: &str) -> bool {
        let list_key = self.list_key();
        pairs.iter().any(|pair| pair.session == session && pair.key != list_key)
    }

    /// Decodes the holder list.
    fn read_holders(&self, pairs: &[KvPair]) -> Result<SemaphoreHolders, LockError> {
        let key = self.list_key();
        let Some(pair) = pairs.iter().find(|pair| pair.key == key) else {
            return Ok(SemaphoreHolders { limit: self.holders_max, ..SemaphoreHolders::default() });
        };
        if pair.flags != SEMAPHORE_FLAGS {
            return Err(LockError::Conflict(key));
        }

        let holders: SemaphoreHolders =
            serde_json::from_slice(&pair.value).map_err(|_| LockError::Conflict(key.clone()))?;
        if holders.limit != self.holders_max {
            return Err(LockError::Limit { found: holders.limit, wanted: self.holders_max });
        }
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
        let holds = |pairs: &Vec<KvPair>| {
            let is_listed = self.read_holders(pairs).is_ok_and(|listed| listed.holders.contains_key(session));
            is_listed && self.is_alive(pairs, session)
        };
        watch_until_lost(watch, retries, holds, "the session no longer holds the semaphore").await
    }

    /// Removes the session from the holders, deletes its contender key, and deletes the list if it is empty.
    pub(super) async fn release(&self, client: &Client, session: &str) -> Result<(), LockError> {
        loop {
            let pairs = client.query(&kv::get_tree(&self.prefix).consistent()).await?.value;
            let mut listed = self.read_holders(&pairs)?;
            if listed.holders.remove(session).is_none() || !self.is_alive(&pairs, session) {
                self.delete_contender(client, session).await?;
                return Err(LockError::NotHeld);
            }
            self.prune_holders(client, session, &pairs, &mut listed).await?;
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

    /// Removes the key of a contender.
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
    fn a_holder_is_alive_while_its_session_has_a_key() {
        let semaphore = KvSemaphore::new("s", 2);
        let list = pair("s/.lock", "", r#"{"Limit":2,"Holders":{"one":true,"two":true}}"#);
        let pairs = [list, pair("s/one", "one", ""), pair("s/two", "", "")];
        let listed = semaphore.read_holders(&pairs).unwrap();
        assert_eq!(listed.holders.keys().collect::<Vec<_>>(), ["one", "two"]);
        assert_eq!(["one", "two"].map(|holder| semaphore.is_alive(&pairs, holder)), [true, false]);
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
