//! Describes the servers of this datacenter in the directory.
//!
//! Each server has the last word about itself. What LAN gossip says about the others is recorded only when it changes,
//! so two servers that disagree cannot keep raising each other's versions.
//!
//! A server resolves its own WAN hostname, so that the directory, address filters and connection pools work only with
//! addresses. The name must resolve alike in all datacenters.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use tribune_api::agent::{SHORTAGE_TAG, ZONE_TAG};
use tribune_api::diagnosis::AgentFinding;
use tribune_core::DatacenterName;
use tribune_core::federation::{ClusterId, DatacenterEntry, WanServer, WanServerStatus};
use tribune_federation::Links;
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_raft::{ClusterView, Replica};

use crate::host_port::resolve_host;
use crate::membership;
use crate::start_context::StartContext;

/// Maximum time between rounds. Changes of the Raft configuration are not signaled.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between lookups of the advertised hostname.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which changes are collected. It also lets the probe that brought a change bring its link up.
const BATCH_TIME: Duration = Duration::from_millis(200);
/// Timeout for telling the other servers.
pub(crate) const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for which a leaving server waits for the log to record that.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks of the log during that time.
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps the directory's entry for this datacenter current.
pub(super) struct ServerDescriber {
    links: Links,
    lan: GossipPool,
    replica: Replica,
    datacenter: DatacenterName,
    name: SmolStr,
    id: String,
    /// The configured primary, or `None` if ACLs are disabled.
    primary: Option<DatacenterName>,
    has_configured_primary: bool,
    own: Mutex<WanServer>,
    /// `advertise_addr_wan`, if it is a hostname.
    hostname: Option<String>,
}

/// The last observation of each server. `None` stands for a server that has disappeared.
pub(super) type ServerObservations = BTreeMap<SmolStr, Option<WanServer>>;

