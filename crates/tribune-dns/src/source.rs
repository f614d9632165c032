//! The DNS server's data sources: the local catalog and remote lookups.

use std::net::IpAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use tribune_core::dns::DnsSubject;
use tribune_core::federation::{FederatedRecords, ServiceSearch};
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::{Authority, CallError, Catalog, DatacenterName, FoldedName, FoundRecords, RemoteLookup, Timestamp};

/// The data sources for DNS answers.
#[derive(Clone)]
pub struct DnsSources {
    /// The local datacenter's catalog.
    pub catalog: Arc<dyn Catalog>,
    /// Whether this node has the whole catalog, as servers do. Client agents fetch it by topic.
    pub has_whole_catalog: bool,
    /// Lookups in other datacenters, searches across datacenters, and prepared query execution.
    pub remote: Arc<dyn RemoteLookup>,
    /// Called for queries about a service of the local datacenter.
    pub on_service_query: Option<ServiceQueryObserver>,
}

/// A callback that receives a service, the address of a client, the number of its queries and their time.
pub type ServiceQueryObserver = Arc<dyn Fn(&FoldedName, IpAddr, u32, Timestamp) + Send + Sync>;

/// A stub for a standalone catalog. It knows no other datacenters and executes no prepared queries that need their own
/// token or a client's address.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoOtherDatacenters;

impl RemoteLookup for NoOtherDatacenters {
    fn cached(&self, _: &DatacenterName, _: &DnsSubject, _: &QueryOrigin, _: &Authority) -> Option<FoundRecords> {
        None
    }

    fn fetch<'a>(
        &'a self,
        _: &'a DatacenterName,
        _: &'a DnsSubject,
        _: &'a QueryOrigin,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move { Err(CallError::Refused("there are no other datacenters".to_owned())) })
    }

    fn cached_search(&self, _: &ServiceSearch, _: &Authority) -> Option<FederatedRecords> {
        None
    }

    fn search<'a>(
        &'a self,
        _: &'a ServiceSearch,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move { Err(CallError::Refused("there are no other datacenters".to_owned())) })
    }
}
