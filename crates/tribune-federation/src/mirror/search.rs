//! Reads of one service across datacenters: failover to the first that has instances, and the union of all.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::future::join_all;
use futures::stream::FuturesOrdered;
use tokio::time::{Instant, timeout};
use tribune_core::federation::{FederatedRecords, RemoteCatalogs, RemoteServiceList};
use tribune_core::state::OutlineCounts;
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, State, Topic};

use super::CatalogMirror;
use super::read::with_rights;

/// Maximum wait for a change. The read that follows confirms the data before it stops being current.
const CHANGE_WAIT_MAX: Duration = Duration::from_millis(1500);

/// Maximum wait that relies on heartbeats. The read that follows keeps the datacenters from counting as unused.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(300);

type RecordMatcher<'a> = &'a (dyn for<'r> Fn(&'r FoundRecords) -> bool + Sync);

/// Returns the local records of a service, versioned like those of other datacenters.
pub(crate) fn local_records(
    own: &DatacenterName,
    state: Arc<State>,
    service: &FoldedName,
    caller: &Authority,
) -> FoundRecords {
    let version = Some(with_rights(state.cache_version(state.index_of(&Topic::Service(service.clone()))), caller));
    FoundRecords { version, ..FoundRecords::new(own.clone(), state, caller.clone()) }
}

impl CatalogMirror {
    /// Returns the result of [`RemoteCatalogs::first_match`], unless that needs a remote call.
    pub(crate) fn peek_first_match(
        &self,
        local: &FoundRecords,
        order: &[DatacenterName],
        service: &FoldedName,
        matches: RecordMatcher<'_>,
    ) -> Option<FederatedRecords> {
        let topic = Topic::Service(service.clone());
        let mut records = FederatedRecords::default();
        for name in order {
            let result =
                if *name == local.datacenter { Ok(local.clone()) } else { self.peek(name, &topic, &local.authority)? };
            if add_candidate(&mut records, name, result, matches) {
                break;
            }
        }
        Some(records)
    }

    /// Returns the result of [`RemoteCatalogs::union`], unless that needs a remote call.
    pub(crate) fn peek_union(&self, local: &FoundRecords, service: &FoldedName) -> Option<FederatedRecords> {
        let topic = Topic::Service(service.clone());
        let others = self.nearest();
        let results = others.iter().map(|name| self.peek(name, &topic, &local.authority)).collect::<Option<_>>()?;
        Some(unite(local, &others, results))
    }
}

impl RemoteCatalogs for CatalogMirror {
    fn members(&self) -> Vec<DatacenterName> {
        self.0.forwarder.topology().nearest()
    }

    fn nearest(&self) -> Vec<DatacenterName> {
        self.members().into_iter().filter(|name| self.is_trusted(name)).collect()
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

    fn first_match<'a>(
        &'a self,
        local: &'a FoundRecords,
        order: &'a [DatacenterName],
        service: &'a FoldedName,
        matches: &'a (dyn for<'r> Fn(&'r FoundRecords) -> bool + Sync),
    ) -> BoxFuture<'a, FederatedRecords> {
        Box::pin(async move {
            if let Some(records) = self.peek_first_match(local, order, service, matches) {
                return records;
            }
            // Read all at once, so that the request waits for the WAN only once.
            let mut reads = FuturesOrdered::new();
            for name in order {
                reads.push_back(async move {
                    match *name == local.datacenter {
                        true => (name, Ok(local.clone())),
                        false => (name, self.read_service(name, service, &local.authority).await),
                    }
                });
            }

            let mut records = FederatedRecords::default();
            while let Some((name, result)) = reads.next().await {
                if add_candidate(&mut records, name, result, matches) {
                    break;
                }
            }
            records
        })
    }

    fn union<'a>(&'a self, local: &'a FoundRecords, service: &'a FoldedName) -> BoxFuture<'a, FederatedRecords> {
        Box::pin(async move {
            let others = self.nearest();
            let reads: Vec<_> = others.iter().map(|name| self.read_service(name, service, &local.authority)).collect();
            unite(local, &others, join_all(reads).await)
        })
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
            let members = self.nearest();
            // No feed reports when such data changes or expires.
            let needs_reads = |name| self.edit(name, |mirror| mirror.is_per_token || mirror.is_lost) != Some(false);
            let until = Instant::now() + IDLE_WAIT_MAX;
            loop {
                self.wait_for_change(seen).await;
                let has_changed = self.generation() > seen || self.nearest() != members;
                if has_changed || members.iter().any(needs_reads) || Instant::now() >= until {
                    return;
                }
            }
        })
    }
}

/// Adds the next member of a failover, and returns whether it ends the search. Stale records are the last resort.
fn add_candidate(
    records: &mut FederatedRecords,
    datacenter: &DatacenterName,
    result: Result<FoundRecords, CallError>,
    matches: RecordMatcher<'_>,
) -> bool {
    records.unreachable.extend(is_unconfirmed(&result).then(|| datacenter.clone()));
    let Some(found) = result.ok().filter(|found| matches(found)) else { return false };
    let is_current = found.age.is_none();
    if is_current || records.parts.is_empty() {
        records.parts = vec![found];
    }
    is_current
}

fn unite(
    local: &FoundRecords,
    others: &[DatacenterName],
    results: Vec<Result<FoundRecords, CallError>>,
) -> FederatedRecords {
    let unconfirmed = others.iter().zip(&results).filter(|(_, result)| is_unconfirmed(result));
    let unreachable = unconfirmed.map(|(name, _)| name.clone()).collect();
    FederatedRecords {
        parts: std::iter::once(local.clone()).chain(results.into_iter().flatten()).collect(),
        unreachable,
    }
}

/// Returns whether a datacenter may have other instances than the result shows.
fn is_unconfirmed(result: &Result<FoundRecords, CallError>) -> bool {
    !result.as_ref().is_ok_and(|found| found.age.is_none())
}
