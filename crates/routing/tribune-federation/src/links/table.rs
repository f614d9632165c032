//! The state of the link to each datacenter, and the routes that follow from it. Time is an argument.
//!
//! ```text
//!               a probe succeeds
//!  Connecting ───────────────────▶ Up ◀──╮        A datacenter without a direct link is reached through a neighbor
//!       │ all servers fail         │     │        that reports one.
//!       ╰──────────────────────▶ Down ───╯
//! ```

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use smol_str::SmolStr;
use tokio::sync::Notify;
use tokio::time::Instant;
use tribune_core::federation::{
    ClusterId, DATACENTERS_MAX, DatacenterEntry, DatacenterTrust, LinkState, NameConflict, Restrictions,
    WanServerStatus,
};
use tribune_core::{DatacenterName, Index, NAME_BYTES_MAX};
use tribune_net::NodeEndpoint;
use tribune_rpc::forward::error::ForwardError;

use super::WanAddressFilter;
use super::digest::DirectoryDigest;
use super::directory::DatacenterDirectory;
use super::distance::LinkDistance;
use super::exchange::REASON_BYTES_MAX;
use super::message::{LinkCursor, LinkReport, LinkUpdate};
use super::report_order::ReportOrder;
use super::withdrawal::is_marked_withdrawn;
use crate::topology::{FeedHeartbeat, WanRoute};

/// The directory and one link for each other member of the federation.
#[derive(Debug)]
pub(super) struct LinkTable {
    pub(super) directory: DatacenterDirectory,
    pub(super) links: BTreeMap<DatacenterName, DatacenterLink>,
    /// The index of the last change of the federation that was loaded from the log.
    pub(super) loaded: Option<Index>,
    /// The restrictions in the local log, and those of trusted peers that it has yet to record.
    pub(super) restrictions: Restrictions,
    /// The sequence number of their last change.
    restrictions_changed: u64,
    /// The primary according to the local log, or `None` if ACLs are disabled.
    primary: Option<DatacenterName>,
    /// The ACL origin in the local log.
    pub(super) acl_origin: Option<ClusterId>,
    /// The directory's sequence number at the last [`LinkTable::refresh`].
    refreshed: u64,
    /// Whether something that peers need not learn has changed since then.
    pub(super) has_local_change: bool,
}

#[derive(Debug)]
pub(super) struct DatacenterLink {
    pub(super) health: LinkHealth,
    /// The cluster that owns the name. `health` and `cursor` say nothing about another one.
    owner: Option<ClusterId>,
    /// Whether `federation.via` allows a direct link on both sides, and there are servers to connect to.
    pub(super) may_dial: bool,
    pub(super) trust: DatacenterTrust,
    pub(super) was_up: bool,
    pub(super) distance: LinkDistance,
    pub(super) last_contact: Option<Instant>,
    pub(super) heartbeat: Option<FeedHeartbeat>,
    /// When the next heartbeat of a server with a leader is late. `None` while the link is being probed.
    pub(super) heartbeat_deadline: Option<Instant>,
    /// The start of the first probe that failed since the link was last up.
    pub(super) failing_since: Option<Instant>,
    /// The servers that the peer itself last listed as alive.
    live_servers: Vec<SmolStr>,
    /// The peer's working links to third datacenters.
    reports: BTreeMap<DatacenterName, LinkReport>,
    /// The datacenters to which the peer has reported a link, working or not.
    reported_names: BTreeSet<DatacenterName>,
    /// The former servers of this datacenter that the peer rejects, if it is trusted.
    pub(super) former_servers: Option<NameConflict>,
    /// The position in the peer's changes.
    pub(super) cursor: Option<LinkCursor>,
    /// When the peer last called.
    pub(super) called_at: Option<Instant>,
    /// Whether this server needs a reverse tunnel from the peer, if known.
    pub(super) needs_tunnel: Option<bool>,
    /// Whether the peer needs a reverse tunnel from this server.
    pub(super) owes_tunnel: bool,
    /// The resulting state and its start. `None` until a first attempt has ended.
    pub(super) state: (Option<LinkState>, Instant),
    /// The sequence number of the last change that peers have to learn.
    pub(super) reported: u64,
    /// Makes the link's task probe now.
    pub(super) wake: Arc<Notify>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LinkHealth {
    Connecting,
    Up { endpoint: NodeEndpoint, peer: PeerQuality, is_tunnel: bool },
    Down { reason: String, is_rejected: bool, conflict: Option<Box<NameConflict>> },
}

impl LinkHealth {
    /// Returns the name conflict that keeps the link down, if there is one.
    pub(super) fn conflict(&self) -> Option<NameConflict> {
        match self {
            Self::Down { conflict, .. } => conflict.as_deref().cloned(),
            Self::Connecting | Self::Up { .. } => None,
        }
    }
}

/// How useful a server that responds is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerQuality {
    Leaderless,
    Current,
}

