//! Reads that span datacenters, for failover and for the union of all datacenters.

use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::authority::Authority;
use crate::call_error::CallError;
use crate::catalog::FoundRecords;
use crate::ids::{DatacenterName, FoldedName, Index, ServiceName};
use crate::state::{OutlineCounts, Topic};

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

    /// Returns the result of [`RemoteCatalogs::read_service`], unless that needs a remote call. The caller ranks the
    /// datacenter, so if that has the service, its silence is measured for some time afterward.
    fn cached_service(
        &self,
        datacenter: &DatacenterName,
        service: &FoldedName,
        caller: &Authority,
    ) -> Option<Result<FoundRecords, CallError>>;

    /// Returns the instances of a service in another datacenter.
    ///
    /// # Errors
    ///
    /// [`CallError::Refused`] if the datacenter is unknown. [`CallError::Denied`] if it rejects the token or this
    /// datacenter. Any other error means that it is unreachable and nothing recent enough is cached.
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

    /// Returns whether the last known list of a datacenter's services, however old, has no trace of one that the caller
    /// may see. `false` if there is no list. Never waits.
    fn lacked_service(&self, datacenter: &DatacenterName, service: &FoldedName, caller: &Authority) -> bool;

    /// Returns the age below which records that a client agent has are newer than all that the cache knows of a topic,
    /// as after a start without a copy. The agent then keeps them. Zero if the topic is cached, absent or hidden.
    fn gap(&self, datacenter: &DatacenterName, topic: &Topic, caller: &Authority) -> Duration;

    /// Like [`RemoteCatalogs::read_service`], for a `?stale` read. After an error, that read has to be forwarded.
    fn read_stale_service<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        service: &'a FoldedName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<FoundRecords>, CallError>>;

    /// Returns the nodes of a datacenter for a `?stale` read. After an error, that read has to be forwarded.
    fn read_stale_nodes<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<FoundRecords>, CallError>>;

    /// Like [`RemoteCatalogs::list_services`], for a `?stale` read. After an error, that read has to be forwarded.
    fn list_stale_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<RemoteServiceList>, CallError>>;

    /// Returns the number of changes so far. A blocking query takes it before it reads.
    fn generation(&self) -> u64;

    /// Returns once the result of a read may have changed since the generation `seen`: its records, whether they are
    /// stale or expired, the caller's rights for them, or the members of the federation.
    fn wait_for_change<'a>(&'a self, watch: &'a RemoteWatch, seen: u64) -> BoxFuture<'a, ()>;
}

/// What a blocking query has read of other datacenters.
#[derive(Debug, Clone)]
pub struct RemoteWatch {
    /// The datacenters that can change its result.
    pub datacenters: Vec<DatacenterName>,
    /// A service, a node, or the list of services.
    pub topic: Topic,
    /// The authority that it reads with.
    pub caller: Authority,
    /// Whether it must notice a silent partition within seconds, and a new order of the datacenters. Otherwise the
    /// wait itself causes no traffic.
    pub is_prompt: bool,
}

/// The result of a `?stale` read of another datacenter's copy.
#[derive(Debug, Clone)]
pub struct StaleCopyRead<T> {
    /// The data.
    pub value: T,
    /// Its index and age.
    pub position: CopyPosition,
}

/// How the data of a read relates to its source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyPosition {
    /// The index that the source reports for the data, as far as the caller may know.
    pub index: Index,
    /// The source raises that index to the last change of a global token's rights, which is at most this.
    pub rights_index_max: Index,
    /// Whether the source has changes to the caller's rights that this datacenter lacks.
    pub has_revised_rights: bool,
    /// Whether the caller sees no such service.
    pub is_empty: bool,
    /// The time since the source last confirmed the data, however short.
    pub age: Duration,
    /// Whether the copy has no such service.
    pub is_absent: bool,
}

/// The records of a service in several datacenters.
#[derive(Debug, Clone, Default)]
pub struct FederatedRecords {
    /// The records by datacenter, in order of preference. A failover has one, or none if nothing matched. For DNS, it
    /// then has the local records if the name is not in use anywhere.
    pub parts: Vec<FoundRecords>,
    /// The datacenters that could have changed the result but are unreachable, whether `parts` has cached records of
    /// them or not.
    pub unreachable: Vec<DatacenterName>,
    /// Whether the node that filtered the parts has reported that the rules [hide everything](Self::hides_all_like).
    pub is_unreadable: bool,
}

/// The services of another datacenter that a caller may see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemoteServiceList<T = Vec<SmolStr>> {
    /// The names with their sorted tags or their counts, ordered by folded name.
    pub services: Vec<(ServiceName, T)>,
    /// The index of [`Topic::Services`] in that datacenter.
    pub index: Index,
    /// See [`FoundRecords::age`].
    pub age: Option<Duration>,
    /// Whether ACLs hide further services.
    pub is_filtered: bool,
}

/// A DNS lookup of a service across datacenters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceSearch {
    /// The datacenters to search.
    pub scope: SearchScope,
    /// The service.
    pub service: FoldedName,
    /// The tag that an instance must have to end a failover.
    pub tag: Option<SmolStr>,
    /// The named port that an instance must have to end a failover.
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

impl CopyPosition {
    /// Returns the position of a `?cached` read, which has an age only if it could not be confirmed.
    pub fn of_cached(index: Index, age: Option<Duration>) -> Self {
        Self { index, age: age.unwrap_or_default(), ..Self::default() }
    }
}

impl FederatedRecords {
    /// Returns whether the rules hide everything of the kind of `topic` in every part, so that finding nothing there
    /// means nothing.
    pub fn hides_all_like(&self, topic: &Topic) -> bool {
        !self.parts.is_empty() && (self.is_unreadable || self.parts.iter().all(|it| it.authority.sees_none_like(topic)))
    }

    /// Returns the result that consists of one datacenter's records.
    pub fn of(part: FoundRecords) -> Self {
        let unreachable = part.age.map(|_| part.datacenter.clone()).into_iter().collect();
        Self { parts: vec![part], unreachable, is_unreadable: false }
    }

    /// Discards the parts that are older than `max_stale`, and lists their datacenters as unreachable.
    #[must_use]
    pub fn without_expired(mut self, max_stale: Option<Duration>) -> Self {
        let Some(max_stale) = max_stale else { return self };
        for part in self.parts.extract_if(.., |part| part.age.is_some_and(|age| age > max_stale)) {
            if !self.unreachable.contains(&part.datacenter) {
                self.unreachable.push(part.datacenter);
            }
        }
        self
    }

    /// Returns the age of the oldest part that could not be confirmed.
    pub fn age(&self) -> Option<Duration> {
        self.parts.iter().filter_map(|part| part.age).max()
    }
}
