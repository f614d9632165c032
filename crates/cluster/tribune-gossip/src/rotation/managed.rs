//! A managed keyring, which the pool's owner fetches from a source that knows who may have it.
//!
//! Gossip then only hints that a fetch is due. Anybody can cause a hint, so the owner must limit its rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{MutexGuard, Notify};
use tokio::time::timeout;
use tracing::{info, warn};

use crate::keyring::{Keyring, fingerprint};
use crate::member::GossipMember;
use crate::pool::{GossipPool, PoolShared};
use crate::wire::{GossipRequest, GossipResponse};

/// How long a member has to fetch an announced keyring.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the announcer waits for that member's response.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The exclusive right to change this node's keyring.
pub struct KeyringGuard<'a> {
    shared: &'a PoolShared,
    _lock: MutexGuard<'a, ()>,
}

/// The signals between a pool and the owner of its keyring.
#[derive(Default)]
pub(crate) struct KeyringSignals {
    is_managed: AtomicBool,
    announced: Notify,
    pub(crate) mismatched: Notify,
    replaced: Notify,
}

impl KeyringSignals {
    pub(super) fn is_managed(&self) -> bool {
        self.is_managed.load(Ordering::Acquire)
    }
}

impl GossipPool {
    /// Leaves it to the caller to keep the keyring current. This node no longer exchanges an old key for a newer one.
    pub fn manage_keyring(&self) {
        self.shared.keyring_signals.is_managed.store(true, Ordering::Release);
    }

    /// Returns this node's keys, or `None` if gossip is not encrypted.
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        self.shared.stream_client.crypto.keyring()
    }

    /// Locks the keyring. Do so before fetching its replacement, so that a late response undoes no later change.
    pub async fn lock_keyring(&self) -> KeyringGuard<'_> {
        KeyringGuard { shared: &self.shared, _lock: self.shared.keyring_change.lock().await }
    }

    /// Sends the fingerprint of this node's keyring to a member, and waits until that has the same keys.
    pub async fn announce_keyring(&self, member: &GossipMember) -> Result<(), String> {
        let request = GossipRequest::AnnounceKeyring { fingerprint: self.keyring_fingerprint() };
        self.shared.stream_client.send_request(member.address, &request, ANNOUNCEMENT_TIMEOUT).await.map(drop)
    }

    /// Waits until a member has announced another keyring since this last returned. For a single caller.
    pub async fn keyring_announced(&self) {
        self.shared.keyring_signals.announced.notified().await;
    }

    /// Waits until a peer has used another primary key since this last returned. For a single caller.
    pub async fn keyring_mismatched(&self) {
        self.shared.keyring_signals.mismatched.notified().await;
    }

    pub(crate) async fn handle_keyring_announcement(&self, announced: &str) -> GossipResponse {
        let signals = &self.shared.keyring_signals;
        if !signals.is_managed() {
            return GossipResponse::Refused("this agent is not an enrolled host".into());
        }
        let adoption = async {
            loop {
                let replaced = signals.replaced.notified();
                if self.keyring_fingerprint() == announced {
                    return;
                }
                signals.announced.notify_one();
                replaced.await;
            }
        };
        match timeout(ADOPTION_TIMEOUT, adoption).await {
            Ok(()) => GossipResponse::Noted,
            Err(_) => GossipResponse::Refused("failed to fetch the keys from a server; see this agent's log".into()),
        }
    }

    fn keyring_fingerprint(&self) -> String {
        self.keyring().map(|keyring| fingerprint(&keyring.keys().collect::<String>())).unwrap_or_default()
    }
}

impl KeyringGuard<'_> {
    /// Replaces all keys. Returns `false` if they could not be saved. They are used even then, because a full disk must
    /// not cut this node off.
    pub async fn replace(self, keyring: Keyring) -> bool {
        let saved = self.shared.save_keyring(&keyring).await;
        if let Err(error) = &saved {
            warn!(%error, "failed to persist the new gossip keys; they will be lost on restart");
        }
        info!(primary = %fingerprint(keyring.primary()), keys = keyring.keys().count(), "replaced the gossip keys");
        self.shared.stream_client.crypto.set_keyring(keyring);
        self.shared.keyring_signals.replaced.notify_waiters();
        saved.is_ok()
    }
}
