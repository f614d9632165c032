//! Where a host looks for its servers when it needs a certificate or the gossip keys.
//!
//! The list has the servers in Raft, as the leader last confirmed them, and then guesses from `retry_join` and
//! `tribune join`. It needs no gossip, whose key the host may lack. Any address is safe to call: the certificate proves a
//! server, however it was found, and the host's key cannot be stolen by one.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tracing::warn;
use tribune_core::Timestamp;
use tribune_core::federation::ClusterId;
use tribune_gossip::{CLUSTER_TAG, GossipMember};
use tribune_os::PRIVATE_MODE;
use tribune_raft::Replica;

use crate::config::settings::Settings;
use crate::data_dir::{SERVERS_FILE, write_atomically};

/// Maximum number of guessed addresses. The oldest is forgotten first.
const GUESSES_MAX: usize = 32;

/// A server in the Raft configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConfirmedServer {
    /// Its node ID.
    pub(crate) id: String,
    /// Its RPC address.
    pub(crate) address: SocketAddr,
    /// The [rebuild](tribune_core::State::rebuild_number) of the datacenter that it belongs to.
    #[serde(default)]
    pub(crate) rebuild: u64,
    /// The number of quorum recoveries in the ID of its Raft cluster.
    #[serde(default)]
    pub(crate) recoveries: u64,
}

/// The servers that this host knows of.
pub(crate) struct KnownServers {
    /// Empty unless they have the built-in CA.
    confirmed: ArcSwap<Vec<ConfirmedServer>>,
    /// The IDs of the servers that a rebuild has replaced while this host was running. It knows both sets in gossip if
    /// it has met the lost ones first. After a restart it no longer has their gossip key.
    lost: ArcSwap<Vec<String>>,
    /// RPC addresses, the latest first.
    guesses: Mutex<Vec<SocketAddr>>,
    /// What this host's own configuration adds to its gossip port to get the RPC port.
    port_offset: u16,
    /// Locked while it is written.
    file: tokio::sync::Mutex<Option<PathBuf>>,
}

impl ConfirmedServer {
    /// Lists the servers in a replica's configuration. Gossip is no source, because any member can claim to be a server.
    pub(crate) fn all_of(replica: &Replica) -> Vec<Self> {
        let log = ClusterId(replica.cluster_id().unwrap_or_default().into());
        let rebuild = replica.state().rebuild_number(&log);
        let servers = replica.cluster().servers.into_iter().map(|member| member.server);
        servers
            .map(|server| Self { id: server.id, address: server.address, rebuild, recoveries: log.rebuild() })
            .collect()
    }
}

impl KnownServers {
    /// Reads the file. If it is missing or damaged, the leader's next response replaces it.
    pub(crate) fn load(settings: &Settings) -> Self {
        let file = settings.data_dir.as_ref().map(|dir| dir.join(SERVERS_FILE));
        let content = file.as_ref().and_then(|file| std::fs::read(file).ok()).unwrap_or_default();
        let known = Self {
            confirmed: ArcSwap::from_pointee(serde_json::from_slice(&content).unwrap_or_default()),
            lost: ArcSwap::default(),
            guesses: Mutex::default(),
            port_offset: settings.network.rpc.port().wrapping_sub(settings.network.lan.port()),
            file: tokio::sync::Mutex::new(file),
        };
        // Without the built-in CA these calls have a token, so a guessed server must prove its role first.
        if settings.acl.enabled && !settings.tls.trust.is_tls_optional() {
            let joined = settings.cluster.lan.retry_join.iter().filter_map(|entry| entry.parse().ok());
            known.guess(&joined.collect::<Vec<_>>());
        }
        known
    }

