//! Reads that span datacenters, for failover and for the union of all datacenters.

use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::authority::Authority;
use crate::call_error::CallError;
use crate::catalog::FoundRecords;
use crate::ids::{DatacenterName, FoldedName, Index, ServiceName};
use crate::prepared_query::ServiceQuery;
use crate::state::OutlineCounts;

/// A server's access to the services of other datacenters, through its cache.
///
/// `caller` is always an authority of the local datacenter. Its permissions in the other datacenter are applied to the
/// result. No method waits longer than a few seconds, except [`RemoteCatalogs::wait_for_change`].
pub trait RemoteCatalogs: Send + Sync + 'static {
    /// Returns the other datacenters, nearest first. Those without a measurement come last. The order changes only
    /// after distances have differed by 20% for a minute.
    fn members(&self) -> Vec<DatacenterName>;

    /// Returns the trusted ones of [`RemoteCatalogs::members`]. Only these are searched without being named.
    fn nearest(&self) -> Vec<DatacenterName>;

    /// Returns the instances of a service in another datacenter.
    ///
    /// # Errors
    ///
    /// [`CallError::Refused`] if the datacenter is unknown. Any other error means that it is unreachable and nothing
    /// recent enough is cached.
    fn read_service<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        service: &'a FoldedName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>>;

    /// Returns the names and tags of the services in another datacenter. Fails like [`RemoteCatalogs::read_service`].
    fn list_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<RemoteServiceList, CallError>>;

    /// Returns the names and instance counts of the services in another datacenter, for overviews. It sends no token,
    /// and does not wait if they are cached. The counts are zero unless the caller may read every node.
    fn count_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<RemoteServiceList<OutlineCounts>, CallError>>;

    /// Returns the records of the first datacenter in `order` for which `matches` holds. A reachable datacenter takes
    /// precedence over the cached records of an unreachable one. An unknown datacenter is unreachable.
    ///
    /// `local` holds the records of this datacenter, which `order` may contain, and the caller's authority.
    fn first_match<'a>(
        &'a self,
        local: &'a FoundRecords,
        order: &'a [DatacenterName],
        service: &'a FoldedName,
        matches: &'a (dyn for<'r> Fn(&'r FoundRecords) -> bool + Sync),
    ) -> BoxFuture<'a, FederatedRecords>;

    /// Returns the records of all trusted datacenters: `local` first, then the others by distance.
    fn union<'a>(&'a self, local: &'a FoundRecords, service: &'a FoldedName) -> BoxFuture<'a, FederatedRecords>;

    /// Returns a number that increases whenever the result of another method may have changed.
    fn generation(&self) -> u64;

    /// Returns once the generation exceeds `seen`, and after two seconds at the latest. A blocking query must then read
    /// again, because only reads detect a silent partition promptly.
    fn wait_for_change(&self, seen: u64) -> BoxFuture<'_, ()>;

    /// Like [`RemoteCatalogs::wait_for_change`], but relies on the heartbeats of the links to detect a partition, so
    /// that an idle query of many datacenters causes no traffic.
    fn wait_without_polling(&self, seen: u64) -> BoxFuture<'_, ()> {
        self.wait_for_change(seen)
    }
}

/// The records of a service in several datacenters.
#[derive(Debug, Clone, Default)]
pub struct FederatedRecords {
    /// The records by datacenter, in order of preference. A failover has one, or none if nothing matched.
    pub parts: Vec<FoundRecords>,
    /// The datacenters that could have changed the result but are unreachable, whether `parts` has cached records of
    /// them or not.
    pub unreachable: Vec<DatacenterName>,
}

/// The services of another datacenter that a caller may see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemoteServiceList<T = Vec<SmolStr>> {
    /// The names with their sorted tags or their counts, ordered by folded name.
    pub services: Vec<(ServiceName, T)>,
    /// The index of [`Topic::Services`](crate::Topic::Services) in that datacenter.
    pub index: Index,
    /// See [`FoundRecords::age`].
    pub age: Option<Duration>,
}

/// A DNS lookup of a service across datacenters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ServiceSearch {
    /// The datacenters to search.
    pub scope: SearchScope,
    /// The service.
    pub service: FoldedName,
    /// The tag that an instance must have to end a failover.
    pub tag: Option<SmolStr>,
    /// The named port that an instance must have to end a failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<SmolStr>,
    /// Whether only Connect-native instances end a failover.
    pub connect: bool,
    /// Whether instances with warnings are unhealthy.
    pub only_passing: bool,
}

/// The datacenters that a search covers.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SearchScope {
    /// The first member of this sameness group that has a healthy instance.
    Group(FoldedName),
    /// All datacenters.
    All,
}

impl FederatedRecords {
    /// Returns the result of a failover on a server that cannot reach other datacenters.
    pub fn without_federation(local: &FoundRecords, order: &[DatacenterName], is_match: bool) -> Self {
        let is_found = is_match && order.contains(&local.datacenter);
        let tried = order.iter().take_while(|name| !is_found || **name != local.datacenter);
        Self {
            parts: is_found.then(|| local.clone()).into_iter().collect(),
            unreachable: tried.filter(|name| **name != local.datacenter).cloned().collect(),
        }
    }

    /// Returns the age of the oldest part that could not be confirmed.
    pub fn age(&self) -> Option<Duration> {
        self.parts.iter().filter_map(|part| part.age).max()
    }
}

impl ServiceSearch {
    /// Returns the criteria for an instance that ends a failover.
    pub fn to_query(&self) -> ServiceQuery {
        ServiceQuery {
            service: self.service.as_str().to_owned(),
            tags: self.tag.iter().map(SmolStr::to_string).collect(),
            connect: self.connect,
            only_passing: self.only_passing,
            ..ServiceQuery::default()
        }
    }
}
