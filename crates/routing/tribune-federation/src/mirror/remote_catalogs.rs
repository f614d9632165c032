//! The cache as the source of lookups: the datacenters that it covers, their services, and waits for their changes.

use std::time::Duration;

use futures::future::BoxFuture;
use tribune_core::federation::{RemoteCatalogs, RemoteServiceList, RemoteWatch, StaleCopyRead};
use tribune_core::state::OutlineCounts;
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, Topic};

use super::CatalogMirror;
use super::datacenter::MirrorReadMode;

impl RemoteCatalogs for CatalogMirror {
    fn members(&self) -> Vec<DatacenterName> {
        self.0.forwarder.topology().nearest()
    }

    fn nearest(&self) -> Vec<DatacenterName> {
        self.members().into_iter().filter(|name| self.is_trusted(name)).collect()
    }

    fn cached_service(
        &self,
        datacenter: &DatacenterName,
        service: &FoldedName,
        caller: &Authority,
    ) -> Option<Result<FoundRecords, CallError>> {
        self.peek(datacenter, &Topic::Service(service.clone()), caller, MirrorReadMode::Ranked)
    }

    fn read_service<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        service: &'a FoldedName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move { self.read(datacenter, &Topic::Service(service.clone()), caller).await })
    }

    fn list_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<RemoteServiceList, CallError>> {
        Box::pin(async move { self.read_list(datacenter, caller, MirrorReadMode::Cached).await.map(|list| list.value) })
    }

    fn count_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<RemoteServiceList<OutlineCounts>, CallError>> {
        Box::pin(async move { self.read_counts(datacenter, caller).await })
    }

    fn lacked_service(&self, datacenter: &DatacenterName, service: &FoldedName, caller: &Authority) -> bool {
        self.is_unlisted(datacenter, service, caller)
    }

    fn gap(&self, datacenter: &DatacenterName, topic: &Topic, caller: &Authority) -> Duration {
        self.measure_gap(datacenter, topic, caller)
    }

    fn read_stale_service<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        service: &'a FoldedName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<FoundRecords>, CallError>> {
        Box::pin(self.read_stale(datacenter, service, caller))
    }

    fn read_stale_nodes<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<FoundRecords>, CallError>> {
        Box::pin(self.read_nodes(datacenter, caller))
    }

    fn list_stale_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<RemoteServiceList>, CallError>> {
        Box::pin(self.read_list(datacenter, caller, MirrorReadMode::Stale))
    }

    fn generation(&self) -> u64 {
        self.0.watchers.generation()
    }

    fn wait_for_change<'a>(&'a self, watch: &'a RemoteWatch, seen: u64) -> BoxFuture<'a, ()> {
        Box::pin(self.0.watchers.wait(watch, self.1, seen))
    }
}