impl DatacenterLink {
    fn new(now: Instant) -> Self {
        Self {
            health: LinkHealth::Connecting,
            owner: None,
            may_dial: true,
            trust: DatacenterTrust::default(),
            was_up: false,
            distance: LinkDistance::default(),
            last_contact: None,
            heartbeat: None,
            heartbeat_deadline: None,
            failing_since: None,
            live_servers: Vec::new(),
            reports: BTreeMap::new(),
            reported_names: BTreeSet::new(),
            former_servers: None,
            cursor: None,
            called_at: None,
            needs_tunnel: None,
            owes_tunnel: false,
            state: (None, now),
            reported: 0,
            wake: Arc::default(),
        }
    }

    pub(super) fn endpoint(&self) -> Option<&NodeEndpoint> {
        match &self.health {
            LinkHealth::Up { endpoint, .. } => Some(endpoint),
            LinkHealth::Connecting | LinkHealth::Down { .. } => None,
        }
    }

    fn has_quality(&self, quality: PeerQuality) -> bool {
        matches!(self.health, LinkHealth::Up { peer, .. } if peer == quality)
    }

    /// Records which former servers of the datacenter `own` a trusted peer rejects.
    fn note_former_servers(&mut self, own: &DatacenterName, update: &LinkUpdate) {
        let is_believed = |conflict: &&NameConflict| {
            self.trust == DatacenterTrust::Trusted
                && conflict.is_about_former_servers_of(own)
                && conflict.to_string().len() <= REASON_BYTES_MAX
        };
        self.former_servers = update.former_servers.as_ref().filter(is_believed).cloned();
    }

    /// Records the servers that the peer lists as alive, if the update has its entry.
    fn note_live_servers(&mut self, from: &NodeEndpoint, update: &LinkUpdate) {
        let Some(entry) = update.claim_of(&from.datacenter) else { return };
        let live = entry.servers.iter().filter(|(_, server)| server.status == WanServerStatus::Alive);
        self.live_servers = live.map(|(name, _)| name.clone()).collect();
        // The peer no longer lists the address that the link uses.
        if self.endpoint().is_some() && !entry.addresses().contains(&from.address) {
            self.wake.notify_one();
        }
    }

    /// Merges the peer's links to datacenters other than `own`. Returns those that it has lost, if it is trusted.
    fn merge_reports<'u>(&mut self, own: &DatacenterName, update: &'u LinkUpdate) -> Vec<&'u DatacenterName> {
        let mut lost = Vec::new();
        for (name, report) in update.reports.iter().filter(|(name, _)| name != own) {
            let cluster = report.as_ref().and_then(|report| report.cluster.as_ref());
            let is_full = self.reported_names.len() >= DATACENTERS_MAX && !self.reported_names.contains(name);
            if is_full || cluster.is_some_and(|cluster| cluster.0.len() > NAME_BYTES_MAX) {
                continue;
            }
            self.reported_names.insert(name.clone());
            if let Some(report) = report {
                self.reports.insert(name.clone(), report.clone());
            } else if self.reports.remove(name).is_some() && self.trust == DatacenterTrust::Trusted {
                lost.push(name);
            }
        }
        lost
    }
}

impl LinkTable {
    pub(super) fn new(own: DatacenterName, address_filter: Option<Arc<dyn WanAddressFilter>>) -> Self {
        let directory = DatacenterDirectory::new(own, address_filter);
        Self {
            directory,
            links: BTreeMap::new(),
            loaded: None,
            restrictions: Restrictions::default(),
            restrictions_changed: 0,
            primary: None,
            acl_origin: None,
            refreshed: 0,
            has_local_change: false,
        }
    }

