//! Confirmation of keyring operations by a server whose certificate the member has verified.
//!
//! ```text
//!  server ── "I have an operation", over gossip ──────────▶ member
//!  server ◀─ "which one? these are my keys", over TLS ───── member    applies what the server returns
//! ```
//!
//! Every host has the gossip key, so a gossip message neither changes a keyring nor contains a key. A member that
//! missed a rotation fetches the new keys from a server in the same way.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::crypto::EncryptionStage;
use crate::keyring::Keyring;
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
pub(crate) struct SentKeyringOperation {
    operation: GossipKeyringOperation,
    /// The member's keys when it fetched the operation.
    member_keyring: Option<Keyring>,
}

/// A request from a member to the servers. Encrypted like gossip, which proves that the member has a valid key.
#[derive(Serialize, Deserialize)]
enum KeyringServerRequest {
    /// Returns the operation, only on the server that sent it and is still awaiting its outcome.
    Confirm { member: String, challenge: u128, known: Vec<String> },
    /// Returns the keyring if its primary key is not in `known`, so that a server that lags in a rotation never reverts
    /// a member to an older key.
    NewerKeys { known: Vec<String> },
}

/// Keeps an operation confirmable until it is dropped.
pub(super) struct ConfirmableOperation<'a> {
    shared: &'a PoolShared,
    member_and_challenge: (String, u128),
}

impl<'a> ConfirmableOperation<'a> {
    pub(super) fn new(
        shared: &'a PoolShared,
        member: &str,
        challenge: u128,
        operation: GossipKeyringOperation,
    ) -> Self {
        let member_and_challenge = (member.to_owned(), challenge);
        let sent = SentKeyringOperation { operation, member_keyring: None };
        shared.sent_keyring_operations.lock().insert(member_and_challenge.clone(), sent);
        Self { shared, member_and_challenge }
    }

    pub(super) fn member_keyring(&self) -> Option<Keyring> {
        self.shared.sent_keyring_operations.lock().get(&self.member_and_challenge)?.member_keyring.clone()
    }
}

impl Drop for ConfirmableOperation<'_> {
    fn drop(&mut self) {
        self.shared.sent_keyring_operations.lock().remove(&self.member_and_challenge);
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
            KeyringServerRequest::Confirm { member, challenge, known } => {
                let mut operations = self.shared.sent_keyring_operations.lock();
                let sent = operations.get_mut(&(member, challenge)).ok_or("this server did not send the operation")?;
                sent.member_keyring = Keyring::from_keys(known.iter().map(String::as_str)).ok();
                Ok(encode_message(&sent.operation))
            }
            KeyringServerRequest::NewerKeys { .. } if self.shared.keyring_signals.is_managed() => {
                Err("only enrolled hosts get the keys of this datacenter".to_owned())
            }
            KeyringServerRequest::NewerKeys { known } => {
                if known.iter().any(|key| key == keyring.primary()) {
                    Err("this server has no newer primary key".to_owned())
                } else {
                    Ok(encode_message(&keyring.keys().collect::<Vec<_>>()))
                }
            }
        }
    }
}

impl PoolShared {
    /// Returns the operation that a server has sent for this challenge. Without TLS, the `gossiped` one is trusted.
    pub(super) async fn confirm_keyring_operation(
        &self,
        challenge: u128,
        gossiped: Option<GossipKeyringOperation>,
    ) -> Result<GossipKeyringOperation, String> {
        let Some(servers) = &self.keyring_servers else {
            return gossiped.ok_or_else(|| "the servers send keys only over TLS; set ca_file on this agent".to_owned());
        };
        let keyring = self.stream_client.crypto.keyring().ok_or("encryption is not enabled on this agent")?;
        let known = keyring.keys().map(str::to_owned).collect();
        let request = KeyringServerRequest::Confirm { member: self.name.clone(), challenge, known };
        let reason = match self.call_servers(&**servers, &request).await {
            Ok(response) => {
                return decode_message(&response).ok_or_else(|| "failed to decode the operation".to_owned());
            }
            Err(reason) => reason,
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
        if self.keyring_servers.is_some() {
            return Some(Vec::new());
        }
        Some(keyring.keys().map(str::to_owned).collect())
    }

    /// Handles a peer's report that the keys were rotated. The offered keys are trusted only if servers cannot be
    /// verified.
    pub(crate) async fn catch_up_keyring(&self, offered: &[String]) {
        // Anyone could have sent the report if it answers a plaintext request.
        if self.stream_client.crypto.stage == EncryptionStage::SendsPlaintext {
            return;
        }

        if self.keyring_signals.is_managed() {
            self.keyring_signals.mismatched.notify_one();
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
