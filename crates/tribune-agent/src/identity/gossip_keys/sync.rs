//! Keeps the keyring of an enrolled host equal to the leader's (see `rotation.rs`).
//!
//! The host fetches it at startup, when the leader announces a change, and when gossip suggests that it has missed one.
//! While nothing changes, it makes no calls.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tribune_core::Backoff;
use tribune_gossip::Keyring;
use tribune_rpc::NodeCall;

use super::rotation::{GossipKeyRotation, GossipKeysRequest, GossipKeysResponse};
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::AgentTokenPurpose;
use crate::identity::credential_client::CredentialClient;

/// Minimum time between two fetches, because any member can send an announcement.
const FETCH_PAUSE_MIN: Duration = Duration::from_millis(250);

/// Limit of the backoff between fetches that change nothing, such as those that a host with an old key causes.
const FETCH_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Interval between comparisons of the remembered servers with those in gossip.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a join may delay the next fetch. It continues in the background.
const JOIN_WAIT: Duration = Duration::from_millis(500);

/// One host's copy of the leader's keyring.
pub(crate) struct KeyringSync<'a> {
    pub(crate) client: CredentialClient,
    pub(crate) tokens: &'a AgentTokenStore,
    /// `None` on a client host.
    pub(crate) rotation: Option<&'a GossipKeyRotation>,
    pub(crate) leave_requested: &'a CancellationToken,
}

impl KeyringSync<'_> {
    /// Follows the leader's keyring, and rotates it as the leader. Never returns.
    pub(crate) async fn run(&self) {
        self.client.pool.manage_keyring();
        let rotating = OptionFuture::from(self.rotation.map(GossipKeyRotation::run));
        tokio::join!(rotating, self.follow_keyring());
    }

    async fn follow_keyring(&self) {
        let pool = &self.client.pool;
        let mut backoff = Backoff::new(FETCH_PAUSE_MIN, FETCH_PAUSE_MAX);
        let mut failures = 0_u32;
        loop {
            let before = pool.keyring();
            match Box::pin(self.fetch_keyring()).await {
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
                    self.wait_for_stale_keyring().await;
                }
            };
            tokio::select! {
                () = pool.keyring_announced() => backoff.reset(),
                () = due => {}
            }
        }
    }

    /// Waits for a sign that the keys or the remembered servers are out of date.
    async fn wait_for_stale_keyring(&self) {
        while timeout(CHECK_INTERVAL, self.client.pool.keyring_mismatched()).await.is_err() {
            let remembered = self.client.remembered.addresses();
            let gossiped = self.client.gossiped_servers();
            let has_new_server = gossiped.iter().any(|server| !remembered.contains(server));
            if gossiped.is_empty() || has_new_server || self.rotation.is_some_and(GossipKeyRotation::is_due) {
                return;
            }
        }
    }

    async fn fetch_keyring(&self) -> anyhow::Result<()> {
        let pool = &self.client.pool;
        let guard = pool.lock_keyring().await;
        let (Some(servers), Some(previous)) = (self.keyring_sources(), pool.keyring()) else { return Ok(()) };
        let token = self.tokens.load().for_use(AgentTokenPurpose::Agent);
        let body = rmp_serde::to_vec_named(&GossipKeysRequest { is_forwarded: false })?;
        let response: GossipKeysResponse = self.client.call(servers, NodeCall::GossipKeys, &token, body).await?;

        let keyring = Keyring::from_keys(response.keys.iter().map(String::as_str))?;
        let was_cut_off = !previous.contains(keyring.primary()) || !keyring.contains(previous.primary());
        let is_saved = keyring == *previous || guard.replace(keyring).await;
        if is_saved && let Some(rotation) = self.rotation {
            rotation.record_rotation(response.rotated_after).await;
        }
        let sees_server = self.client.gossiped_servers().iter().any(|server| response.rpc_addresses.contains(server));
        self.client.remembered.replace(response.rpc_addresses).await;
        if (was_cut_off || !sees_server) && !self.leave_requested.is_cancelled() {
            debug!(was_cut_off, "joining the servers because their gossip key or their addresses have changed");
            let _elapsed = timeout(JOIN_WAIT, pool.join(&response.gossip_addresses)).await;
        }
        Ok(())
    }

    /// Returns the servers to call, or `None` if this node is the leader.
    fn keyring_sources(&self) -> Option<Vec<SocketAddr>> {
        let Some(rotation) = self.rotation else { return Some(self.client.candidates()) };
        let cluster = rotation.server.replica.cluster();
        if cluster.is_leader {
            return None;
        }

        // A server's token goes to no address from gossip, where a departed server could ask for it.
        let in_raft = cluster.leader.iter().chain(cluster.servers.iter().map(|member| &member.server));
        let mut addresses: Vec<SocketAddr> = in_raft.map(|info| info.address).collect();
        if addresses.is_empty() {
            addresses = self.client.remembered.addresses();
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
