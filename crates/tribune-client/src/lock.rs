//! Distributed locks: mutexes and semaphores. The keys, flags and contents are those of Consul's own tools, so that
//! both exclude each other.
//!
//! A lock is held by a session with a time to live, which is renewed while the lock is waited for and held.
//! Nothing runs in the background: [`DistributedLock::acquire`] and [`DistributedLock::wait_until_lost`] renew while they are polled.
//! So a holder polls [`DistributedLock::wait_until_lost`] beside its work, and a holder that hangs loses the lock.
//!
//! ```no_run
//! # async fn run(client: tribune_client::Client) -> Result<(), tribune_client::lock::LockError> {
//! use tribune_client::lock::{DistributedLock, LockSettings};
//!
//! let mut lock = DistributedLock::prepare(client, LockSettings::new("service/backup")).await?;
//! lock.acquire().await?;
//! tokio::select! {
//!     () = do_the_work() => lock.release().await?,
//!     why = lock.wait_until_lost() => eprintln!("stop at once: {why}"),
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

/// Time between attempts to watch a held lock, or to acquire a free key that is still in the lock delay after its last
/// holder failed. No read shows when that delay ends.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Settings of a lock.
#[derive(Debug, Clone)]
pub struct LockSettings {
    /// The lock keeps its keys under this prefix.
    pub prefix: String,
    /// How many may hold it at once; with 1 it is a mutex, with more a semaphore.
    pub holders_max: usize,
    /// Name of the session, for people.
    pub name: String,
    /// Time to live of the session: for so long a holder that vanishes keeps the others waiting.
    pub ttl: Duration,
    /// How often in a row, a second apart, watching a held lock may fail before it counts as lost.
    pub monitor_retries: u32,
}

impl LockSettings {
    /// A lock for one holder.
    pub fn new(prefix: impl Into<String>) -> Self {
        Self {
            prefix: prefix.into(),
            holders_max: 1,
            name: "Consul API Lock".to_owned(),
            ttl: Duration::from_secs(15),
            monitor_retries: 3,
        }
    }
}

/// What can go wrong with a lock.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// The agent could not be asked, or refused.
    #[error(transparent)]
    Client(#[from] Error),
    /// Somebody uses the key for something else. Choose another prefix.
    #[error("existing key does not match lock use: {0}")]
    Conflict(String),
    /// Others use the semaphore with another number of holders.
    #[error("semaphore limit conflict (lock: {found}, local: {wanted})")]
    Limit {
        /// The number that is agreed upon.
        found: usize,
        /// The number that was asked for.
        wanted: usize,
    },
    /// The session has ended while the lock was waited for, or could not be renewed. Begin again.
    #[error("{0}; begin again")]
    SessionEnded(String),
    /// The lock was no longer held when it was to be released.
    #[error("lock not held")]
    NotHeld,
}

/// Watches the keys of a lock until it is not held any more, or until they cannot be watched. Returns the reason, which
/// is `gone` in the first case.
async fn watch_until_lost<T>(
    watch: impl Fn() -> Watch<T>,
    retries: u32,
    holds: impl Fn(&T) -> bool,
    gone: &str,
) -> String
where
    T: DeserializeOwned + Send + 'static,
{
    let (mut changes, mut failures) = (watch(), 0);
    while let Some(change) = changes.next().await {
        match change {
            Ok(answer) if holds(&answer.value) => failures = 0,
            Ok(_) => return gone.to_owned(),
            Err(error) if failures >= retries => return format!("the lock cannot be watched: {error}"),
            Err(_) => {
                failures += 1;
                tokio::time::sleep(RETRY_PAUSE).await;
                // A new watch reports its first response even if nothing has changed, which resets the count.
                changes = watch();
            }
        }
    }
    "the lock cannot be watched".to_owned()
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
    /// Creates the session that will hold the lock. End with [`DistributedLock::release`] or [`DistributedLock::stop_waiting`];
    /// the session of a lock that is only dropped expires after its time to live.
    pub async fn prepare(client: Client, settings: LockSettings) -> Result<Self, LockError> {
        let session = NewSession {
            name: settings.name,
            ttl: Some(settings.ttl),
            // Those who wait for a semaphore have a key each, of which nothing is to stay.
            deletes_keys: settings.holders_max > 1,
            ..NewSession::default()
        };
        let lease = SessionLease::create(&client, &session, settings.ttl).await?;
        let prefix = settings.prefix.trim_end_matches('/');
        let kind = match settings.holders_max {
            0 | 1 => LockKind::Mutex(KvMutex::new(format!("{prefix}/{LOCK_KEY_NAME}"))),
            several => LockKind::Semaphore(KvSemaphore::new(prefix, several)),
        };
        Ok(Self { client, lease, kind, monitor_retries: settings.monitor_retries })
    }

    /// The session that holds the lock.
    pub fn session_id(&self) -> &str {
        self.lease.id()
    }

    /// Waits until the lock is held. Outlasts an outage of the agent or its servers for as long as the session does.
    pub async fn acquire(&mut self) -> Result<(), LockError> {
        let session = self.lease.id().to_owned();
        let acquired = async {
            loop {
                let attempt = match &self.kind {
                    LockKind::Mutex(mutex) => mutex.acquire(&self.client, &session).await,
                    LockKind::Semaphore(semaphore) => semaphore.acquire(&self.client, &session).await,
                };
                // Repeating is safe after an unknown outcome too: an attempt first reads who holds the lock.
                if !matches!(attempt, Err(LockError::Client(Error::Unavailable { .. } | Error::OutcomeUnknown(_)))) {
                    return attempt;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            acquired = acquired => acquired,
            why = self.lease.renew_until_lost(&self.client) => Err(LockError::SessionEnded(why)),
        }
    }

    /// Keeps the lock, and returns the reason as soon as it is lost. May be dropped and called again.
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
            why = lost => why,
            why = self.lease.renew_until_lost(&self.client) => why,
        }
    }

    /// Releases the lock, so that others can acquire it at once, and ends the session. Keys that nobody needs any more
    /// are removed.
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

    /// Stops waiting for the lock and ends the session.
    pub async fn stop_waiting(self) -> Result<(), LockError> {
        if let LockKind::Semaphore(semaphore) = &self.kind {
            semaphore.delete_contender(&self.client, self.lease.id()).await?;
        }
        Ok(self.client.destroy_session(self.lease.id()).await?)
    }
}
