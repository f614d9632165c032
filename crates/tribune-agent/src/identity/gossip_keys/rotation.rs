//! The gossip keys of a datacenter with the built-in CA. The leader's keyring is the source of truth: enrolled hosts
//! copy it with their own key, and the leader replaces it after each expulsion.
//!
//! ```text
//!   Current ─ expulsion ─▶ Installing ─▶ Activating ─▶ Retiring ─▶ Current
//!   [old]                  [old, new]    [new, old]    [new]
//! ```
//!
//! Members in adjacent stages understand each other. A new leader that finds a rotation unfinished starts over with
//! another key, so neither keys nor stages are in the log. Each stage waits for the live enrolled hosts, and never for
//! other members, which the expelled host could invent.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::extract::Request;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{debug, info, warn};
use tribune_api::operator::GossipKeyStage;
use tribune_core::acl::{HostPublicKey, TokenSecret};
use tribune_core::{CallError, NodeName, Timestamp};
use tribune_gossip::{KeyError, Keyring, MemberStatus, generate_key};
use tribune_os::PRIVATE_MODE;
use tribune_rpc::NodeCall;

use crate::config::settings::Settings;
use crate::data_dir::{GOSSIP_DIR, write_atomically};
use crate::identity::credential_client::{NOT_ENROLLED_STATUS, call_as_host, request_with_token};
use crate::identity::hosts::host_caller::{confirm_host, find_host, gossip_addresses, presented_key};
use crate::identity::known_servers::ConfirmedServer;
use crate::local_server::LocalServer;
use crate::rpc_message::{RpcRefusal, encode_message, read_message};

/// The file, next to the keyring, with the index of the last expulsion that the keyring excludes.
const ROTATED_FILE: &str = "rotated-after";

/// Interval between checks for an expulsion. Also the time between two stages, in which messages in flight arrive.
const STEP_PAUSE: Duration = Duration::from_millis(500);

/// Delay after a rotation has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Maximum number of hosts that fetch an announced keyring concurrently.
const HOSTS_AT_ONCE: usize = 32;

/// Announcements per host and stage. The rotation then goes on without the host, which catches up by itself.
const ANNOUNCEMENTS_MAX: usize = 2;

/// Keys that a rotation keeps until its last stage. Interrupted rotations must not fill the keyring.
const OLD_KEYS_MAX: usize = 15;

#[derive(Serialize, Deserialize)]
pub(crate) struct GossipKeysRequest {
    /// The key of the host for which a follower asks the leader. A request is passed on at most once.
    pub(crate) forwarded_for: Option<HostPublicKey>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct GossipKeysResponse {
    /// The primary key first.
    pub(crate) keys: Vec<String>,
    /// The index of the last expulsion for which a rotation has finished.
    pub(crate) rotated_after: u64,
    pub(crate) servers: Vec<ConfirmedServer>,
    pub(crate) gossip_addresses: Vec<SocketAddr>,
    /// The agreed time, if the leader has one.
    pub(crate) time: Option<Timestamp>,
}

/// Rotates the gossip key while this server leads.
pub(crate) struct GossipKeyRotation {
    pub(crate) server: LocalServer,
    rotated_after: AtomicU64,
    file: Option<PathBuf>,
    /// The stage of the rotation that is due, if one is.
    stage: Mutex<GossipKeyStage>,
}

impl GossipKeyRotation {
    pub(crate) fn open(settings: &Settings, server: LocalServer) -> Arc<Self> {
        server.pool.manage_keyring();
        let file = settings.data_dir.as_ref().map(|dir| dir.join(GOSSIP_DIR).join(ROTATED_FILE));
        let stored: Option<u64> = file.as_ref().and_then(|file| std::fs::read_to_string(file).ok()?.parse().ok());
        // Without its keyring file a server is back at `encrypt`, which an expelled host may know.
        let has_configured_key = server.pool.keyring().as_deref() == settings.cluster.gossip_key.as_ref();
        Arc::new(Self {
            server,
            rotated_after: AtomicU64::new(if has_configured_key { 0 } else { stored.unwrap_or(0) }),
            file,
            stage: Mutex::new(GossipKeyStage::Installing),
        })
    }

    /// Returns whether an expelled host may have one of this server's keys.
    pub(crate) fn is_due(&self) -> bool {
        self.rotated_after.load(Ordering::Acquire) != self.server.replica.state().acl().last_expulsion().0
    }

