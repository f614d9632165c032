//! The directory as operators see it: WAN members, the status of each datacenter, and the link statistics.

use std::time::{Duration, SystemTime};

use smol_str::SmolStr;
use tokio::time::Instant;
use tribune_core::federation::{
    DatacenterEntry, DatacenterStatus, DatacenterTrust, FederationStatus, LinkState, WanServer, WanServerStatus,
};
use tribune_core::{DatacenterName, Timestamp};
use tribune_federation::WanTopology as _;
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};

use super::Federation;
use super::description::observe_server;
use crate::membership::{self, CERTIFICATE_END_TAG};

/// The state of the links to one datacenter.
pub(crate) struct LinkStatistics {
    pub(crate) datacenter: DatacenterName,
    /// Number of gateways, and how many of them are alive.
    pub(crate) gateways: usize,
    pub(crate) gateways_up: usize,
    pub(crate) round_trip: Option<Duration>,
    /// Time of the last response from that datacenter.
    pub(crate) last_answer: Option<Instant>,
    /// Time until the first of its servers' certificates expires.
    certificate_expiry: Option<Duration>,
    cache_age: Option<Duration>,
}

impl Federation {
    /// Returns the status of all datacenters as it is known now. It always includes the local one.
    pub(crate) fn status(&self) -> FederationStatus {
        let mut status = self.links.status();
        if status.datacenters.iter().all(|it| it.state != LinkState::Local) {
            let mut entry = DatacenterEntry::new(self.own_datacenter.clone());
            entry.servers.extend([self.describer.own_server()]);
            status.datacenters.insert(0, local_row(entry, Duration::ZERO));
        }
        let on_consul = self.consul_datacenters();
        // A datacenter that is reached through Consul's API is neither lost nor waiting to be joined.
        status.datacenters.retain(|other| {
            let name = &other.entry.name;
            let has_api = on_consul.contains(name) && self.links.trust(name) != DatacenterTrust::Restricted;
            !(has_api && self.links.route(name).is_ok_and(|route| route.is_withdrawn))
        });
        status.is_rehearsal = self.is_rehearsal;
        status.configured_names.clone_from(&self.configured_names);
        let mut is_alone = on_consul.is_empty();
        status.consul_datacenters = on_consul;
        for other in status.datacenters.iter_mut().filter(|it| it.state != LinkState::Local) {
            other.cache_age = self.mirror.cache_age(&other.entry.name);
            if let Some(problem) = self.mirror.cache_problem(&other.entry.name)
                && other.state.is_reachable()
            {
                status.cache_problems.push((other.entry.name.clone(), problem));
            }
            is_alone &= !other.entry.is_member();
        }
        status.join_failure =
            if is_alone { self.join_failure.load_full().map(|reason| String::clone(&reason)) } else { None };
        status
    }

    /// Returns the servers of all datacenters, named `node.datacenter` and sorted by name.
    pub(crate) fn members(&self) -> Vec<GossipMember> {
        let mut members: Vec<_> = self.status().datacenters.iter().flat_map(members_of).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        members
    }

    /// Returns the status of the server that is named `node.datacenter`.
    pub(crate) fn member_status(&self, name: &str) -> Option<MemberStatus> {
        self.members().into_iter().find(|member| member.name.eq_ignore_ascii_case(name)).map(|member| member.status)
    }

    /// Marks a member that is not alive as having left, and hides it if `prune` is set. Returns whether a member with
    /// that name exists.
    pub(crate) fn force_leave(&self, name: &str, prune: bool) -> bool {
        let found = name.rsplit_once('.').and_then(|(node, datacenter)| {
            let entry = self.links.entry(&DatacenterName::new(datacenter.to_lowercase()).ok()?)?;
            let is_named = |(name, server): &(SmolStr, _)| name.eq_ignore_ascii_case(node) && !is_pruned(server);
            Some((entry.name, entry.servers.into_iter().find(is_named)?))
        });
        let Some((datacenter, (node, mut server))) = found else { return false };
        server.status = WanServerStatus::Left;
        if prune {
            server.tags.clear();
        }
        self.links.edit_servers(&datacenter, |entry| entry.update_server(&node, server))
    }

