//! The DNS server's data sources: the local catalog and remote lookups.

use std::net::IpAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use tribune_core::acl::TokenSecret;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupUpdates, Resolver, ServiceUse};
use tribune_core::{Authority, CallError, Catalog};

/// The data sources for DNS answers.
#[derive(Clone)]
pub struct DnsSources {
    /// The local datacenter's catalog.
    pub catalog: Arc<dyn Catalog>,
    /// Whether this node has the whole catalog, as servers do. Client agents fetch it by topic.
    pub has_whole_catalog: bool,
    /// Lookups in other datacenters, searches across datacenters, and prepared query execution.
    pub remote: Arc<dyn Resolver>,
    /// Called for queries about a service or a prepared query, in whichever datacenter.
    pub on_service_query: Option<ServiceQueryObserver>,
}

/// A callback that receives what was looked up, the address of the client, and the number of its queries.
pub type ServiceQueryObserver = Arc<dyn Fn(ServiceUse<&str>, IpAddr, u32) + Send + Sync>;

/// A stub for a standalone catalog. It knows no other datacenters and executes no prepared queries that need their own
/// token or a client's address.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoOtherDatacenters;

impl Resolver for NoOtherDatacenters {
    fn cached(&self, _: &Lookup, _: &Authority) -> Option<FederatedRecords> {
        None
    }

    fn resolve<'a>(&'a self, _: &'a Lookup, _: &'a Authority) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move { Err(CallError::Refused("there are no other datacenters".to_owned())) })
    }

    fn watch(&self, _: Lookup, _: TokenSecret) -> LookupUpdates {
        Box::pin(futures::stream::repeat(Err(CallError::Refused("there are no other datacenters".to_owned()).into())))
    }
}
