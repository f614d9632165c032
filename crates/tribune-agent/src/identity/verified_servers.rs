//! The servers whose certificate a client agent has verified. It keeps using them regardless of gossip about their
//! names.
//!
//! Gossip only proposes addresses. Each is called once, which succeeds only with a server certificate. A verified
//! server that gossip no longer lists is called periodically and used for as long as it responds. The list is
//! persisted, because a restarted agent may learn of an impostor first.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;
use tribune_core::DatacenterName;
use tribune_gossip::{GossipMember, GossipPool, MemberSnapshot, MemberStatus};
use tribune_net::NodeEndpoint;

use super::security::NodeSecurity;
use super::server_proof::confirms_identity;
use crate::data_dir::{GOSSIP_DIR, write_atomically};
use crate::membership;

/// Maximum number of tracked servers, several times the size of a real datacenter's server set.
const SERVERS_MAX: usize = 32;

/// Maximum number of concurrent calls. High enough that many unresponsive impostors delay a new server only briefly.
const CALLS_MAX: usize = 16;

/// Time between two rounds while an address is unverified, or gossip does not list a verified server.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Minimum time between rounds, because a busy pool changes constantly.
const ROUND_PAUSE: Duration = Duration::from_millis(500);

/// How long to retain a server that neither responds nor is listed. Longer than a restart takes.
const SILENCE_MAX: Duration = Duration::from_secs(3600);

/// The file of verified servers, stored with the gossip state.
const FILE_NAME: &str = "servers.json";

/// Accessible only to the agent's user, like the rest of the gossip state.
const FILE_MODE: u32 = 0o600;

/// The verified servers, keyed by RPC address. Lock-free because it is read for every request.
pub(crate) struct VerifiedServers {
    servers: ArcSwap<BTreeMap<SocketAddr, VerifiedServer>>,
    file: Option<PathBuf>,
}

#[derive(Clone)]
struct VerifiedServer {
    /// The server as gossip last listed it.
    member: GossipMember,
    /// Time of the first of the current run of failed calls.
    silent_since: Option<Instant>,
}

/// A server in the file.
#[derive(PartialEq, Serialize, Deserialize)]
struct SavedServer {
    name: String,
    id: String,
    address: SocketAddr,
    tags: BTreeMap<String, String>,
}

impl VerifiedServers {
    pub(crate) fn new(data_dir: Option<&Path>) -> Self {
        Self { servers: ArcSwap::default(), file: data_dir.map(|path| path.join(GOSSIP_DIR).join(FILE_NAME)) }
    }

    /// The servers to send requests to: the verified ones, and while none of those is alive, all that gossip lists.
    /// Runs for every request, so it is given only the servers among the members.
    pub(crate) fn select(&self, listed: &[GossipMember]) -> Vec<GossipMember> {
        let verified = self.servers.load();
        let mut selected = Vec::new();
        let mut leaving = Vec::new();
        for server in verified.values() {
            match listed.iter().find(|member| is_same_server(member, &server.member)) {
                Some(member) if may_serve(member) => selected.push(member.clone()),
                _ if server.silent_since.is_some() => {}
                Some(_) => leaving.push(server.member.clone()),
                None => selected.push(server.member.clone()),
            }
        }

        if !selected.iter().any(|server| server.status == MemberStatus::Alive) {
            let is_new = |member: &&GossipMember| !selected.iter().any(|server| is_same_server(server, member));
            let unverified: Vec<_> = listed.iter().filter(|it| may_serve(it)).filter(is_new).cloned().collect();
            selected.extend(leaving.into_iter().chain(unverified));
        }
        selected
    }

