//! Where DNS has its answers from: the catalog of our own datacenter, and what others have.

use std::sync::Arc;

use async_trait::async_trait;
use tribune_core::dns::DnsSubject;
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::{Authority, CallError, Catalog, DatacenterName, FoundRecords, RemoteLookup};

/// Where the answers come from.
#[derive(Clone)]
pub struct DnsSources {
    /// Our own datacenter.
    pub catalog: Arc<dyn Catalog>,
    /// Whether this node has all of that catalog, as servers do; client agents ask for it topic by topic.
    pub has_whole_catalog: bool,
    /// The other datacenters, and what prepared queries find.
    pub remote: Arc<dyn RemoteLookup>,
}

/// For a catalog on its own: there are no other datacenters, and no prepared query is executed with its own token or
/// for a client's address.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoOtherDatacenters;

#[async_trait]
impl RemoteLookup for NoOtherDatacenters {
    fn at_hand(&self, _: &DatacenterName, _: &DnsSubject, _: &QueryOrigin, _: &Authority) -> Option<FoundRecords> {
        None
    }

    async fn fetch(
        &self,
        _: &DatacenterName,
        _: &DnsSubject,
        _: &QueryOrigin,
        _: &Authority,
    ) -> Result<FoundRecords, CallError> {
        Err(CallError::Refused("there are no other datacenters".to_owned()))
    }
}
