//! The status of the federation as one server sees it.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use smol_str::SmolStr;

use super::{ClusterId, DatacenterEntry, DatacenterTrust, UnknownDatacenters};
use crate::config_entry::{ConfigKind, SamenessGroup, WILDCARD};
use crate::ids::DatacenterName;
use crate::state::State;
use crate::time::Timestamp;

/// The status of all datacenters, and the problems that concern no single link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FederationStatus {
    /// The local datacenter, then the others by name.
    pub datacenters: Vec<DatacenterStatus>,
    /// The names that two clusters have claimed recently, whether this datacenter is one of them or not.
    pub conflicts: Vec<NameConflict>,
    /// The last error of `retry_join_wan`, while it has not joined any other datacenter.
    pub join_failure: Option<String>,
    /// The secondaries that cannot replicate ACLs from this datacenter, because it has not added them.
    /// Restricted ones are omitted.
    pub not_added: Vec<DatacenterName>,
    /// The sameness groups that name other datacenters, none of which is known.
    pub dangling_groups: Vec<SmolStr>,
    /// The names that are written somewhere, although no datacenter has them.
    pub unknown_datacenters: UnknownDatacenters,
    /// The datacenters that this server's configuration names, each with its key.
    pub configured_names: Vec<(&'static str, DatacenterName)>,
    /// The datacenters that may still run Consul, and then have no status.
    pub consul_datacenters: Vec<DatacenterName>,
    /// The datacenters whose services this server would not fully know in a partition.
    pub cache_problems: Vec<(DatacenterName, CacheProblem)>,
    /// Whether this datacenter has the built-in CA. No other shares it, so only invitations can connect them.
    pub has_builtin_ca: bool,
    /// Whether this datacenter is a copy from `init -restore -rehearse`, which never federates.
    pub is_rehearsal: bool,
}

/// The reason that the cached services of another datacenter are incomplete, outdated or not durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheProblem {
    /// Changes have been outstanding for a long time.
    Stalled,
    /// Not all services fit into the datacenter's share of the cache.
    TooLarge,
    /// The last attempt to save them failed.
    Unsaved,
    /// The list of services alone exceeds its limit, so nothing is cached.
    ListTooLarge,
    /// The datacenter does not let this one follow its changes.
    Denied,
    /// It has ACL changes that this one lacks, and sends them with its services.
    AclsBehind,
    /// It has such changes and cannot send them, so most tokens are refused.
    AclsUnknown,
}

impl FederationStatus {
    /// Finds the admissions and sameness groups in `state` that do not match the known datacenters. `is_primary` is
    /// whether `own` is the primary and has ACLs enabled. Also takes the drains from `state`, because lookups do.
    pub fn compare_with(&mut self, state: &State, own: &DatacenterName, is_primary: bool) {
        self.has_builtin_ca = state.acl().hosts().next().is_some();
        for DatacenterStatus { entry, .. } in &mut self.datacenters {
            entry.drain = state.federation().datacenter(&entry.name).map(|recorded| recorded.drain).unwrap_or_default();
        }

        let others = self.datacenters.iter().map(|it| &it.entry).filter(|it| it.name != *own && !it.is_removed);
        let is_not_added = |entry: &&DatacenterEntry| {
            let is_secondary = entry.servers.values().any(|server| server.primary.as_ref() == Some(own));
            is_primary && is_secondary && state.trust(&entry.name, Some(own)) == DatacenterTrust::NotAdded
        };
        self.not_added = others.clone().filter(is_not_added).map(|entry| entry.name.clone()).collect();

        let is_unknown = |member: &SmolStr| member != WILDCARD && others.clone().all(|it| member != it.name.as_str());
        let is_dangling = |group: &SamenessGroup| {
            let mut remote = group.members.iter().filter(|member| *member != own.as_str()).peekable();
            remote.peek().is_some() && remote.all(is_unknown)
        };
        let groups = state.config_entries(ConfigKind::SamenessGroup).map(|entry| &entry.value);
        let dangling = groups.filter(|entry| entry.as_sameness_group().is_some_and(is_dangling));
        self.dangling_groups = dangling.map(|entry| entry.name.clone()).collect();
    }
}