    /// Returns the entry of a datacenter. What it says over a working link outranks a report that its servers have
    /// left. The directory keeps the report, so that they learn of it and refute it everywhere.
    pub(super) fn entry(&self, name: &DatacenterName) -> Option<Cow<'_, DatacenterEntry>> {
        let mut entry = Cow::Borrowed(self.directory.get(name)?);
        let link = self.links.get(name).filter(|link| link.endpoint().is_some());
        for live in link.into_iter().flat_map(|link| &link.live_servers) {
            if entry.servers.get(live).is_some_and(|server| server.status == WanServerStatus::Left) {
                entry.to_mut().servers.get_mut(live)?.status = WanServerStatus::Alive;
            }
        }
        Some(entry)
    }

    /// Updates the links after a change, and returns whether anything differs for callers. `via` is this server's own
    /// setting, and `judge` returns the trust in a datacenter.
    pub(super) fn refresh(
        &mut self,
        via: &[DatacenterName],
        judge: impl Fn(&Restrictions, &DatacenterName) -> DatacenterTrust,
        now: Instant,
    ) -> bool {
        let changed: Vec<_> = self.directory.entries_after(self.refreshed).map(|entry| entry.name.clone()).collect();
        changed.iter().for_each(|name| self.follow_entry(name, via, now));
        let mut has_changed = std::mem::take(&mut self.has_local_change) || self.refreshed != self.directory.sequence;
        self.refreshed = self.directory.sequence;
        for (name, link) in self.links.iter_mut().filter(|(_, link)| link.may_dial) {
            let trust = judge(&self.restrictions, name);
            if trust != link.trust && link.cursor.take().is_some() {
                // Fetch again what was ignored.
                link.wake.notify_one();
            }
            link.trust = trust;
        }

        let neighbors: Vec<_> = self.neighbors().collect();
        // The spokes of a hub relay to nobody, and checking each of them for each link would take quadratic time.
        let relays: Vec<_> = neighbors.iter().copied().filter(|(_, link)| !link.reports.is_empty()).collect();
        let states: Vec<_> =
            self.links.iter().map(|(name, link)| self.state_of(name, link, &relays, &neighbors)).collect();
        for (link, state) in self.links.values_mut().zip(states).filter(|(link, state)| link.state.0 != *state) {
            if matches!(link.state.0, Some(LinkState::Relayed(_))) {
                // The direct link may be in a long backoff.
                link.wake.notify_one();
            }
            link.state = (state, now);
            has_changed = true;
        }
        has_changed
    }

    /// Returns whether any datacenter besides `peer` rejects this cluster because another owns its name.
    pub(super) fn is_rejected_by_other_than(&self, peer: &DatacenterName) -> bool {
        let mut others = self.links.iter().filter(|(name, _)| *name != peer);
        others.any(|(_, link)| link.health.conflict().is_some_and(|it| Some(&it.claimant) == self.directory.identity()))
    }

    pub(super) fn is_primary(&self) -> bool {
        self.primary.as_ref() == Some(&self.directory.own)
    }

    /// Notes whose decisions count. After a change they are exchanged again, because they may have been ignored.
    pub(super) fn set_primary(&mut self, primary: &DatacenterName, acl_origin: Option<&ClusterId>) {
        if self.primary.as_ref() == Some(primary) && self.acl_origin.as_ref() == acl_origin {
            return;
        }
        self.primary = Some(primary.clone());
        self.acl_origin = acl_origin.cloned();
        if self.is_primary() {
            self.restrictions_changed = self.directory.mark_all_changed();
        } else if let Some(link) = self.links.get_mut(primary) {
            link.cursor = None;
            link.wake.notify_one();
        }
    }

    /// Merges restrictions, and tells the peers if that changes them.
    pub(super) fn merge_restrictions(&mut self, other: &Restrictions) {
        let old = self.restrictions.clone();
        self.restrictions.merge(other);
        if self.restrictions != old {
            self.restrictions_changed = self.directory.next_sequence();
        }
    }

    fn follow_entry(&mut self, name: &DatacenterName, via: &[DatacenterName], now: Instant) {
        let own = &self.directory.own;
        let Some(entry) = self.directory.get(name).filter(|entry| entry.exists() && name != own) else {
            self.links.remove(name);
            return;
        };

        // An entry in `via` is enough, so that two datacenters that both set it can be linked from one side.
        let is_allowed = via.contains(name) || (entry.links_with(own) && (via.is_empty() || lists(entry, own)));
        let may_dial = is_allowed && !entry.is_awaited;
        let owner = entry.cluster.clone();
        let link = self.links.entry(name.clone()).or_insert_with(|| DatacenterLink::new(now));
        if link.endpoint().is_none_or(|endpoint| !entry.addresses().contains(&endpoint.address)) {
            link.wake.notify_one();
        }
        if link.endpoint().is_some() {
            // The report names the cluster, which may have changed.
            link.reported = self.directory.sequence;
        }

        if link.may_dial != may_dial {
            *link = DatacenterLink { may_dial, reported: self.directory.next_sequence(), ..DatacenterLink::new(now) };
        }
        if link.owner != owner {
            link.owner = owner;
            // The former owner may still respond at a listed address or through a tunnel. A server identifies itself
            // only to a call without a position.
            link.cursor = None;
            link.wake.notify_one();
            if link.endpoint().is_some() {
                tracing::debug!(dc = %name, "probing a link again because another cluster owns the name now");
                self.set_health(name, LinkHealth::Connecting);
            }
        }
    }

    /// Changes the health of a link. Peers are told only what matters to them, not each new reason for a failure.
    pub(super) fn set_health(&mut self, name: &DatacenterName, health: LinkHealth) {
        let Some(link) = self.links.get_mut(name).filter(|link| link.health != health) else { return };
        let visible = |link: &DatacenterLink| (std::mem::discriminant(&link.health), link.needs_tunnel);
        let before = visible(link);
        match &health {
            LinkHealth::Up { is_tunnel, .. } => (link.was_up, link.needs_tunnel) = (true, Some(*is_tunnel)),
            LinkHealth::Connecting | LinkHealth::Down { .. } => link.needs_tunnel = link.needs_tunnel.filter(|it| *it),
        }
        link.health = health;
        link.heartbeat = None;
        self.has_local_change = true;
        if visible(link) != before {
            link.reported = self.directory.next_sequence();
        }
    }

    /// Applies the reports in the response of a server to a request for the changes after `requested`.
    pub(super) fn apply_reports(
        &mut self,
        from: &NodeEndpoint,
        requested: Option<LinkCursor>,
        update: &LinkUpdate,
        now: Instant,
    ) {
        let Some(link) = self.links.get_mut(&from.datacenter) else { return };
        // Responses of other servers, to announcements and hedged calls, must not replace the link's position.
        if link.endpoint().is_some_and(|current| current != from) {
            return;
        }

        link.last_contact = Some(now);
        match ReportOrder::of(update, requested, link.cursor) {
            order @ (ReportOrder::Outdated | ReportOrder::Gap) => {
                let dc = &from.datacenter;
                tracing::debug!(%dc, ?order, "ignoring link reports that do not continue from the link's position");
                return;
            }
            ReportOrder::Continues => {}
            ReportOrder::Restarts => {
                link.reports.clear();
                link.reported_names.clear();
            }
        }

        link.cursor = update.cursor;
        link.note_former_servers(&self.directory.own, update);
        link.note_live_servers(from, update);
        if let Some(owes) = update.needs_tunnel.filter(|owes| *owes != link.owes_tunnel) {
            link.owes_tunnel = owes;
            self.has_local_change = true;
        }

        let lost = link.merge_reports(&self.directory.own, update);
        // Otherwise this server would offer itself as a relay to a lost datacenter until its next heartbeat.
        let suspects = lost.into_iter().filter_map(|name| self.links.get(name));
        suspects.filter(|link| link.endpoint().is_some()).for_each(|link| link.wake.notify_one());
    }

    /// Returns the links that can carry relayed requests, or may soon.
    fn neighbors(&self) -> impl Iterator<Item = (&DatacenterName, &DatacenterLink)> {
        let links = self.links.iter().filter(|(_, link)| link.may_dial && link.trust == DatacenterTrust::Trusted);
        links.filter(|(_, link)| !matches!(link.health, LinkHealth::Down { .. }))
    }

    /// Returns the round-trip time through a neighbor that has a link to `name`. It is infinite until it is measured.
    fn through(&self, name: &DatacenterName, neighbor: &DatacenterLink) -> Option<Duration> {
        // Reports count only while the link to the neighbor is up.
        neighbor.endpoint()?;
        let report = neighbor.reports.get(name)?;
        let is_same_cluster = match (&report.cluster, &self.directory.get(name)?.cluster) {
            (Some(reported), Some(known)) => reported.stands_for(known),
            (reported, known) => reported == known,
        };
        let legs = neighbor.distance.stable.zip(report.round_trip);
        is_same_cluster.then(|| legs.map_or(Duration::MAX, |(first, second)| first.saturating_add(second)))
    }

    fn state_of(
        &self,
        name: &DatacenterName,
        link: &DatacenterLink,
        relays: &[(&DatacenterName, &DatacenterLink)],
        neighbors: &[(&DatacenterName, &DatacenterLink)],
    ) -> Option<LinkState> {
        if let LinkHealth::Up { is_tunnel, .. } = link.health {
            return Some(if is_tunnel { LinkState::InboundOnly } else { LinkState::Direct });
        }
        if self.directory.get(name).is_some_and(|entry| entry.is_awaited) {
            return Some(LinkState::Unreachable);
        }
        let relays = relays.iter().filter_map(|(relay, neighbor)| Some((self.through(name, neighbor)?, *relay)));
        let is_new = |relay| !matches!(&link.state.0, Some(LinkState::Relayed(current)) if current == relay);
        if let Some((_, relay)) = relays.min_by_key(|(distance, relay)| (is_new(*relay), *distance)) {
            return Some(LinkState::Relayed(relay.clone()));
        }

        let is_undecided = |(_, neighbor): &(_, &DatacenterLink)| !neighbor.reported_names.contains(name);
        match link.health {
            LinkHealth::Down { is_rejected: true, .. } => Some(LinkState::Rejected),
            LinkHealth::Connecting if link.may_dial => None,
            LinkHealth::Connecting if link.state.0.is_none() && neighbors.iter().any(is_undecided) => None,
            _ => Some(LinkState::Unreachable),
        }
    }

    pub(super) fn route(&self, name: &DatacenterName) -> Result<WanRoute, ForwardError> {
        let (Some(link), Some(entry)) = (self.links.get(name), self.directory.get(name)) else {
            let is_loaded = self.directory.own_entry().is_some();
            return Err(if is_loaded { ForwardError::UnknownDatacenter } else { ForwardError::Unreachable });
        };
        let is_pending = link.state.0.is_none();
        let is_direct = link.endpoint().is_some() || (is_pending && link.may_dial);
        let may_reach = |(relay, neighbor): &(&DatacenterName, &DatacenterLink)| {
            *relay != name && (self.through(name, neighbor).is_some() || is_pending)
        };
        let relays = self.neighbors().filter(may_reach).map(|(relay, _)| relay.clone());
        Ok(WanRoute {
            is_direct,
            relays: if is_direct { Vec::new() } else { relays.collect() },
            cluster: entry.cluster.clone(),
            confirmed_at: if link.has_quality(PeerQuality::Current) { link.last_contact } else { None },
            heartbeat: link.heartbeat,
            is_withdrawn: link.endpoint().is_none() && is_marked_withdrawn(entry),
        })
    }

    /// Returns the server that carries the internal calls for a datacenter.
    pub(super) fn stream_endpoint(&self, name: &DatacenterName) -> Option<&NodeEndpoint> {
        let link = self.links.get(name)?;
        match &link.state.0 {
            Some(LinkState::Relayed(relay)) => self.links.get(relay)?.endpoint(),
            _ => link.endpoint(),
        }
    }

    /// Returns the distance that orders a datacenter, if it has been measured.
    pub(super) fn distance(&self, name: &DatacenterName, link: &DatacenterLink) -> Option<Duration> {
        match &link.state.0 {
            Some(LinkState::Relayed(relay)) => {
                self.through(name, self.links.get(relay)?).filter(|it| *it < Duration::MAX)
            }
            _ => link.distance.stable,
        }
    }

    /// Returns the changes after a sequence number, for a server of `caller`.
    pub(super) fn update_after(
        &self,
        sequence: u64,
        caller: &DatacenterName,
        digest: Option<&DirectoryDigest>,
        now: Instant,
    ) -> LinkUpdate {
        let report = |(name, link): (&DatacenterName, &DatacenterLink)| {
            let cluster = self.directory.get(name).and_then(|entry| entry.cluster.clone());
            (name.clone(), link.endpoint().map(|_| LinkReport { cluster, round_trip: link.distance.stable }))
        };
        LinkUpdate {
            entries: self.directory.entries_for(sequence, digest),
            reports: self.links.iter().filter(|(_, link)| link.reported > sequence).map(report).collect(),
            needs_tunnel: self.links.get(caller).filter(|it| it.reported > sequence).and_then(|it| it.needs_tunnel),
            restrictions: (self.restrictions_changed > sequence).then(|| self.restrictions.clone()),
            former_servers: self.directory.conflicts(now).into_iter().find(|it| it.is_about_former_servers_of(caller)),
            ..LinkUpdate::default()
        }
    }
}

