//! Resolves the lookups of a client agent that are only displayed.
//!
//! The cache would follow such a lookup for minutes, and the datacenter that has the service would list this one among
//! its clients. A server is therefore asked directly. The cache is used only in an outage, when it decides the result.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::timeout;
use tracing::debug;
use tribune_core::acl::TokenSecret;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupUpdates, Resolver};
use tribune_core::{Authority, CallError};

use crate::followed_lookup::FollowedLookup;
use crate::remote_catalog::RemoteCatalog;

/// The time after which the servers count as lost. A server may itself wait a second for the WAN.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A resolver that has the results of a [`RemoteCatalog`] for services, without counting as their client.
pub struct InspectingResolver(pub RemoteCatalog);

impl Resolver for InspectingResolver {
    /// Even a cache hit would keep its entry followed.
    fn cached(&self, _: &Lookup, _: &Authority) -> Option<FederatedRecords> {
        None
    }

    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move {
            let catalog = &self.0;
            let start = FollowedLookup::for_inspection();
            let fetch = start.next(catalog.cache.transport(), &catalog.datacenter, lookup, caller, Duration::ZERO);
            let Ok(Ok(response)) = timeout(SERVER_TIMEOUT, fetch).await else {
                debug!("inspecting a lookup through the cache because no server has resolved it");
                return catalog.resolve(lookup, caller).await;
            };

            let result = match response {
                Ok(found) if found.update.records.unreachable.is_empty() => return Ok(found.update.records),
                Err(error @ CallError::Refused(_)) => return Err(error),
                Ok(found) => Ok(found.update.records),
                // As in the cache, only a refusal means that the name does not exist.
                Err(error) => Err(CallError::NotSent(error.to_string())),
            };
            // During a partition, the cache may have kept records that the server lacks.
            catalog.cached(lookup, caller).map_or(result, Ok)
        })
    }

    fn watch(&self, lookup: Lookup, token: TokenSecret) -> LookupUpdates {
        self.0.watch(lookup, token)
    }
}