/// The status of one datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatacenterStatus {
    /// Its directory entry. A removed datacenter has no servers.
    pub entry: DatacenterEntry,
    /// How this server reaches it.
    pub state: LinkState,
    /// How far this server trusts it.
    pub trust: DatacenterTrust,
    /// When it entered that state, or when this server started if that is later.
    pub since: Timestamp,
    /// Why it is not reached directly. Empty if it is.
    pub reason: String,
    /// The name conflict that `reason` describes, if it describes one.
    pub conflict: Option<NameConflict>,
    /// The round-trip time, if it is reachable and has been measured.
    pub round_trip: Option<Duration>,
    /// The time since its cached services were last confirmed. `None` if none are cached.
    pub cache_age: Option<Duration>,
}

/// How a server reaches a datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkState {
    /// It is the server's own datacenter.
    Local,
    /// The server connects to it.
    Direct,
    /// Requests go through this other datacenter.
    Relayed(DatacenterName),
    /// Requests go through a reverse tunnel that it has opened.
    InboundOnly,
    /// None of its servers responds.
    Unreachable,
    /// One side rejects the other's certificate or identity, or it was removed. It is displayed as `unreachable`,
    /// because requests fail in the same way. The reason and the remedy tell the two apart.
    Rejected,
}

/// Two clusters that use the same datacenter name.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NameConflict {
    /// The name.
    pub datacenter: DatacenterName,
    /// The cluster that owns the name.
    pub owner: ClusterId,
    /// The addresses of its servers.
    pub owner_addresses: Vec<SocketAddr>,
    /// The cluster that is rejected.
    pub claimant: ClusterId,
    /// The addresses of its servers.
    pub claimant_addresses: Vec<SocketAddr>,
}

impl NameConflict {
    /// Returns whether the rejected servers belong to an earlier rebuild of `datacenter`.
    pub fn is_about_former_servers_of(&self, datacenter: &DatacenterName) -> bool {
        self.datacenter == *datacenter && self.owner.supersedes(&self.claimant)
    }

    /// Returns the addresses of the rejected servers, without those that the owner has taken over. The rejected cluster
    /// still lists the lost server at whose address it was rebuilt.
    fn former_addresses(&self) -> Vec<SocketAddr> {
        let mut former = self.claimant_addresses.clone();
        former.retain(|address| !self.owner_addresses.contains(address));
        let has_own_host = |address: &SocketAddr| self.owner_addresses.iter().all(|owner| owner.ip() != address.ip());
        // Behind one NAT address, only the ports tell the servers apart.
        if former.iter().any(has_own_host) {
            former.retain(has_own_host);
        }
        former
    }
}

impl LinkState {
    /// Returns whether requests can be sent to the datacenter.
    pub fn is_reachable(&self) -> bool {
        !matches!(self, Self::Unreachable | Self::Rejected)
    }
}

impl fmt::Display for NameConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |addresses: &[SocketAddr]| addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let Self { datacenter, owner, claimant, .. } = self;
        if owner.supersedes(claimant) {
            let former = self.former_addresses();
            return write!(
                f,
                "datacenter '{datacenter}' was rebuilt on new servers ({}), so its former servers ({}) are rejected, \
                 although they are running",
                list(&self.owner_addresses),
                if former.is_empty() { "behind the same addresses".to_owned() } else { list(&former) },
            );
        }
        write!(
            f,
            "two datacenters are called '{datacenter}': cluster {owner} ({}) owns the name, and cluster {claimant} \
             ({}) is rejected; if it replaces the owner, run `tribune federation add {datacenter}` on a server of \
             the primary (of the other datacenters if {datacenter} is the primary or ACLs are off), or else rename it",
            list(&self.owner_addresses),
            list(&self.claimant_addresses),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_of_the_rebuild_is_not_listed_as_a_former_one() {
        let parse = |text: &str| text.split(", ").map(|address| address.parse().unwrap()).collect::<Vec<_>>();
        for (listed, expected) in [
            ("10.0.0.1:8302, 10.0.0.2:8302", "10.0.0.2:8302"),
            ("10.0.0.1:9302, 10.0.0.2:9302", "10.0.0.2:9302"),
            ("10.0.0.1:8302, 10.0.0.1:9302", "10.0.0.1:9302"),
            ("10.0.0.1:8302", "behind the same addresses"),
        ] {
            let conflict = NameConflict {
                datacenter: DatacenterName::new("dc1").unwrap(),
                owner: ClusterId("id.7".into()),
                owner_addresses: parse("10.0.0.1:8302"),
                claimant: ClusterId("id".into()),
                claimant_addresses: parse(listed),
            };
            assert!(conflict.to_string().contains(&format!("former servers ({expected})")), "{conflict}");
        }
    }
}