impl ServerDescriber {
    pub(super) fn new(context: &StartContext<'_>, links: Links, lan: GossipPool, replica: Replica) -> Self {
        let settings = context.settings;
        let advertised = context.advertised;
        let own = WanServer {
            version: 0,
            status: WanServerStatus::Alive,
            address: advertised.wan.unwrap_or(advertised.lan),
            tags: BTreeMap::new(),
            via: settings.federation.via.clone(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        };
        Self {
            links,
            lan,
            replica,
            datacenter: settings.datacenter.clone(),
            name: settings.identity.name.as_str().into(),
            id: context.id.to_owned(),
            primary: settings.acl.enabled.then(|| settings.primary_datacenter.clone()),
            has_configured_primary: settings.federation.has_configured_primary,
            own: Mutex::new(own),
            hostname: settings.network.advertise_wan_host.clone(),
        }
    }

    /// Returns this server's node name and description.
    pub(super) fn own_server(&self) -> (SmolStr, WanServer) {
        (self.name.clone(), self.own.lock().clone())
    }

    /// Updates this server's description from its LAN tags and the log.
    pub(super) fn describe_self(&self) {
        let members = self.lan.members();
        let state = self.replica.state();
        let mut own = self.own.lock();
        let member = members.iter().find(|member| member.id == self.id);
        let is_default = !self.has_configured_primary && state.federation().promotion().is_none();
        let current = WanServer {
            tags: member.map_or_else(|| own.tags.clone(), wan_tags),
            primary: self.primary.as_ref().map(|configured| state.federation().primary(configured).clone()),
            is_primary_by_default: self.primary.is_some() && is_default,
            log_id: self.replica.cluster_id().map(|id| ClusterId(id.into())),
            ..own.clone()
        };
        if current != *own {
            *own = current;
            self.links.describe_self(self.name.clone(), own.clone());
        }
    }

    /// Advertises an address of the configured hostname, if there is one. A failed lookup keeps the current address.
    pub(super) async fn resolve_hostname(&self) {
        let Some(hostname) = &self.hostname else { return };
        let current = self.own.lock().address;
        let mut found = match resolve_host(hostname, current.port()).await {
            Ok(found) if found.contains(&current) => return,
            Ok(found) => found,
            Err(error) => return warn!(%error, advertised = %current, "failed to resolve advertise_addr_wan"),
        };
        // Many hosts map their own name to a loopback address, which is of no use to another datacenter.
        found.retain(|it| !it.ip().is_unspecified() && (!it.ip().is_loopback() || current.ip().is_loopback()));
        if found.is_empty() {
            return warn!(hostname, advertised = %current, "advertise_addr_wan resolves only to local addresses");
        }

        // Callers learn only one address per server, so the servers choose different ones of the same family.
        let is_ipv4 = found.iter().any(SocketAddr::is_ipv4);
        found.retain(|address| address.is_ipv4() == is_ipv4);
        found.sort();
        let address = found[self.name.bytes().map(usize::from).sum::<usize>() % found.len()];
        info!(hostname, %address, "resolved advertise_addr_wan");

        let mut own = self.own.lock();
        own.address = address;
        self.links.describe_self(self.name.clone(), own.clone());
    }

    /// Resolves the configured hostname periodically, because the addresses of a load balancer can change.
    pub(super) async fn follow_hostname(&self) {
        while self.hostname.is_some() {
            sleep(LOOKUP_INTERVAL).await;
            self.resolve_hostname().await;
        }
    }

    /// Follows LAN gossip and the log, and announces each new version of this server. Never returns.
    pub(super) async fn run(&self) {
        let mut members = self.lan.changes();
        let mut links = self.links.changes();
        let mut seen = ServerObservations::new();
        let mut announced = None;
        loop {
            self.describe_self();
            let has_new_sibling = self.describe_siblings(&mut seen);
            let own = self.links.entry(&self.datacenter).and_then(|mut entry| entry.servers.remove(&self.name));
            sleep(BATCH_TIME).await;
            // The log is not enough: it records nothing before the datacenter federates, or without a quorum.
            if own != announced || has_new_sibling {
                announced = own;
                let _ = timeout(ANNOUNCE_TIMEOUT, self.links.announce_to_all()).await;
            }
            tokio::select! {
                Ok(()) = members.changed() => {}
                Ok(()) = links.changed() => {}
                () = sleep(ROUND_INTERVAL) => {}
            }
        }
    }

    /// Describes this server as having left, and tells the log and the other servers.
    pub(super) async fn leave(&self) {
        {
            let mut own = self.own.lock();
            own.status = WanServerStatus::Left;
            self.links.describe_self(self.name.clone(), own.clone());
        }
        let is_unrecorded = || {
            let state = self.replica.state();
            let own = state.federation().datacenter(&self.datacenter).and_then(|entry| entry.servers.get(&self.name));
            own.is_some_and(|own| own.status != WanServerStatus::Left)
        };
        let recorded = async {
            while is_unrecorded() {
                sleep(RECORD_POLL_INTERVAL).await;
            }
        };
        let _ =
            tokio::join!(timeout(ANNOUNCE_TIMEOUT, self.links.announce_to_all()), timeout(RECORD_TIMEOUT, recorded));
    }

    /// Records what has changed about the other servers. Returns whether one of them has come up.
    fn describe_siblings(&self, seen: &mut ServerObservations) -> bool {
        let Some(entry) = self.links.entry(&self.datacenter) else { return false };
        let members = self.lan.members();
        let cluster = self.replica.cluster();
        let mut current = ServerObservations::new();
        let mut changes = Vec::new();
        for member in members.servers().iter().filter(|member| member.name != self.name) {
            let name = SmolStr::new(&member.name);
            let known = entry.servers.get(member.name.as_str());
            if !is_trusted_sibling(member, known, &cluster) {
                continue;
            }
            let Some(address) = membership::wan_address(member) else { continue };
            let observed = observe_server(member, address);
            let previous = seen.get(&name).and_then(Option::as_ref);
            changes.extend(revise_sibling(known, previous, &observed).map(|server| (name.clone(), server)));
            current.insert(name, Some(observed));
        }

        for (name, known) in entry.servers.iter().filter(|(name, _)| **name != self.name) {
            let is_listed = members.iter().any(|member| member.name == *name && membership::is_server(member))
                || is_in_raft(name, &cluster);
            let was_gone = seen.get(name) == Some(&None);
            // Without a leader, the Raft configuration may be outdated.
            if !is_listed && (was_gone || cluster.leader.is_some()) {
                let left = WanServer { status: WanServerStatus::Left, ..known.clone() };
                changes.extend((!was_gone && left != *known).then(|| (name.clone(), left)));
                current.insert(name.clone(), None);
            }
        }

        self.record_observations(changes);
        let has_new_sibling = has_any_come_up(seen, &current);
        *seen = current;
        has_new_sibling
    }

    fn record_observations(&self, changes: Vec<(SmolStr, WanServer)>) {
        if changes.is_empty() {
            return;
        }
        let record = |entry: &mut _| changes.into_iter().for_each(|(name, it)| record_observation(entry, &name, it));
        self.links.edit_servers(&self.datacenter, record);
    }
}

/// Returns whether a member that claims to be a server is the one that the directory or Raft has under its name.
fn is_trusted_sibling(member: &GossipMember, known: Option<&WanServer>, cluster: &ClusterView) -> bool {
    // The leader adds a server to Raft only after it has presented its certificate.
    known.is_some_and(|known| known.tags.get("id") == Some(&member.id))
        || cluster.servers.iter().any(|it| it.server.id == member.id && it.server.name.as_str() == member.name.as_str())
}

fn is_in_raft(name: &str, cluster: &ClusterView) -> bool {
    cluster.servers.iter().any(|it| it.server.name.as_str() == name)
}

/// Returns whether a server is alive that was not alive `before`.
fn has_any_come_up(before: &ServerObservations, current: &ServerObservations) -> bool {
    let is_up = |observed: Option<&Option<WanServer>>| {
        observed.and_then(Option::as_ref).is_some_and(|server| server.status == WanServerStatus::Alive)
    };
    current.keys().any(|name| is_up(current.get(name)) && !is_up(before.get(name)))
}

/// Returns the tags of a server that other datacenters get. Its findings name hosts and clients of this one.
fn wan_tags(member: &GossipMember) -> BTreeMap<String, String> {
    let mut tags = BTreeMap::clone(&member.tags);
    tags.remove(AgentFinding::TAG);
    tags.remove(SHORTAGE_TAG);
    // A zone means nothing elsewhere, and a long one would count toward the size limit of the description.
    tags.remove(ZONE_TAG);
    tags
}

/// Describes a server by what gossip says about it.
pub(super) fn observe_server(member: &GossipMember, address: SocketAddr) -> WanServer {
    WanServer {
        version: 0,
        status: match member.status {
            MemberStatus::Alive => WanServerStatus::Alive,
            MemberStatus::Failed => WanServerStatus::Failed,
            MemberStatus::Leaving | MemberStatus::Left => WanServerStatus::Left,
        },
        address,
        tags: wan_tags(member),
        via: Vec::new(),
        primary: None,
        is_primary_by_default: false,
        log_id: None,
    }
}

/// Returns the description that follows from an observation, or `None` if the known one stands.
fn revise_sibling(known: Option<&WanServer>, previous: Option<&WanServer>, observed: &WanServer) -> Option<WanServer> {
    let Some(known) = known else { return (observed.status != WanServerStatus::Left).then(|| observed.clone()) };
    let has_changed = match previous {
        Some(previous) => previous.status != observed.status,
        None => observed.status != WanServerStatus::Alive,
    };
    if !has_changed || (known.status, observed.status) == (WanServerStatus::Left, WanServerStatus::Failed) {
        return None;
    }
    Some(WanServer { status: observed.status, ..known.clone() })
}

/// Stores what another server has observed, with the lowest version that supersedes the known description. A server's
/// own description starts at version 1, so it usually prevails without having to refute anything.
fn record_observation(entry: &mut DatacenterEntry, name: &SmolStr, mut server: WanServer) {
    let known = entry.servers.get(name);
    server.version = known.map_or(0, |known| known.version);
    let version = known.is_none_or(|known| server > *known).then_some(server.version);
    entry.update_server(name, server);
    if let Some((stored, version)) = entry.servers.get_mut(name).zip(version) {
        stored.version = version;
    }
}

#[cfg(test)]
mod tests {
    use WanServerStatus::{Alive, Failed, Left};