    /// Verifies the servers that gossip lists, and watches those that it no longer lists. Never returns.
    pub(crate) async fn run(&self, pool: &GossipPool, security: &NodeSecurity, datacenter: &DatacenterName) {
        let mut saved = self.read_file().await;
        let former: Vec<GossipMember> = saved.iter().map(|server| server.to_member(datacenter)).collect();
        let mut changes = pool.changes();
        let mut called: BTreeMap<SocketAddr, Instant> = BTreeMap::new();
        loop {
            changes.borrow_and_update();
            let members = pool.members();
            called.retain(|_, at| at.elapsed() < RETRY_PAUSE);
            let mut candidates = self.servers_to_verify(&members, &former);
            let is_settled = candidates.is_empty();
            candidates.retain(|address, _| !called.contains_key(address));
            called.extend(candidates.keys().map(|address| (*address, Instant::now())));
            self.verify(candidates, security, datacenter).await;
            self.follow_gossip(members.servers());
            self.write_file(&mut saved).await;
            if let Ok(Err(_)) = timeout(if is_settled { Duration::MAX } else { RETRY_PAUSE }, changes.changed()).await {
                return std::future::pending().await;
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    /// The servers to call, by RPC address. A server from before the restart is called only while gossip lists an
    /// unverified member with its name, because the agent may have been moved to another cluster.
    fn servers_to_verify(
        &self,
        members: &MemberSnapshot,
        former: &[GossipMember],
    ) -> BTreeMap<SocketAddr, GossipMember> {
        let verified = self.servers.load();
        let known = || verified.values().map(|server| &server.member);
        let is_listed =
            |server: &GossipMember| members.servers().iter().any(|it| is_same_server(it, server) && may_serve(it));
        let is_displaced = |server: &&GossipMember| {
            let has_name = |other: &GossipMember| other.name.eq_ignore_ascii_case(&server.name);
            !is_listed(server) && members.get(&server.name).is_some() && !known().any(has_name)
        };
        let unverified = members.servers().iter().filter(|member| {
            let is_verified = |server: &VerifiedServer| {
                server.silent_since.is_none() && is_listed(&server.member) && server.member.id == member.id
            };
            member.status == MemberStatus::Alive
                && membership::rpc_address(member).is_some_and(|at| !verified.get(&at).is_some_and(is_verified))
        });
        let candidates =
            former.iter().filter(is_displaced).chain(known().filter(|it| !is_listed(it))).chain(unverified);
        candidates.filter_map(|server| Some((membership::rpc_address(server)?, server.clone()))).collect()
    }

    async fn verify(&self, servers: BTreeMap<SocketAddr, GossipMember>, security: &NodeSecurity, dc: &DatacenterName) {
        if servers.is_empty() {
            return;
        }
        // A client for this round only, so that no connection stays open.
        let client = &security.lan_client();
        let calls = servers.into_iter().map(|(address, member)| async move {
            let responds =
                confirms_identity(client, &NodeEndpoint { address, datacenter: dc.clone() }, &member.id).await;
            (address, member, responds)
        });
        let mut responses = stream::iter(calls).buffer_unordered(CALLS_MAX);
        while let Some((address, member, responds)) = responses.next().await {
            self.record_call(address, member, responds);
        }
    }

    fn record_call(&self, address: SocketAddr, member: GossipMember, responds: bool) {
        let mut servers = BTreeMap::clone(&self.servers.load());
        if responds {
            let is_full = servers.len() >= SERVERS_MAX;
            servers.retain(|_, old| old.silent_since.is_none() || !(is_full || old.member.name == member.name));
            if servers.len() < SERVERS_MAX || servers.contains_key(&address) {
                servers.insert(address, VerifiedServer { member, silent_since: None });
            }
        } else if let Some(server) = servers.get_mut(&address).filter(|server| server.member.id == member.id)
            && server.silent_since.get_or_insert_with(Instant::now).elapsed() > SILENCE_MAX
        {
            servers.remove(&address);
        }
        self.servers.store(Arc::new(servers));
    }

    /// Takes the current tags of the verified servers, and forgets those that have left and stopped responding.
    fn follow_gossip(&self, gossiped: &[GossipMember]) {
        let mut servers = BTreeMap::clone(&self.servers.load());
        servers.retain(|_, server| {
            let listed = gossiped.iter().find(|member| is_same_server(member, &server.member));
            if let Some(member) = listed.filter(|member| member.status == MemberStatus::Alive) {
                server.member = member.clone();
            }
            server.silent_since.is_none() || listed.is_none_or(may_serve)
        });
        metrics::gauge!("tribune.client.verified_servers").set(servers.len() as f64);
        self.servers.store(Arc::new(servers));
    }

    /// A missing or damaged file means that no server is known yet.
    async fn read_file(&self) -> Vec<SavedServer> {
        let Some(file) = self.file.clone() else { return Vec::new() };
        let read = move || serde_json::from_slice(&std::fs::read(file).ok()?).ok();
        tokio::task::spawn_blocking(read).await.ok().flatten().unwrap_or_default()
    }

    async fn write_file(&self, saved: &mut Vec<SavedServer>) {
        let current: Vec<_> = self.servers.load().values().map(|server| SavedServer::new(&server.member)).collect();
        let Some(file) = self.file.clone() else { return };
        if current.is_empty() || current == *saved {
            return;
        }
        let text = serde_json::to_string(&current).unwrap_or_default();
        *saved = current;
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write_atomically(&file, &text, FILE_MODE)).await {
            warn!(%error, "failed to save the verified servers");
        }
    }
}

impl SavedServer {
    fn new(member: &GossipMember) -> Self {
        let name = member.name.clone();
        let id = member.id.clone();
        Self { name, id, address: member.address, tags: BTreeMap::clone(&member.tags) }
    }

    fn to_member(&self, datacenter: &DatacenterName) -> GossipMember {
        GossipMember {
            name: self.name.clone(),
            id: self.id.clone(),
            datacenter: datacenter.clone(),
            address: self.address,
            tags: Arc::new(self.tags.clone()),
            status: MemberStatus::Alive,
            since: Instant::now(),
            round_trip: None,
        }
    }
}

/// A failed server may only be unreachable by gossip.
fn may_serve(member: &GossipMember) -> bool {
    matches!(member.status, MemberStatus::Alive | MemberStatus::Failed)
}

fn is_same_server(one: &GossipMember, two: &GossipMember) -> bool {
    (&one.id, &one.name) == (&two.id, &two.name)
        && membership::is_server(one)
        && membership::rpc_address(one) == membership::rpc_address(two)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::fixtures::{SERVER_TAGS, member, server_info};

    fn alive(number: u8) -> GossipMember {
        member(number, MemberStatus::Alive, SERVER_TAGS)
    }

    fn record(servers: &VerifiedServers, number: u8, responds: bool) {
        servers.record_call(server_info(number).address, alive(number), responds);
    }

    fn selected(servers: &VerifiedServers, listed: &[GossipMember]) -> Vec<String> {
        servers.select(listed).into_iter().map(|member| member.name).collect()
    }

    #[test]
    fn unverified_servers_are_used_only_while_no_verified_one_is_alive() {
        let servers = VerifiedServers::new(None);
        record(&servers, 2, false);
        assert_eq!(selected(&servers, &[alive(1), alive(2)]), ["n1", "n2"]);
        record(&servers, 1, true);
        assert_eq!(selected(&servers, &[alive(1), alive(2)]), ["n1"]);
        assert_eq!(selected(&servers, &[member(1, MemberStatus::Failed, SERVER_TAGS), alive(2)]), ["n1", "n2"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unlisted_server_is_used_while_it_responds_and_forgotten_after_a_long_silence() {
        let servers = VerifiedServers::new(None);
        record(&servers, 1, true);
        assert_eq!(selected(&servers, &[alive(2)]), ["n1"]);
        record(&servers, 1, false);
        assert_eq!(selected(&servers, &[alive(2)]), ["n2"]);

        sleep(SILENCE_MAX - RETRY_PAUSE).await;
        record(&servers, 1, false);
        assert_eq!(servers.servers.load().len(), 1);
        sleep(RETRY_PAUSE * 2).await;
        record(&servers, 1, false);
        assert!(servers.servers.load().is_empty());
    }

    #[test]
    fn a_server_that_has_left_is_forgotten_only_once_it_is_silent() {
        let servers = VerifiedServers::new(None);
        for (responds, kept) in [(true, 1), (false, 0)] {
            record(&servers, 1, responds);
            servers.follow_gossip(&[member(1, MemberStatus::Left, SERVER_TAGS)]);
            assert_eq!(servers.servers.load().len(), kept);
        }
    }
}
