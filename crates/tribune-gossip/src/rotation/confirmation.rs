//! Confirmation of keyring operations by a server whose certificate the member has verified.
//!
//! ```text
//!  server ── operation, over gossip ──────────────────────▶ member
//!  server ◀─ "did you send me this?", over TLS ──────────── member    applies it only once confirmed
//! ```
//!
//! Every host has the gossip key, so a gossip message alone never changes or reveals a keyring. A member that missed a
//! rotation fetches the new keys from a server in the same way.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::crypto::EncryptionStage;
use crate::member::GossipMember;
use crate::pool::{GossipPool, PoolShared};
use crate::wire::{GossipKeyringOperation, decode_message, encode_message};

/// Number of attempts to fetch newer keys after a hint. A member that has just started may not know any server yet.
const CATCH_UP_ATTEMPTS: usize = 5;

/// Delay before each attempt.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(500);

/// The servers of a datacenter, reached over connections that verify their certificates.
pub trait KeyringServers: Debug + Send + Sync + 'static {
    /// Sends a request to the servers among `members`, which pass it to [`GossipPool::handle_sealed_keyring_request`].
    /// Returns the first successful response, or the reason for a failure, within a few seconds.
    fn request<'a>(&'a self, members: &'a [GossipMember], request: Bytes) -> BoxFuture<'a, Result<Bytes, String>>;
}

/// An operation that a server has sent to one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SentKeyringOperation {
    pub(crate) member: String,
    pub(crate) challenge: u128,
    pub(crate) operation: GossipKeyringOperation,
}

/// A request from a member to the servers. Encrypted like gossip, which proves that the member has a valid key.
#[derive(Serialize, Deserialize)]
enum KeyringServerRequest {
    /// Succeeds only on the server that sent this operation and is still awaiting its outcome.
    Confirm(SentKeyringOperation),
    /// Returns the keyring if its primary key is not in `known`, so that a server that lags in a rotation never reverts
    /// a member to an older key.
    NewerKeys { known: Vec<String> },
}

/// Keeps an operation confirmable until it is dropped.
pub(super) struct ConfirmableOperation<'a> {
    shared: &'a PoolShared,
    sent: SentKeyringOperation,
}

impl<'a> ConfirmableOperation<'a> {
    pub(super) fn new(shared: &'a PoolShared, sent: SentKeyringOperation) -> Self {
        shared.sent_keyring_operations.lock().push(sent.clone());
        Self { shared, sent }
    }
}

impl Drop for ConfirmableOperation<'_> {
    fn drop(&mut self) {
        self.shared.sent_keyring_operations.lock().retain(|other| *other != self.sent);
    }
}

impl GossipPool {
    /// Handles, on a server, a request that a member sent through [`KeyringServers::request`]. The response may contain
    /// keys, so send it only over TLS.
    pub fn handle_sealed_keyring_request(&self, sealed: &[u8]) -> Result<Vec<u8>, String> {
        let crypto = &self.shared.stream_client.crypto;
        let keyring = crypto.keyring().ok_or("gossip is not encrypted on this server")?;
        let body = crypto.open_keyring_proof(sealed).map_err(|refusal| refusal.to_string())?;
        match decode_message(&body).ok_or("failed to decode the request")? {
            KeyringServerRequest::Confirm(sent) => {
                let is_sent = self.shared.sent_keyring_operations.lock().contains(&sent);
                if is_sent { Ok(Vec::new()) } else { Err("this server did not send the operation".to_owned()) }
            }
            KeyringServerRequest::NewerKeys { known } => match known.iter().any(|key| key == keyring.primary()) {
                true => Err("this server has no newer primary key".to_owned()),
                false => Ok(encode_message(&keyring.keys().collect::<Vec<_>>())),
            },
        }
    }
}

impl PoolShared {
    /// Fails unless a server confirms that it has sent this operation. Without TLS there is nothing to verify.
    pub(super) async fn confirm_keyring_operation(
        &self,
        challenge: u128,
        operation: &GossipKeyringOperation,
    ) -> Result<(), String> {
        let Some(servers) = &self.keyring_servers else { return Ok(()) };
        let sent = SentKeyringOperation { member: self.name.clone(), challenge, operation: operation.clone() };
        let Err(reason) = self.call_servers(&**servers, &KeyringServerRequest::Confirm(sent)).await else {
            return Ok(());
        };
        metrics::counter!("serf.keyring.refused", "network" => "lan").increment(1);
        let admitted = self.keyring_throttle.lock().admit((), Instant::now());
        if let Some(more) = admitted {
            warn!(%reason, more, "rejected a keyring operation that no server with a valid certificate confirmed");
        }
        Err(format!(
            "no server with a valid certificate confirmed the operation; check that this agent \
             reaches their server port: {reason}"
        ))
    }

    /// Returns the keys for a member whose push-pull was encrypted with an old key. If servers can be verified, the
    /// list is empty, which hints that the member should fetch the keys from them.
    pub(crate) fn keys_for_outdated_member(&self) -> Option<Vec<String>> {
        let keyring = self.stream_client.crypto.keyring()?;
        Some(keyring.keys().filter(|_| self.keyring_servers.is_none()).map(str::to_owned).collect())
    }

    /// Handles a peer's report that the keys were rotated. The offered keys are trusted only if servers cannot be
    /// verified.
    pub(crate) async fn catch_up_keyring(&self, offered: &[String]) {
        // Anyone could have sent the report if it answers a plaintext request.
        if self.stream_client.crypto.stage == EncryptionStage::SendsPlaintext {
            return;
        }

        let Some(servers) = &self.keyring_servers else { return self.adopt_keyring(offered).await };
        let Ok(_only_one) = self.keyring_catch_up.try_lock() else { return };
        for _ in 0..CATCH_UP_ATTEMPTS {
            sleep(CATCH_UP_PAUSE).await;
            let Some(keyring) = self.stream_client.crypto.keyring() else { return };
            let request = KeyringServerRequest::NewerKeys { known: keyring.keys().map(str::to_owned).collect() };
            match self.call_servers(&**servers, &request).await {
                Ok(keys) => return self.adopt_keyring(&decode_message::<Vec<String>>(&keys).unwrap_or_default()).await,
                Err(reason) => debug!(%reason, "no server returned newer gossip keys"),
            }
        }
    }

    async fn call_servers(
        &self,
        servers: &dyn KeyringServers,
        request: &KeyringServerRequest,
    ) -> Result<Bytes, String> {
        let sealed = self.stream_client.crypto.seal_keyring_proof(&encode_message(request));
        let members = self.members.load_full();
        let response = self.stop.run_until_cancelled(servers.request(members.servers(), sealed)).await;
        response.unwrap_or_else(|| Err("this agent is stopping".to_owned()))
    }
}
