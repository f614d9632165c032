//! A lock for one holder: one key, held by the holder's session.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tribune_api::kv::CONTENDER_PARAMETER;

use super::{LOCK_FLAGS, LockError, RETRY_PAUSE, watch_until_lost};
use crate::api_query_response::{ApiQueryResponse, ResponseSource};
use crate::client::{Client, decode_response};
use crate::error::Error;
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

    /// Waits in line for the key, and tries to acquire it whenever it is free. Consul has no line, and responds to all
    /// contenders for every change.
    pub(super) async fn acquire(&self, client: &Client, session: &str) -> Result<(), LockError> {
        let mut known = 0;
        let mut wait = Duration::ZERO;
        loop {
            let sent_at = Instant::now();
            let response = self.read_as_contender(client, session, known, wait).await?;
            let found = response.value.0.unwrap_or_default();
            if !found.key.is_empty() && found.flags != LOCK_FLAGS {
                return Err(LockError::Conflict(self.key.clone()));
            }
            if found.session == session {
                if known == 0 {
                    return Ok(());
                }
                // An earlier attempt has taken effect after all, which only a consistent read can confirm.
                known = 0;
                continue;
            }
            let is_free = found.session.is_empty();
            if is_free && self.try_acquire(client, session).await? {
                return Ok(());
            }

            // An agent that responds early without a change must not cause a busy loop.
            if response.index.0 <= known {
                sleep_until(sent_at + RETRY_PAUSE).await;
            }
            known = response.index.0;
            // A free key may be in its lock delay, and the key does not change when the delay ends.
            wait = if is_free { RETRY_PAUSE } else { client.config().watch_wait };
        }
    }

    /// Reads the key consistently if no index is `known`, and otherwise waits for a later one.
    async fn read_as_contender(
        &self,
        client: &Client,
        session: &str,
        known: u64,
        wait: Duration,
    ) -> Result<ApiQueryResponse<KvLookup>, Error> {
        let query = kv::get(&self.key);
        let request = match known {
            0 => query.consistent().request,
            _ => query.request.with_parameter(CONTENDER_PARAMETER, session).with_wait(known, wait),
        };
        decode_response(&client.read_once(&request).await?, ResponseSource::Agent)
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
