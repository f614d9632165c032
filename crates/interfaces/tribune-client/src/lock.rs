//! Distributed mutexes and semaphores. Keys, flags and values match those of Consul's tools, so the two interoperate.
//!
//! A lock is held by a session with a TTL, which is renewed while the lock is awaited or held. There are no background
//! tasks: [`DistributedLock::acquire`] and [`DistributedLock::wait_until_lost`] renew the session while they are
//! polled. A holder must therefore poll [`DistributedLock::wait_until_lost`] concurrently with its work, and a holder
//! that hangs loses the lock.
//!
//! ```no_run
//! # async fn run(client: tribune_client::Client) -> Result<(), tribune_client::lock::LockError> {
//! use tribune_client::lock::{DistributedLock, LockSettings};
//!
//! let mut lock = DistributedLock::prepare(client, LockSettings::new("service/backup")).await?;
//! lock.acquire().await?;
//! tokio::select! {
//!     () = do_the_work() => lock.release().await?,
//!     why = lock.wait_until_lost() => eprintln!("lost the lock: {why}"),
//! }
//! # Ok(())
//! # }
//! # async fn do_the_work() {}
//! ```

mod lease;
mod mutex;
mod semaphore;

use std::time::Duration;

use futures::StreamExt;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::error::Error;
use crate::session::NewSession;
use crate::watch::Watch;

use lease::SessionLease;
use mutex::KvMutex;
use semaphore::KvSemaphore;

/// Flags that mark the key of a lock.
pub const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

/// Flags that mark the keys of a semaphore.
pub const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// Name of the key below the prefix.
const LOCK_KEY_NAME: &str = ".lock";

/// Delay between attempts to watch a held lock, or to acquire a free key that is still in its lock delay after the last
/// holder failed. No read reveals when the lock delay ends.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Settings of a lock.
#[derive(Debug, Clone)]
pub struct LockSettings {
    /// Prefix under which the lock's keys are stored.
    pub prefix: String,
    /// Maximum number of concurrent holders: 1 for a mutex, more for a semaphore.
    pub holders_max: usize,
    /// Human-readable session name.
    pub name: String,
    /// Session TTL. A holder that disappears blocks the other contenders for this long.
    pub ttl: Duration,
    /// How long the place of a holder stays taken after its session has ended. `None` means the servers' default.
    pub lock_delay: Option<Duration>,
    /// Number of consecutive watch failures, one second apart, that are tolerated before a held lock counts as lost.
    pub monitor_retries: u32,
    /// The node of the session, which then depends on none of its checks and has no lock delay. For holders that fence
    /// their writes with the session. `None` means the agent's node.
    pub fenced_on_node: Option<String>,
}

impl LockSettings {
    /// Returns the default settings for a mutex.
    pub fn new(prefix: impl Into<String>) -> Self {
        Self {
            prefix: prefix.into(),
            holders_max: 1,
            name: "Consul API Lock".to_owned(),
            ttl: Duration::from_secs(15),
            lock_delay: None,
            monitor_retries: 3,
            fenced_on_node: None,
        }
    }
}

/// An error from a lock operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// The agent was unreachable or rejected the request.
    #[error(transparent)]
    Client(#[from] Error),
    /// The key is in use for another purpose. Choose a different prefix.
    #[error("existing key does not match lock use: {0}")]
    Conflict(String),
    /// The semaphore already exists with a different holder limit.
    #[error("semaphore limit conflict (lock: {found}, local: {wanted})")]
    Limit {
        /// The existing limit.
        found: usize,
        /// The requested limit.
        wanted: usize,
    },
    /// The session ended or could not be renewed while waiting for the lock. Retry with a new lock.
    #[error("{0}; try again")]
    SessionEnded(String),
    /// The lock was no longer held at release.
    #[error("lock not held")]
    NotHeld,
}

/// Watches a lock's keys until the lock is lost or the watch fails. Returns the reason, which is `gone` if it was lost.
async fn watch_until_lost<T>(
    watch: impl Fn() -> Watch<T>,
    retries: u32,
    holds: impl Fn(&T) -> bool,
    gone: &str,
) -> String
where
    T: DeserializeOwned + Send + 'static,
{
    let mut changes = watch();
    let mut failures = 0;
    while let Some(change) = changes.next().await {
        match change {
            Ok(response) if holds(&response.value) => failures = 0,
            Ok(_) => return gone.to_owned(),
            Err(error) if failures >= retries => return format!("failed to watch the lock: {error}"),
            Err(_) => {
                failures += 1;
                tokio::time::sleep(RETRY_PAUSE).await;
                // A new watch reports its first response even if nothing has changed, which resets the count.
                changes = watch();
            }
        }
    }
    "failed to watch the lock".to_owned()
}

