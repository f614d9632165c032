//! Resolves lookups through the servers of a datacenter, which only send what has changed.

use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use tracing::debug;
use tribune_core::acl::TokenSecret;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, LookupUpdate, LookupUpdates, Resolver};
use tribune_core::prepared_query::NEAR_CLIENT;
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName, FoundRecords};

use crate::catalog_cache::SliceKey;
use crate::followed_lookup::FollowedLookup;
use crate::forward::cache_refresher::QUERY_WAIT;
use crate::forward::error::ForwardError;
use crate::remote_catalog::RemoteCatalog;

/// How long a client waits for instances sorted by its address before it gets them unsorted.
const SORTED_RESULT_TIMEOUT: Duration = Duration::from_secs(1);

/// A lookup that one watcher follows. It is not in the cache, because the watcher's own limits apply.
struct LookupSubscription {
    catalog: RemoteCatalog,
    lookup: Lookup,
    caller: Authority,
    followed: FollowedLookup,
    wait: Duration,
}

impl Resolver for RemoteCatalog {
    fn cached(&self, lookup: &Lookup, caller: &Authority) -> Option<FederatedRecords> {
        // Only the result tells whether a prepared query sorts by the client's address, so start without it.
        let shared_key = self.lookup_key(without_client(lookup), caller).ok()?;
        let shared = self.cache.peek_with_node_fallback(&shared_key)?;
        if !sorts_by_client(&shared) {
            return Some(shared);
        }
        let sorted_key = self.lookup_key(lookup.clone(), caller).ok()?;
        self.cache.peek_records(&sorted_key).ok()
    }

    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move {
            let shared = self.cache.get_with_node_fallback(self.lookup_key(without_client(lookup), caller)?).await?;
            if !sorts_by_client(&shared) {
                return Ok(shared);
            }
            let sorted = self.cache.get_records(self.lookup_key(lookup.clone(), caller)?);
            if let Ok(Ok(sorted)) = tokio::time::timeout(SORTED_RESULT_TIMEOUT, sorted).await {
                return Ok(sorted);
            }
            debug!("serving unsorted instances because no server sorted them for this client in time");
            Ok(shared)
        })
    }

    fn watch(&self, lookup: Lookup, token: TokenSecret) -> LookupUpdates {
        let subscription = LookupSubscription {
            catalog: self.clone(),
            lookup,
            caller: Authority::Bearer(token),
            followed: FollowedLookup::default(),
            wait: Duration::ZERO,
        };
        let updates = futures::stream::unfold(subscription, |mut subscription| async move {
            let update = subscription.next_update().await;
            Some((update, subscription))
        });
        updates.boxed()
    }
}

impl RemoteCatalog {
    /// A prepared query is sent to its own datacenter, which alone can tell when its result changes.
    fn lookup_key(&self, mut lookup: Lookup, caller: &Authority) -> Result<SliceKey, ForwardError> {
        let mut datacenter = self.datacenter.clone();
        if let (LookupSubject::Query(..), LookupScope::Datacenter(name)) = (&lookup.subject, &lookup.scope) {
            datacenter = DatacenterName::new(name.clone()).map_err(|_| ForwardError::UnknownDatacenter)?;
            lookup.scope = LookupScope::Default;
        }
        Ok(SliceKey::of_lookup(datacenter, lookup, caller))
    }
}

impl LookupSubscription {
    async fn next_update(&mut self) -> Result<LookupUpdate, AuthorizeError> {
        let RemoteCatalog { datacenter, cache, .. } = &self.catalog;
        // Only a call that follows a success blocks, so that a recovery is reported immediately.
        let wait = self.wait;
        self.wait = Duration::ZERO;
        let fetched = self.followed.next(cache.transport(), datacenter, &self.lookup, &self.caller, wait).await;
        self.followed = match fetched {
            Ok(result) => result?,
            Err(error) if error.is_unknown_token() => return Err(AuthorizeError::UnknownToken),
            Err(error) => return Err(CallError::from(error).into()),
        };
        self.wait = QUERY_WAIT;
        Ok(self.followed.update.clone())
    }
}

/// Returns the lookup that all clients share.
fn without_client(lookup: &Lookup) -> Lookup {
    let mut shared = lookup.clone();
    if let LookupSubject::Query(_, origin) = &mut shared.subject {
        origin.client = None;
    }
    shared
}

fn sorts_by_client(records: &FederatedRecords) -> bool {
    match records.parts.first() {
        Some(FoundRecords { query: Some(query), .. }) => query.service.near == NEAR_CLIENT,
        _ => false,
    }
}
