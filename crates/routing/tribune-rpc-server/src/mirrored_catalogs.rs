//! What a server needs from its cache of other datacenters. `CatalogMirror` in `tribune-federation` implements it.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tribune_core::federation::RemoteCatalogs;
use tribune_core::{Authority, CallError, DatacenterName, FoundRecords, Topic};
use tribune_rpc::{ForwardError, RemoteCatalog};

/// A server's cache of the other members of the federation.
pub trait MirroredCatalogs: RemoteCatalogs {
    /// Returns the result of [`MirroredCatalogs::read_topic`], unless that needs a remote call.
    fn cached_topic(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> Option<Result<FoundRecords, CallError>>;

    /// Returns the records of a service or node. Fails like [`RemoteCatalogs::read_service`].
    fn read_topic<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        topic: &'a Topic,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>>;

    /// Returns a resolver that has `datacenter` itself resolve a lookup, such as one of its prepared queries.
    fn resolver_in(&self, datacenter: DatacenterName) -> RemoteCatalog;

    /// Returns the same cache, for reads that other datacenters must not count as uses of their services.
    fn to_inspecting(&self) -> Arc<dyn MirroredCatalogs>;

    /// Serves an encoded `/rpc/prefetch` request from another server of this datacenter.
    fn handle_prefetch(&self, request: &[u8]) -> Result<(), ForwardError>;

    /// Serves an encoded `/rpc/slice-copy` request from such a server, and returns the encoded response.
    fn handle_slice_copy<'a>(&'a self, request: &'a [u8]) -> BoxFuture<'a, Result<Bytes, ForwardError>>;
}