    use super::*;

    fn server(status: WanServerStatus) -> WanServer {
        WanServer {
            version: 0,
            status,
            address: ([10, 0, 0, 1], 8302).into(),
            tags: BTreeMap::new(),
            via: Vec::new(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        }
    }

    #[test]
    fn only_changes_in_gossip_revise_a_sibling() {
        for (known, previous, observed, expected) in [
            (None, None, Alive, Some(Alive)),
            (None, None, Left, None),
            (Some(Alive), Some(Alive), Failed, Some(Failed)),
            (Some(Alive), Some(Failed), Failed, None),
            (Some(Failed), Some(Failed), Alive, Some(Alive)),
            (Some(Left), Some(Alive), Alive, None),
            (Some(Left), Some(Alive), Failed, None),
        ] {
            let revised = revise_sibling(known.map(server).as_ref(), previous.map(server).as_ref(), &server(observed));
            assert_eq!(revised, expected.map(server), "{known:?} {previous:?} {observed:?}");
        }
    }

    #[test]
    fn an_observation_survives_a_merge_with_the_previous_one() {
        let mut entry = DatacenterEntry::new(DatacenterName::new("dc1").unwrap());
        let name = SmolStr::new("one");
        for (status, version) in [(Alive, 0), (Failed, 0), (Alive, 1), (Left, 1)] {
            let previous = entry.clone();
            record_observation(&mut entry, &name, server(status));
            entry.merge(&previous);
            assert_eq!(entry.servers[&name], WanServer { version, ..server(status) });
        }
    }
}
