//! The cache as the source of lookups: the datacenters that it covers, their services, and waits for their changes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};
use tribune_core::federation::{RemoteCatalogs, RemoteServiceList};
use tribune_core::state::OutlineCounts;
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, Topic};

use super::CatalogMirror;

/// Maximum wait for a change. The read that follows confirms the data before it stops being current.
const CHANGE_WAIT_MAX: Duration = Duration::from_millis(1500);

/// Maximum wait that relies on heartbeats. The read that follows keeps the datacenters from counting as unused.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(300);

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
        self.peek(datacenter, &Topic::Service(service.clone()), caller)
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
        Box::pin(async move { self.read_list(datacenter, caller).await })
    }

    fn count_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<RemoteServiceList<OutlineCounts>, CallError>> {
        Box::pin(async move { self.read_counts(datacenter, caller).await })
    }

    fn generation(&self) -> u64 {
        *self.0.generation.borrow()
    }

    fn wait_for_change(&self, seen: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut generations = self.0.generation.subscribe();
            let _ = timeout(CHANGE_WAIT_MAX, async { generations.wait_for(|now| *now > seen).await.is_ok() }).await;
        })
    }

    fn wait_without_polling(&self, seen: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Their order changes with the round-trip times, and only sorts a union.
            let trusted = || self.nearest().into_iter().collect::<BTreeSet<_>>();
            let members = trusted();
            // Without a live feed, only a read finds out that data has changed or expired.
            let has_live_feed = |name| self.holds_for(name, |mirror| !mirror.is_per_token && !mirror.is_lost());
            let until = Instant::now() + IDLE_WAIT_MAX;
            loop {
                self.wait_for_change(seen).await;
                let has_changed = self.generation() > seen || trusted() != members;
                if has_changed || !members.iter().all(has_live_feed) || Instant::now() >= until {
                    return;
                }
            }
        })
    }
}