/// A distributed lock.
#[derive(Debug)]
pub struct DistributedLock {
    client: Client,
    lease: SessionLease,
    kind: LockKind,
    monitor_retries: u32,
}

#[derive(Debug)]
enum LockKind {
    Mutex(KvMutex),
    Semaphore(KvSemaphore),
}

impl DistributedLock {
    /// Creates the session that will hold the lock. Finish with [`DistributedLock::release`] or
    /// [`DistributedLock::stop_waiting`]. If the lock is only dropped, its session expires after the TTL.
    pub async fn prepare(client: Client, settings: LockSettings) -> Result<Self, LockError> {
        let session = NewSession {
            name: settings.name,
            ttl: Some(settings.ttl),
            // Each semaphore contender has its own key, which must not outlive the session.
            deletes_keys: settings.holders_max > 1,
            node_checks: settings.fenced_on_node.is_some().then(Vec::new),
            lock_delay: settings.fenced_on_node.is_some().then_some(Duration::ZERO).or(settings.lock_delay),
            node: settings.fenced_on_node.unwrap_or_default(),
        };
        let lease = SessionLease::create(&client, &session, settings.ttl).await?;
        let prefix = settings.prefix.trim_end_matches('/');
        let kind = match settings.holders_max {
            0 | 1 => LockKind::Mutex(KvMutex::new(format!("{prefix}/{LOCK_KEY_NAME}"))),
            several => LockKind::Semaphore(KvSemaphore::new(prefix, several)),
        };
        Ok(Self { client, lease, kind, monitor_retries: settings.monitor_retries })
    }

    /// Returns the ID of the lock's session.
    pub fn session_id(&self) -> &str {
        self.lease.id()
    }

    /// Waits until the lock is acquired. Tolerates an agent or server outage for as long as the session survives.
    pub async fn acquire(&mut self) -> Result<(), LockError> {
        let session = self.lease.id().to_owned();
        let acquired = async {
            loop {
                let attempt = match &self.kind {
                    LockKind::Mutex(mutex) => mutex.acquire(&self.client, &session).await,
                    LockKind::Semaphore(semaphore) => semaphore.acquire(&self.client, &session).await,
                };
                // Retrying is safe even after an unknown outcome, because each attempt first reads the current holder.
                if !matches!(attempt, Err(LockError::Client(Error::Unavailable { .. } | Error::OutcomeUnknown(_)))) {
                    return attempt;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            acquired = acquired => acquired,
            reason = self.lease.renew_until_lost(&self.client) => Err(LockError::SessionEnded(reason)),
        }
    }

    /// Holds the lock and returns the reason as soon as it is lost. The future may be dropped and the call repeated.
    pub async fn wait_until_lost(&mut self) -> String {
        let session = self.lease.id().to_owned();
        let lost = async {
            match &self.kind {
                LockKind::Mutex(mutex) => mutex.wait_until_lost(&self.client, &session, self.monitor_retries).await,
                LockKind::Semaphore(semaphore) => {
                    semaphore.wait_until_lost(&self.client, &session, self.monitor_retries).await
                }
            }
        };
        tokio::select! {
            reason = lost => reason,
            reason = self.lease.renew_until_lost(&self.client) => reason,
        }
    }

    /// Releases the lock so that others can acquire it immediately, destroys the session, and deletes unused keys.
    pub async fn release(self) -> Result<(), LockError> {
        let session = self.lease.id();
        let released = match &self.kind {
            LockKind::Mutex(mutex) => mutex.release(&self.client, session).await,
            LockKind::Semaphore(semaphore) => semaphore.release(&self.client, session).await,
        };
        let ended = self.client.destroy_session(session).await;
        released?;
        Ok(ended?)
    }

    /// Stops waiting for the lock and destroys the session.
    pub async fn stop_waiting(self) -> Result<(), LockError> {
        if let LockKind::Semaphore(semaphore) = &self.kind {
            semaphore.delete_contender(&self.client, self.lease.id()).await?;
        }
        Ok(self.client.destroy_session(self.lease.id()).await?)
    }
}
