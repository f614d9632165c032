//! A lock for one holder: one key, held by the holder's session.

use std::time::Duration;

use futures::StreamExt;

use super::{LOCK_FLAGS, LockError, RETRY_PAUSE, watch_until_lost};
use crate::client::Client;
use crate::kv::{self, KvDeleteRequest, KvLookup, KvPutRequest};

/// The key of a mutex.
#[derive(Debug)]
pub(super) struct KvMutex {
    key: String,
}

impl KvMutex {
    pub(super) fn new(key: String) -> Self {
        Self { key }
    }

    /// Watches the key and tries to acquire it whenever it is free.
    pub(super) async fn acquire(&self, client: &Client, session: &str) -> Result<(), LockError> {
        let mut changes = client.watch(kv::get(&self.key).consistent());
        let mut is_free = false;
        loop {
            // A free key may be in its lock delay, and the key does not change when the delay ends.
            let wait_max = if is_free { RETRY_PAUSE } else { Duration::MAX };
            if let Ok(change) = tokio::time::timeout(wait_max, changes.next()).await {
                let found = change.ok_or(LockError::NotHeld)??.value.0.unwrap_or_default();
                if !found.key.is_empty() && found.flags != LOCK_FLAGS {
                    return Err(LockError::Conflict(self.key.clone()));
                }
                if found.session == session {
                    return Ok(());
                }
                is_free = found.session.is_empty();
            }
            if is_free && self.try_acquire(client, session).await? {
                return Ok(());
            }
        }
    }

    async fn try_acquire(&self, client: &Client, session: &str) -> Result<bool, LockError> {
        let put = KvPutRequest::new(&self.key, Vec::new()).flags(LOCK_FLAGS).acquire(session);
        Ok(client.put(&put).await?)
    }

    /// Watches the key until the session no longer holds it or the watch fails.
    pub(super) async fn wait_until_lost(&self, client: &Client, session: &str, retries: u32) -> String {
        let watch = || client.watch(kv::get(&self.key).consistent());
        let holds = |found: &KvLookup| found.0.as_ref().is_some_and(|pair| pair.session == session);
        watch_until_lost(watch, retries, holds, "the session no longer holds the lock").await
    }

    /// Releases the key and deletes it unless another session has acquired it since.
    pub(super) async fn release(&self, client: &Client, session: &str) -> Result<(), LockError> {
        let put = KvPutRequest::new(&self.key, Vec::new()).flags(LOCK_FLAGS).release(session);
        if !client.put(&put).await? {
            return Err(LockError::NotHeld);
        }
        let found = client.query(&kv::get(&self.key).consistent()).await?.value.0;
        if let Some(pair) = found.filter(|pair| pair.session.is_empty() && pair.flags == LOCK_FLAGS) {
            // Compare-and-set keeps the key if another session has just acquired it.
            client.delete(&KvDeleteRequest::key(&self.key).cas(pair.modify_index)).await?;
        }
        Ok(())
    }
}