    /// Returns the addresses of the confirmed servers.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.confirmed.load().iter().map(|server| server.address).collect()
    }

    /// Returns whether the leader has confirmed this member as a server, at whatever address, since its last quorum
    /// recovery.
    pub(crate) fn has_confirmed(&self, member: &GossipMember) -> bool {
        self.confirmed
            .load()
            .iter()
            .any(|server| server.id == member.id && recoveries_of(member) <= Some(server.recoveries))
    }

    /// Returns whether these servers, whose time is `now`, were lost before the confirmed ones were rebuilt.
    pub(crate) fn are_abandoned(&self, servers: &[ConfirmedServer], now: Option<Timestamp>) -> bool {
        let Some(known) = self.confirmed.load().first().map(|server| server.rebuild) else { return false };
        // The number is a time, and a wrong clock at one restore must not make a host refuse the next.
        let is_plausible = now.is_none_or(|now| known <= now.duration_since(Timestamp(0)).as_secs());
        is_plausible && servers.iter().any(|server| server.rebuild < known)
    }

    /// Returns whether a member was left out of a rebuild or a quorum recovery.
    pub(crate) fn was_left_out(&self, member: &GossipMember) -> bool {
        if self.lost.load().contains(&member.id) && !self.has_confirmed(member) {
            return true;
        }
        let confirmed = self.confirmed.load().first().map_or(0, |server| server.recoveries);
        confirmed > 0 && recoveries_of(member).is_some_and(|recoveries| recoveries < confirmed)
    }

    /// Returns the guessed addresses.
    pub(crate) fn guesses(&self) -> Vec<SocketAddr> {
        self.guesses.lock().clone()
    }

    /// Adds the RPC addresses that a server with one of these gossip addresses is likely to have: its ports are laid out
    /// like this host's, or it has the port of an earlier server.
    pub(crate) fn guess(&self, gossip_addresses: &[SocketAddr]) {
        let earlier = self.addresses();
        let mut guesses = self.guesses.lock();
        for gossip in gossip_addresses {
            let likely = gossip.port().wrapping_add(self.port_offset);
            for port in earlier.iter().map(SocketAddr::port).chain([likely]) {
                let address = SocketAddr::new(gossip.ip(), port);
                guesses.retain(|other| *other != address);
                guesses.insert(0, address);
                guesses.truncate(GUESSES_MAX);
            }
        }
    }

    /// Stores the servers that the leader has reported, unless there are none.
    pub(crate) async fn confirm(&self, servers: Vec<ConfirmedServer>) {
        let locked_file = self.file.lock().await;
        if servers.is_empty() || servers == **self.confirmed.load() {
            return;
        }
        let before = self.confirmed.load_full();
        if before.iter().any(|server| server.rebuild != servers[0].rebuild) {
            let lost = before.iter().filter(|old| servers.iter().all(|server| server.id != old.id));
            self.lost.store(Arc::new(lost.map(|server| server.id.clone()).collect()));
        }
        let content = serde_json::to_vec(&servers).unwrap_or_default();
        self.confirmed.store(Arc::new(servers));

        let Some(file) = locked_file.clone() else { return };
        if let Ok(Err(error)) = spawn_blocking(move || write_atomically(&file, content, PRIVATE_MODE)).await {
            warn!(%error, "failed to save the addresses of the servers");
        }
    }
}

/// Returns the number of quorum recoveries that a member announces, or `None` if it has no cluster yet.
fn recoveries_of(member: &GossipMember) -> Option<u64> {
    member.tags.get(CLUSTER_TAG).map(|id| ClusterId(id.into()).rebuild())
}

#[cfg(test)]
mod tests {
    use tribune_core::DatacenterName;
    use tribune_gossip::MemberStatus;

    use super::*;

    fn member(id: &str) -> GossipMember {
        GossipMember {
            id: id.to_owned(),
            name: "server".to_owned(),
            datacenter: DatacenterName::new("dc1").unwrap(),
            address: ([10, 0, 0, 1], 8301).into(),
            tags: Arc::default(),
            status: MemberStatus::Alive,
            since: tokio::time::Instant::now(),
            round_trip: None,
        }
    }

    #[tokio::test]
    async fn the_servers_before_the_latest_rebuild_are_left_out() {
        let known = KnownServers {
            confirmed: ArcSwap::default(),
            lost: ArcSwap::default(),
            guesses: Mutex::default(),
            port_offset: 0,
            file: tokio::sync::Mutex::default(),
        };
        // A replacement, a rebuild, a replacement there, and the way back to the lost server.
        for (id, rebuild, left_out) in [("a", 0, ""), ("b", 0, ""), ("c", 1, "b"), ("d", 1, "b"), ("b", 2, "d")] {
            let address = ([10, 0, 0, 1], 8300).into();
            known.confirm(vec![ConfirmedServer { id: id.to_owned(), address, rebuild, recoveries: 0 }]).await;
            let found: String = ["a", "b", "c", "d"].into_iter().filter(|id| known.was_left_out(&member(id))).collect();
            assert_eq!(found, left_out, "after confirming {id}");
        }
    }
}