    /// Returns the statistics of each other datacenter.
    pub(crate) fn link_statistics(&self) -> Vec<LinkStatistics> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let statistics = |status: &DatacenterStatus| {
            let entry = &status.entry;
            let members = members_of(status);
            let expires_at =
                entry.current_servers().filter_map(|(_, it)| it.tags.get(CERTIFICATE_END_TAG)?.parse().ok());
            LinkStatistics {
                datacenter: entry.name.clone(),
                gateways: entry.current_servers().count(),
                gateways_up: members.iter().filter(|member| member.status == MemberStatus::Alive).count(),
                round_trip: status.round_trip,
                last_answer: self.links.last_contact(&entry.name).max(self.forwarder.last_contact(&entry.name)),
                certificate_expiry: expires_at
                    .min()
                    .map(|expires_at| Duration::from_secs(expires_at).saturating_sub(now)),
                cache_age: status.cache_age,
            }
        };
        let all = self.status().datacenters;
        all.iter().filter(|it| it.state != LinkState::Local && it.entry.exists()).map(statistics).collect()
    }

    /// Updates the gauges of each datacenter.
    pub(crate) fn record_gauges(&self) {
        let seconds = |time: Option<Duration>| time.map_or(f64::NAN, |time| time.as_secs_f64());
        for link in self.link_statistics() {
            let labels = [("datacenter", link.datacenter.to_string())];
            metrics::gauge!("tribune.wan.gateways", &labels).set(link.gateways as f64);
            metrics::gauge!("tribune.wan.gateways_up", &labels).set(link.gateways_up as f64);
            metrics::gauge!("tribune.wan.round_trip_seconds", &labels).set(seconds(link.round_trip));
            let silent = link.last_answer.map(|last| last.elapsed());
            metrics::gauge!("tribune.wan.silent_seconds", &labels).set(seconds(silent));
            metrics::gauge!("tribune.wan.certificate_expiry_seconds", &labels).set(seconds(link.certificate_expiry));
            metrics::gauge!("tribune.wan.cache_age_seconds", &labels).set(seconds(link.cache_age));
        }
        for DatacenterStatus { entry, .. } in self.links.status().datacenters {
            let labels = [("datacenter", entry.name.to_string())];
            metrics::gauge!("tribune.wan.drained", &labels).set(f64::from(entry.drain.is_drained()));
        }
    }
}

/// Returns the servers of one datacenter as WAN members.
fn members_of(datacenter: &DatacenterStatus) -> Vec<GossipMember> {
    let entry = &datacenter.entry;
    let to_member = |(node, server): (&SmolStr, &WanServer)| {
        let name = format!("{node}.{}", entry.name);
        let status = match server.status {
            WanServerStatus::Left => MemberStatus::Left,
            WanServerStatus::Failed => MemberStatus::Failed,
            WanServerStatus::Alive if !datacenter.state.is_reachable() => MemberStatus::Failed,
            WanServerStatus::Alive => MemberStatus::Alive,
        };
        GossipMember {
            name,
            id: server.tags.get("id").cloned().unwrap_or_default(),
            datacenter: entry.name.clone(),
            address: server.address,
            tags: server.tags.clone().into(),
            status,
            since: Instant::now(),
            round_trip: datacenter.round_trip,
        }
    };
    entry.servers.iter().filter(|(_, server)| !is_pruned(server)).map(to_member).collect()
}

/// Returns whether a server was pruned. A deleted server would return with the next merge, so it loses its tags instead.
fn is_pruned(server: &WanServer) -> bool {
    server.status == WanServerStatus::Left && server.tags.is_empty()
}

/// Returns the status of a datacenter whose server `own_id` cannot federate.
pub(crate) fn local_status(datacenter: DatacenterName, lan: &GossipPool, own_id: &str) -> FederationStatus {
    let mut entry = DatacenterEntry::new(datacenter);
    let members = lan.members();
    for member in members.servers() {
        let address = membership::wan_address(member).unwrap_or(member.address);
        entry.servers.insert(SmolStr::new(&member.name), observe_server(member, address));
    }
    let age = members.iter().find(|member| member.id == own_id).map(|own| own.since.elapsed());
    FederationStatus { datacenters: vec![local_row(entry, age.unwrap_or_default())], ..FederationStatus::default() }
}

fn local_row(entry: DatacenterEntry, age: Duration) -> DatacenterStatus {
    let since = SystemTime::now().checked_sub(age).map_or(Timestamp(0), Timestamp::from);
    DatacenterStatus {
        entry,
        state: LinkState::Local,
        trust: DatacenterTrust::Trusted,
        since,
        reason: String::new(),
        conflict: None,
        round_trip: None,
        cache_age: None,
    }
}