    /// Returns the stage, which only the leader knows.
    pub(crate) fn stage(&self) -> GossipKeyStage {
        if self.is_due() { *self.stage.lock() } else { GossipKeyStage::Current }
    }

    /// Records that the saved keyring is newer than this expulsion. Losing the record costs one more rotation.
    pub(crate) async fn record_rotation(&self, expulsion: u64) {
        let previous = self.rotated_after.swap(expulsion, Ordering::AcqRel);
        if previous == expulsion {
            return;
        }
        let Some(file) = self.file.clone() else { return };
        let write = move || write_atomically(&file, expulsion.to_string(), PRIVATE_MODE);
        if let Ok(Err(error)) = spawn_blocking(write).await {
            warn!(%error, "failed to record the rotation of the gossip key");
        }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        loop {
            sleep(STEP_PAUSE).await;
            let Some(term) = self.leading_term() else { continue };
            if !self.is_due() {
                self.prune_strangers().await;
                continue;
            }
            let outcome = Box::pin(self.rotate(term)).await;
            *self.stage.lock() = GossipKeyStage::Installing;
            if let Err(error) = outcome {
                warn!(%error, "failed to rotate the gossip key; the leader will start over");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Returns the term in which this server leads, unless it is expelled itself and so must not choose the keys.
    fn leading_term(&self) -> Option<u64> {
        let cluster = self.server.replica.cluster();
        let is_expelled = self.server.replica.state().acl().is_expelled_server(self.server.own_info.name.as_str());
        (cluster.is_leader && !is_expelled).then_some(cluster.term)
    }

    async fn rotate(&self, term: u64) -> anyhow::Result<()> {
        // A server that has just restarted may still be applying expulsions that its keys already exclude.
        let expulsion = self.server.replica.confirmed_state().await?.acl().last_expulsion().0;
        if !self.is_due() {
            return Ok(());
        }

        // A host that is expelled from now on may get this key. Its higher index then starts another rotation.
        info!(expulsion, "rotating the gossip key after an expulsion");
        let current = self.server.pool.keyring().context("gossip is not encrypted")?;
        let stages = plan_rotation(&current, &generate_key())?;
        for (stage, keyring) in stages {
            let guard = self.server.pool.lock_keyring().await;
            ensure!(self.leading_term() == Some(term), "this server is no longer the leader");
            let is_saved = guard.replace(keyring).await;
            ensure!(is_saved, "the keyring could not be saved");
            *self.stage.lock() = stage;
            self.announce_to_hosts().await;
            sleep(STEP_PAUSE).await;
        }
        ensure!(self.leading_term() == Some(term), "this server is no longer the leader");
        self.record_rotation(expulsion).await;
        metrics::counter!("tribune.enrollment.key_rotations").increment(1);
        info!(expulsion, "rotated the gossip key");
        Ok(())
    }

    /// Waits only for enrolled hosts, so that invented members delay nothing.
    async fn announce_to_hosts(&self) {
        let names: Vec<NodeName> = self.server.replica.state().acl().hosts().map(|host| host.node.clone()).collect();
        let mut announcements = FuturesUnordered::new();
        for name in names {
            if announcements.len() >= HOSTS_AT_ONCE {
                announcements.next().await;
            }
            if name != self.server.own_info.name {
                announcements.push(self.announce_to(name));
            }
        }
        while announcements.next().await.is_some() {}
    }

    async fn announce_to(&self, host: NodeName) {
        for attempt in 1..=ANNOUNCEMENTS_MAX {
            let member = self.server.pool.members().get(host.as_str()).cloned();
            let Some(member) = member.filter(|member| member.status == MemberStatus::Alive) else { return };
            let Err(reason) = self.server.pool.announce_keyring(&member).await else { return };
            debug!(%host, attempt, %reason, "a host did not confirm the new gossip keys");
        }
    }

    /// Removes departed members that are not enrolled. An expelled host and those that it invented fail without the key,
    /// unless the host learns of its expulsion in time to leave.
    async fn prune_strangers(&self) {
        let state = self.server.replica.state();
        if state.acl().last_expulsion().0 == 0 {
            return;
        }
        let mut strangers = Vec::new();
        for member in self.server.pool.members().iter() {
            let has_departed = matches!(member.status, MemberStatus::Failed | MemberStatus::Left);
            if has_departed && state.acl().host_named(&member.name).is_none() {
                strangers.push(member.name.clone());
            }
        }
        for name in strangers {
            debug!(member = %name, "pruning a departed member because it is not enrolled");
            self.server.pool.force_leave(&name, true).await;
        }
    }

    /// Responds to [`NodeCall::GossipKeys`]. The response must be sent over TLS.
    pub(crate) async fn respond(&self, request: Request, is_from_server: bool) -> Result<Vec<u8>, RpcRefusal> {
        let presented = presented_key(&request);
        let GossipKeysRequest { forwarded_for } = read_message(NodeCall::GossipKeys, request).await?;
        let forwarded_for = if is_from_server { forwarded_for } else { None };
        let is_forwarded = forwarded_for.is_some();
        let key = forwarded_for.map_or(presented, Ok)?;
        find_host(&self.server.replica, &key).await?;

        let term = self.leading_term();
        if term.is_none() && !is_forwarded {
            return self.fetch_keys_from_leader(key).await;
        }

        // The keys are read first, so a host that is still enrolled afterward gets none from after its expulsion.
        let rotated_after = self.rotated_after.load(Ordering::Acquire);
        let keyring = self.server.pool.keyring().ok_or_else(|| unavailable("gossip is not encrypted"))?;
        confirm_host(&self.server.replica, &key).await?;
        if term.is_none() || term != self.leading_term() {
            return Err(unavailable("the leader has changed, or was expelled"));
        }
        encode_message(&GossipKeysResponse {
            keys: keyring.keys().map(str::to_owned).collect(),
            rotated_after,
            servers: ConfirmedServer::all_of(&self.server.replica),
            time: tribune_clock::agreed_time().ok(),
            gossip_addresses: gossip_addresses(&self.server.replica, &self.server.pool),
        })
    }

    async fn fetch_keys_from_leader(&self, key: HostPublicKey) -> Result<Vec<u8>, RpcRefusal> {
        let leader = self.server.replica.cluster().leader.ok_or_else(|| unavailable("No cluster leader"))?;
        let body = encode_message(&GossipKeysRequest { forwarded_for: Some(key) })?;
        let request = request_with_token(NodeCall::GossipKeys, &TokenSecret::ANONYMOUS, body).map_err(unavailable)?;
        match call_as_host(&self.server.rpc_client, self.server.current_endpoint(&leader), request).await {
            Ok(response) => Ok(response.to_vec()),
            // The leader knows of an expulsion before this server does.
            Err(CallError::Denied(reason)) => Err((NOT_ENROLLED_STATUS, reason)),
            Err(error) => Err(unavailable(error)),
        }
    }
}

/// Returns the keyrings that lead from `current` to only `new_key`.
fn plan_rotation(current: &Keyring, new_key: &str) -> Result<[(GossipKeyStage, Keyring); 3], KeyError> {
    let installed = Keyring::from_keys(current.keys().take(OLD_KEYS_MAX).chain([new_key]))?;
    let mut activated = installed.clone();
    activated.use_key(new_key)?;
    Ok([
        (GossipKeyStage::Installing, installed),
        (GossipKeyStage::Activating, activated),
        (GossipKeyStage::Retiring, Keyring::new(new_key)?),
    ])
}

fn unavailable(reason: impl ToString) -> RpcRefusal {
    (StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn are_compatible(one: &Keyring, other: &Keyring) -> bool {
        one.contains(other.primary()) && other.contains(one.primary())
    }

    fn plan(current: &Keyring) -> [Keyring; 3] {
        plan_rotation(current, &generate_key()).unwrap().map(|(_, keyring)| keyring)
    }

    #[test]
    fn adjacent_stages_are_compatible_even_if_a_new_leader_starts_over() {
        let old = Keyring::new(&generate_key()).unwrap();
        let [installed, activated, retired] = plan(&old);
        for (behind, ahead) in [(&old, &installed), (&installed, &activated), (&activated, &retired)] {
            assert!(are_compatible(behind, ahead));
            assert!(are_compatible(&plan(behind)[0], ahead));
            assert!(are_compatible(&plan(ahead)[0], behind));
        }
        assert!(!retired.contains(old.primary()));
    }

    #[test]
    fn interrupted_rotations_never_fill_the_keyring() {
        let mut keyring = Keyring::new(&generate_key()).unwrap();
        for _ in 0..40 {
            let [installed, ..] = plan(&keyring);
            assert_eq!(installed.primary(), keyring.primary());
            keyring = installed;
        }
    }
}
