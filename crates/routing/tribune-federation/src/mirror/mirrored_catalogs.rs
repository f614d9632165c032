//! Connects the mirror to the server's resolver and RPC service.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tribune_core::{Authority, CallError, DatacenterName, FoundRecords, Topic};
use tribune_rpc::calls::decode_message;
use tribune_rpc::{ForwardError, RemoteCatalog};
use tribune_rpc_server::MirroredCatalogs;

use super::CatalogMirror;
use super::datacenter::MirrorReadMode;
use super::siblings::PrefetchRequest;

impl MirroredCatalogs for CatalogMirror {
    fn cached_topic(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> Option<Result<FoundRecords, CallError>> {
        self.peek(datacenter, topic, caller, MirrorReadMode::Cached)
    }

    fn read_topic<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        topic: &'a Topic,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(self.read(datacenter, topic, caller))
    }

    fn resolver_in(&self, datacenter: DatacenterName) -> RemoteCatalog {
        self.0.queries.catalog(datacenter)
    }

    fn to_inspecting(&self) -> Arc<dyn MirroredCatalogs> {
        Arc::new(self.for_inspection())
    }

    fn handle_prefetch(&self, request: &[u8]) -> Result<(), ForwardError> {
        self.prefetch(&decode_message::<PrefetchRequest>(request)?.0);
        Ok(())
    }

    fn handle_slice_copy<'a>(&'a self, request: &'a [u8]) -> BoxFuture<'a, Result<Bytes, ForwardError>> {
        Box::pin(async move { self.serve_copies(decode_message(request)?).await })
    }
}
