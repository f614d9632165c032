//! Keeps the keyring of an enrolled host equal to the leader's (see `server/gossip_keys.rs`).
//!
//! The host fetches it at startup, when the leader announces a change, and when gossip suggests that it has missed one.
//! While nothing changes, it makes no calls.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};
use tribune_core::Backoff;
use tribune_gossip::Keyring;
use tribune_rpc::NodeCall;

use super::{RunningNode, RunningRole};
use crate::config::settings::AgentTokenPurpose;
use crate::server::gossip_keys::{GossipKeyRotation, GossipKeysRequest, GossipKeysResponse};
use crate::tls::credential_client::CredentialClient;

/// Minimum time between two fetches, because any member can send an announcement.
const FETCH_PAUSE_MIN: Duration = Duration::from_millis(250);

/// Limit of the backoff between fetches that change nothing, such as those that a host with an old key causes.
const FETCH_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Interval between comparisons of the remembered servers with those in gossip.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a join may delay the next fetch. It continues in the background.
const JOIN_WAIT: Duration = Duration::from_millis(500);

impl RunningNode {
    /// Follows the leader's keyring, and rotates it as the leader. Returns only if that does not apply to this node.
    pub(crate) async fn maintain_keyring(&self) {
        let settings = self.settings.load_full();
        let rotation = self.key_rotation();
        if !self.parts.lan_pool.is_encrypted() || (rotation.is_none() && !settings.tls.awaits_certificate) {
            return;
        }

        // Only servers with the built-in CA report their addresses, at the latest with the first certificate.
        let client = self.parts.security.credential_client(&settings, &self.parts.lan_pool);
        while rotation.is_none() && client.remembered.addresses().is_empty() {
            sleep(CHECK_INTERVAL).await;
        }
        self.parts.lan_pool.manage_keyring();
        let rotating = OptionFuture::from(rotation.map(GossipKeyRotation::run));
        tokio::join!(rotating, self.follow_keyring(&client));
    }

    pub(super) fn key_rotation(&self) -> Option<&GossipKeyRotation> {
        match &self.parts.role {
            RunningRole::Server(server, _) => server.key_rotation.as_deref(),
            RunningRole::Client(_) => None,
        }
    }

    async fn follow_keyring(&self, client: &CredentialClient) {
        let pool = &self.parts.lan_pool;
        let mut backoff = Backoff::new(FETCH_PAUSE_MIN, FETCH_PAUSE_MAX);
        let mut failures = 0_u32;
        loop {
            let before = pool.keyring();
            match Box::pin(self.fetch_keyring(client)).await {
                Ok(()) => failures = 0,
                Err(error) => {
                    failures = failures.saturating_add(1);
                    report_failure(&error, failures);
                }
            }
            if pool.keyring() != before {
                backoff.reset();
            }

            sleep(FETCH_PAUSE_MIN).await;
            let pause = backoff.next_delay();
            let is_settled = failures == 0;
            let due = async {
                sleep(pause).await;
                if is_settled {
                    self.wait_for_stale_keyring(client).await;
                }
            };
            tokio::select! {
                () = pool.keyring_announced() => backoff.reset(),
                () = due => {}
            }
        }
    }

    /// Waits for a sign that the keys or the remembered servers are out of date.
    async fn wait_for_stale_keyring(&self, client: &CredentialClient) {
        while timeout(CHECK_INTERVAL, self.parts.lan_pool.keyring_mismatched()).await.is_err() {
            let remembered = client.remembered.addresses();
            let gossiped = client.gossiped_servers();
            let has_new_server = gossiped.iter().any(|server| !remembered.contains(server));
            if gossiped.is_empty() || has_new_server || self.key_rotation().is_some_and(GossipKeyRotation::is_due) {
                return;
            }
        }
    }

    async fn fetch_keyring(&self, client: &CredentialClient) -> anyhow::Result<()> {
        let pool = &self.parts.lan_pool;
        let guard = pool.lock_keyring().await;
        let (Some(servers), Some(previous)) = (self.keyring_sources(client), pool.keyring()) else { return Ok(()) };
        let token = self.parts.tokens.load().for_use(AgentTokenPurpose::Agent);
        let body = rmp_serde::to_vec_named(&GossipKeysRequest { is_forwarded: false })?;
        let response: GossipKeysResponse = client.call(servers, NodeCall::GossipKeys, &token, body).await?;

        let keyring = Keyring::from_keys(response.keys.iter().map(String::as_str))?;
        let was_cut_off = !previous.contains(keyring.primary()) || !keyring.contains(previous.primary());
        let is_saved = keyring == *previous || guard.replace(keyring).await;
        if is_saved && let Some(rotation) = self.key_rotation() {
            rotation.record_rotation(response.rotated_after).await;
        }
        let sees_server = client.gossiped_servers().iter().any(|server| response.rpc_addresses.contains(server));
        client.remembered.replace(response.rpc_addresses).await;
        if (was_cut_off || !sees_server) && !self.leave_requested.is_cancelled() {
            debug!(was_cut_off, "joining the servers because their gossip key or their addresses have changed");
            let _elapsed = timeout(JOIN_WAIT, pool.join(&response.gossip_addresses)).await;
        }
        Ok(())
    }

    /// Returns the servers to call, or `None` if this node is the leader.
    fn keyring_sources(&self, client: &CredentialClient) -> Option<Vec<SocketAddr>> {
        let RunningRole::Server(server, _) = &self.parts.role else { return Some(client.candidates()) };
        let cluster = server.replica.cluster();
        if cluster.is_leader {
            return None;
        }

        // A server's token goes to no address from gossip, where a departed server could ask for it.
        let in_raft = cluster.leader.iter().chain(cluster.servers.iter().map(|member| &member.server));
        let mut addresses: Vec<SocketAddr> = in_raft.map(|info| info.address).collect();
        if addresses.is_empty() {
            addresses = client.remembered.addresses();
        }
        Some(addresses)
    }
}

/// Warns once per outage, and not for the few failures that an election causes.
fn report_failure(error: &anyhow::Error, failures: u32) {
    const WARNED_AT: u32 = 6;
    let reason = format!("{error:#}");
    if failures == WARNED_AT {
        warn!(why = %reason, "failed to fetch the gossip keys from the servers; retrying");
    } else {
        debug!(why = %reason, failures, "failed to fetch the gossip keys from the servers");
    }
}
