//! Keeps the keyring of an enrolled host equal to the leader's (see `rotation.rs`). The same call tells the host who its
//! servers are, and whether it is still enrolled.
//!
//! The host makes it at startup, when the leader announces a change, and when gossip suggests that it has missed one.
//! While it is enrolled and gossip agrees with the last response, it makes no calls.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{OptionFuture, join_all};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tribune_api::manual::manual_section;
use tribune_core::Backoff;
use tribune_core::acl::TokenSecret;
use tribune_gossip::{Keyring, MemberStatus};
use tribune_rpc::NodeCall;

use super::rotation::{GossipKeyRotation, GossipKeysRequest, GossipKeysResponse};
use crate::config::settings::JoinSettings;
use crate::host_port::resolve_configured;
use crate::identity::credential_client::CredentialClient;

/// Minimum time between two fetches, because any member can send an announcement.
const FETCH_PAUSE_MIN: Duration = Duration::from_millis(250);

/// Limit of the backoff between fetches that change nothing, such as those that a host with an old key causes.
const FETCH_PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long messages that no key decrypts are attributed to the expelled host, once a rotation has ended. That host
/// still has the old key, and keeps sending to all members until it has marked them as failed.
const EXPELLED_HOST_GRACE: Duration = Duration::from_secs(15);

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
        let mut backoff = Backoff::new(FETCH_PAUSE_MIN, FETCH_PAUSE_MAX);
        let mut failures = 0_u32;
        let mut searched: Option<Instant> = None;
        let mut heeds_mismatch_from = Instant::now();
        let mut retries_early_from = Instant::now();
        loop {
            let before = pool.keyring();
            let live_servers = self.live_servers();
            match Box::pin(self.fetch_keyring(Vec::new())).await {
                Ok(()) => failures = 0,
                Err(error) => {
                    failures = failures.saturating_add(1);
                    report_failure(&error, failures);
                    // An entry may call a cloud provider, which must not happen more often than for gossip.
                    if searched.is_none_or(|at| at.elapsed() >= self.joining.retry_interval) {
                        self.search_servers().await;
                        searched = Some(Instant::now());
                    }
                }
            }
            if pool.keyring() != before {
                backoff.reset();
                let has_rotation_ended = pool.keyring().is_some_and(|keyring| keyring.keys().count() == 1);
                let grace = if has_rotation_ended { EXPELLED_HOST_GRACE } else { Duration::ZERO };
                heeds_mismatch_from = Instant::now() + grace;
            }

            sleep(FETCH_PAUSE_MIN).await;
            let pause = backoff.next_delay();
            let is_settled = failures == 0;
            let due = async {
                sleep(pause).await;
                if is_settled {
                    self.wait_for_stale_keyring(live_servers, heeds_mismatch_from).await;
                }
            };
            // A message with an unknown key during an outage may come from a restored server, which already probes this
            // host. Anybody can send one, so only one in each longest pause counts.
            let unknown_key = async move {
                sleep_until(retries_early_from).await;
                pool.keyring_mismatched().await;
            };
            tokio::select! {
                () = pool.keyring_announced() => backoff.reset(),
                () = unknown_key, if !is_settled => {
                    debug!("fetching the gossip keys early, because a member uses another key");
                    retries_early_from = Instant::now() + FETCH_PAUSE_MAX;
                }
                () = due => {}
            }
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

    /// Returns the IDs of the live members that claim to be servers, and whether the leader has confirmed each.
    fn live_servers(&self) -> BTreeSet<(String, bool)> {
        let members = self.client.pool.members();
        let alive = members.servers().iter().filter(|server| server.status == MemberStatus::Alive);
        alive.map(|server| (server.id.clone(), self.client.known.has_confirmed(server))).collect()
    }

    /// Waits for a sign that the keys or the confirmed servers are out of date. `before` is from before the last fetch.
    async fn wait_for_stale_keyring(&self, mut before: BTreeSet<(String, bool)>, heeds_mismatch_from: Instant) {
        loop {
            if timeout(CHECK_INTERVAL, self.client.pool.keyring_mismatched()).await.is_ok() {
                if Instant::now() >= heeds_mismatch_from {
                    return;
                }
                debug!("not fetching the gossip keys after a mismatch, because they have just been rotated");
                sleep(CHECK_INTERVAL).await;
            }
            let live = self.live_servers();
            // A server that returns may have been replaced meanwhile, or have another address.
            let is_in_doubt =
                |(id, is_confirmed): &(String, bool)| !is_confirmed || !before.iter().any(|(earlier, _)| earlier == id);
            let has_moved = self.client.gossiped_servers().iter().any(|it| !self.client.known.addresses().contains(it));
            let is_cut_off = |it: &GossipKeyRotation| it.is_due() || !it.server.replica.leader_status().known_leader;
            if live.is_empty()
                || live.iter().any(is_in_doubt)
                || has_moved
                || self.rotation.as_deref().is_some_and(is_cut_off)
            {
                return;
            }
            before = live;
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
        let sees_server = self.live_servers().iter().any(|(id, is_confirmed)| *is_confirmed && Some(id) != own_id);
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
