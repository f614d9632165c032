//! Resolves lookups through the servers of a datacenter, which only send what has changed.

use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use tribune_core::acl::TokenSecret;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, LookupUpdate, LookupUpdates, Resolver};
use tribune_core::prepared_query::NEAR_CLIENT;
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName};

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
        let shared = self.cache.peek_records(&self.lookup_key(without_client(lookup), caller).ok()?)?;
        match sorts_by_client(&shared) {
            true => self.cache.peek_records(&self.lookup_key(lookup.clone(), caller).ok()?),
            false => Some(shared),
        }
    }

    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move {
            let shared = self.cache.get_records(self.lookup_key(without_client(lookup), caller)?).await?;
            if !sorts_by_client(&shared) {
                return Ok(shared);
            }
            let sorted = self.cache.get_records(self.lookup_key(lookup.clone(), caller)?);
            // Without that result, the instances are still correct but unsorted.
            Ok(tokio::time::timeout(SORTED_RESULT_TIMEOUT, sorted).await.ok().and_then(Result::ok).unwrap_or(shared))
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
        futures::stream::unfold(subscription, |mut it| async move { Some((it.next_update().await, it)) }).boxed()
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
        let RemoteCatalog { datacenter, cache } = &self.catalog;
        let wait = std::mem::take(&mut self.wait);
        self.followed = match self.followed.next(cache.transport(), datacenter, &self.lookup, &self.caller, wait).await
        {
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
    records.parts.first().and_then(|part| part.query.as_ref()).is_some_and(|query| query.service.near == NEAR_CLIENT)
}
