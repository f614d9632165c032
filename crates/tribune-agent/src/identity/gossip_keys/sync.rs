//! Keeps the keyring of an enrolled host equal to the leader's (see `rotation.rs`). The same call tells the host who its
//! servers are, and whether it is still enrolled.
//!
//! The host makes it at startup, when the leader announces a change, and when gossip suggests that it has missed one.
//! While it is enrolled and gossip agrees with the last response, it makes no calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{OptionFuture, join_all};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tribune_api::manual::manual_section;
use tribune_core::acl::TokenSecret;
use tribune_gossip::{Keyring, MemberStatus};
use tribune_rpc::NodeCall;

use super::keyring_follower::{FETCH_PAUSE_MIN, KeyringFetchCause, KeyringFollower, KeyringPhase};
use super::rotation::{GossipKeyRotation, GossipKeysRequest, GossipKeysResponse};
use super::server_finder::{LiveServer, ServerFinder};
use crate::config::settings::JoinSettings;
use crate::host_port::resolve_configured;
use crate::identity::credential_client::CredentialClient;

/// Interval between comparisons of the confirmed servers with those in gossip.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a join may delay the next fetch. It continues in the background.
const JOIN_WAIT: Duration = Duration::from_millis(500);

/// One host's copy of the leader's keyring.
pub(crate) struct KeyringSync {
    pub(crate) client: CredentialClient,
    pub(crate) joining: JoinSettings,
    /// The port of the entries in `retry_join` that have none.
    pub(crate) default_port: u16,
    /// `None` on a client host.
    pub(crate) rotation: Option<Arc<GossipKeyRotation>>,
    pub(crate) leave_requested: CancellationToken,
}