/// Returns whether a datacenter names `other` in its `federation.via`.
fn lists(entry: &DatacenterEntry, other: &DatacenterName) -> bool {
    entry.gateways().any(|(_, server)| server.via.contains(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_limited_in_number_and_in_the_length_of_the_cluster_id() {
        let name = |text: &str| DatacenterName::new(text).unwrap();
        for (count, id_bytes, expected) in
            [(DATACENTERS_MAX + 1, 1, DATACENTERS_MAX), (1, NAME_BYTES_MAX, 1), (1, NAME_BYTES_MAX + 1, 0)]
        {
            let mut table = LinkTable::new(name("edge"), None);
            let now = Instant::now();
            table.links.insert(name("hub"), DatacenterLink::new(now));
            let report = LinkReport { cluster: Some(ClusterId("x".repeat(id_bytes).into())), round_trip: None };
            let reports = (0..count).map(|number| (name(&format!("dc{number}")), Some(report.clone()))).collect();
            let from = NodeEndpoint { address: ([10, 0, 0, 1], 8302).into(), datacenter: name("hub") };
            table.apply_reports(&from, None, &LinkUpdate { reports, ..LinkUpdate::default() }, now);
            let link = &table.links[&from.datacenter];
            assert_eq!((link.reports.len(), link.reported_names.len()), (expected, expected), "{count} {id_bytes}");
        }
    }

    #[test]
    fn a_link_is_probed_again_after_its_name_has_changed_owner() {
        let [own, other] = ["dc1", "dc2"].map(|name| DatacenterName::new(name).unwrap());
        let endpoint = NodeEndpoint { address: ([10, 0, 0, 1], 8302).into(), datacenter: other.clone() };
        let server = tribune_core::federation::WanServer {
            version: 1,
            status: WanServerStatus::Alive,
            address: endpoint.address,
            tags: BTreeMap::new(),
            via: Vec::new(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        };
        let mut table = LinkTable::new(own, None);
        for (cluster, name, stays_up) in [("id", "s1", false), ("id", "s2", true), ("id.7", "s2", false)] {
            table.directory.edit(&other, |entry| {
                entry.cluster = Some(ClusterId(cluster.into()));
                entry.servers.insert(name.into(), server.clone());
            });
            table.refresh(&[], |_, _| DatacenterTrust::default(), Instant::now());
            let link = table.links.get_mut(&other).unwrap();
            assert_eq!([link.endpoint().is_some(), link.cursor.is_some()], [stays_up; 2], "{cluster} {name}");
            link.cursor = Some(LinkCursor(1, 1));
            let peer = PeerQuality::Current;
            table.set_health(&other, LinkHealth::Up { endpoint: endpoint.clone(), peer, is_tunnel: false });
        }
    }

    #[test]
    fn an_awaited_datacenter_is_unreachable_and_is_not_dialed() {
        let [own, other] = ["dc1", "dc2"].map(|name| DatacenterName::new(name).unwrap());
        let mut table = LinkTable::new(own, None);
        table.directory.edit(&other, |entry| entry.is_awaited = true);
        table.refresh(&[], |_, _| DatacenterTrust::Trusted, Instant::now());
        assert!(!table.route(&other).unwrap().exists());
        assert!(!table.links[&other].may_dial);
        assert_eq!(table.links[&other].state.0, Some(LinkState::Unreachable));
    }
}