impl KeyringSync {
    /// Follows the leader's keyring, and rotates it as the leader. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        self.client.pool.manage_keyring();
        let rotating = OptionFuture::from(self.rotation.as_deref().map(GossipKeyRotation::run));
        tokio::join!(rotating, self.follow_keyring(), Box::pin(self.look_for_rebuild()));
    }

    /// Fetches the keys from the hosts at `addresses`, which an operator has failed to join with the present ones.
    pub(crate) async fn fetch_keyring_from(&self, addresses: &[SocketAddr]) -> anyhow::Result<()> {
        self.client.known.guess(addresses);
        // The servers that this host knows may be lost ones that have returned, and would respond too.
        Box::pin(self.fetch_keyring(self.client.known.guesses())).await
    }

    /// Asks the servers that only `retry_join` names. The datacenter may have been rebuilt there while this host was off,
    /// and its lost servers may be running again, so a response from the known ones proves nothing.
    async fn look_for_rebuild(&self) {
        let known = self.client.known.addresses();
        if known.is_empty() {
            return;
        }
        self.search_servers().await;
        let mut unknown = self.client.known.guesses();
        unknown.retain(|guess| known.iter().all(|address| address.ip() != guess.ip()));
        if !unknown.is_empty() {
            let result = self.fetch_keyring(unknown).await;
            debug!(?result, "asked the addresses in retry_join that are not those of known servers");
        }
    }

    async fn follow_keyring(&self) {
        let pool = &self.client.pool;
        let mut follower = KeyringFollower::new(Instant::now());
        let mut finder = ServerFinder::new(self.joining.retry_interval);
        loop {
            let before = pool.keyring();
            finder.note_fetch(self.live_servers());
            match Box::pin(self.fetch_keyring(Vec::new())).await {
                Ok(()) => follower.note_success(),
                Err(error) => {
                    report_failure(&error, follower.note_failure());
                    if finder.may_search(Instant::now()) {
                        self.search_servers().await;
                        finder.note_search(Instant::now());
                    }
                }
            }
            let after = pool.keyring();
            if after != before {
                let key_count = after.as_ref().map_or(0, |keyring| keyring.keys().count());
                follower.note_new_keyring(key_count, Instant::now());
            }

            sleep(FETCH_PAUSE_MIN).await;
            let pause = follower.next_pause();
            let cause = match follower.phase(Instant::now()) {
                KeyringPhase::Retrying { early_from } => self.wait_for_retry(pause, early_from).await,
                KeyringPhase::Settled | KeyringPhase::JustRotated => {
                    self.wait_for_change(pause, &follower, &mut finder).await
                }
            };
            follower.note_cause(cause, Instant::now());
        }
    }

    /// Waits after a fetch that has failed.
    async fn wait_for_retry(&self, pause: Duration, early_from: Instant) -> KeyringFetchCause {
        let pool = &self.client.pool;
        // A message with an unknown key during an outage may come from a restored server, which already probes this
        // host.
        let unknown_key = async {
            sleep_until(early_from).await;
            pool.keyring_mismatched().await;
        };
        tokio::select! {
            () = pool.keyring_announced() => KeyringFetchCause::Announced,
            () = unknown_key => {
                debug!("fetching the gossip keys early, because a member uses another key");
                KeyringFetchCause::UnknownKey
            }
            () = sleep(pause) => KeyringFetchCause::Due,
        }
    }

    /// Waits after a fetch that has succeeded.
    async fn wait_for_change(
        &self,
        pause: Duration,
        follower: &KeyringFollower,
        finder: &mut ServerFinder,
    ) -> KeyringFetchCause {
        let due = async {
            sleep(pause).await;
            self.wait_for_stale_keyring(follower, finder).await;
        };
        tokio::select! {
            () = self.client.pool.keyring_announced() => KeyringFetchCause::Announced,
            () = due => KeyringFetchCause::Due,
        }
    }

    /// Adds the addresses to which `retry_join` leads now. The servers may have moved.
    async fn search_servers(&self) {
        let entries = &self.joining.retry_join;
        let lookups = entries.iter().map(|entry| resolve_configured(entry, self.default_port));
        // The task that joins gossip reports the entries that do not resolve.
        let found: Vec<SocketAddr> = join_all(lookups).await.into_iter().flatten().flatten().collect();
        debug!(?found, "searching for the servers at the addresses in retry_join");
        self.client.known.guess(&found);
    }

    fn live_servers(&self) -> Vec<LiveServer> {
        let members = self.client.pool.members();
        let alive = members.servers().iter().filter(|server| server.status == MemberStatus::Alive);
        alive
            .map(|server| LiveServer { id: server.id.clone(), is_confirmed: self.client.known.has_confirmed(server) })
            .collect()
    }

    /// Waits for a sign that the keys or the confirmed servers are out of date.
    async fn wait_for_stale_keyring(&self, follower: &KeyringFollower, finder: &mut ServerFinder) {
        loop {
            if timeout(CHECK_INTERVAL, self.client.pool.keyring_mismatched()).await.is_ok() {
                if follower.phase(Instant::now()) != KeyringPhase::JustRotated {
                    debug!("fetching the gossip keys, because a member uses another key");
                    return;
                }
                debug!("not fetching the gossip keys after a mismatch, because they have just been rotated");
                sleep(CHECK_INTERVAL).await;
            }
            let doubt = finder.compare(self.live_servers());
            let has_moved = self.client.gossiped_servers().iter().any(|it| !self.client.known.addresses().contains(it));
            if doubt.is_some() || has_moved {
                debug!(?doubt, has_moved, "fetching the servers, because gossip disagrees with the confirmed ones");
                return;
            }
            let is_cut_off = |it: &GossipKeyRotation| it.is_due() || !it.server.replica.leader_status().known_leader;
            if self.rotation.as_deref().is_some_and(is_cut_off) {
                debug!("fetching the gossip keys, because a rotation is due or this server has no leader");
                return;
            }
        }
    }

    /// Fetches the keys and the servers, and joins those unless gossip already has one of them. The `preferred` addresses
    /// are called first.
    async fn fetch_keyring(&self, preferred: Vec<SocketAddr>) -> anyhow::Result<()> {
        let pool = &self.client.pool;
        let guard = pool.lock_keyring().await;
        let (Some(servers), Some(previous)) = (self.keyring_sources(), pool.keyring()) else {
            // An earlier refusal, such as by the lost servers of a rebuilt datacenter, must not outlast this term.
            self.client.has_lost_name.send_replace(false);
            self.pass_on_verdict();
            return Ok(());
        };
        let body = rmp_serde::to_vec_named(&GossipKeysRequest { forwarded_for: None })?;
        let response =
            self.client.call([preferred, servers].concat(), NodeCall::GossipKeys, &TokenSecret::ANONYMOUS, body).await;
        self.pass_on_verdict();
        let response: GossipKeysResponse = response?;
        ensure!(
            !self.client.known.are_abandoned(&response.servers, response.time),
            "only servers from before the datacenter was rebuilt respond, at {:?}; start the new ones, or see {}",
            response.gossip_addresses,
            manual_section("Going back to the lost servers")
        );
        if let Some(time) = response.time {
            tribune_clock::follow_servers(time);
        }

        let keyring = Keyring::from_keys(response.keys.iter().map(String::as_str))?;
        let was_cut_off = !previous.contains(keyring.primary()) || !keyring.contains(previous.primary());
        let is_saved = keyring == *previous || guard.replace(keyring).await;
        if is_saved && let Some(rotation) = &self.rotation {
            rotation.record_rotation(response.rotated_after).await;
        }
        self.client.known.confirm(response.servers).await;
        let own_id = self.rotation.as_ref().map(|rotation| &rotation.server.own_info.id);
        let sees_server = self.live_servers().iter().any(|server| server.is_confirmed && Some(&server.id) != own_id);
        if (was_cut_off || !sees_server) && !self.leave_requested.is_cancelled() {
            debug!(was_cut_off, "joining the servers because their gossip key or their addresses have changed");
            let _elapsed = timeout(JOIN_WAIT, pool.join(&response.gossip_addresses)).await;
        }
        Ok(())
    }

    /// Keeps a server that is no longer enrolled from serving its outdated state.
    fn pass_on_verdict(&self) {
        if let Some(rotation) = &self.rotation {
            rotation.server.replica.set_dismissed(*self.client.has_lost_name.borrow());
        }
    }

    /// Returns the servers to call, or `None` if this node is the leader.
    fn keyring_sources(&self) -> Option<Vec<SocketAddr>> {
        let Some(rotation) = &self.rotation else { return Some(self.client.candidates()) };
        let cluster = rotation.server.replica.cluster();
        if cluster.is_leader && rotation.server.replica.leader_status().known_leader {
            return None;
        }
        let in_raft = cluster.leader.iter().chain(cluster.servers.iter().map(|member| &member.server));
        let mut addresses = Vec::new();
        for address in in_raft.map(|info| info.address).chain(self.client.candidates()) {
            if address != rotation.server.own_info.address && !addresses.contains(&address) {
                addresses.push(address);
            }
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
