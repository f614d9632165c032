//! Remote access to a datacenter's catalog. Client agents use it for all datacenters, through their servers. Servers
//! use it only where the mirror cannot answer. Its `Resolver` is in `remote_resolver.rs`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use tracing::debug;
use tribune_core::federation::FederatedRecords;
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, CommandOutcome, DatacenterName, FoldedName, Index, ReadConsistency,
    State, Topic,
};

use crate::calls::{self, SliceRequest};
use crate::catalog_cache::{CatalogCache, CatalogSlice, SliceKey, request_slice, state_from_records};
use crate::followed_slice::FollowedSlice;
use crate::forward::error::ForwardError;

/// The catalog of one datacenter. Stale reads are served from the cache, whose slices are refreshed while in use and
/// have only what DNS reads. All other operations are remote calls.
#[derive(Clone)]
pub struct RemoteCatalog {
    pub(crate) datacenter: DatacenterName,
    pub(crate) cache: CatalogCache,
    pub(crate) is_for_dns: bool,
}

impl RemoteCatalog {
    /// Limits reads from the leader to what DNS needs too, and lets stale reads of a node use any cached records that
    /// have it while no server responds.
    #[must_use]
    pub fn for_dns(self) -> Self {
        Self { is_for_dns: true, ..self }
    }

    /// Returns cached records of another name that have the node of `topic`, such as the result of a prepared query.
    pub fn find_cached_node(&self, topic: &Topic, authority: &Authority) -> Option<FederatedRecords> {
        let key = self.key(topic, authority);
        self.cache.peek_source(&key, &self.cache.node_source(&key)?)
    }

    fn key(&self, topic: &Topic, authority: &Authority) -> SliceKey {
        SliceKey::of_topic(&self.datacenter, topic, authority)
    }

    /// Fetches a whole slice without caching it.
    async fn fetch(&self, request: SliceRequest, authority: &Authority) -> Result<CatalogSlice, CallError> {
        let key = self.key(&request.topic, authority);
        debug!(subject = %key, "bypassing the catalog cache for a read that blocks or needs the leader");
        request_slice(self.cache.transport(), &key, request, FollowedSlice::default()).await?
    }
}

impl Catalog for RemoteCatalog {
    fn cached(&self, topic: &Topic, authority: &Authority) -> Option<Arc<State>> {
        let key = self.key(topic, authority);
        if self.is_for_dns {
            return Some(self.cache.peek_with_node_fallback(&key)?.parts.pop()?.state);
        }
        Some(self.cache.peek(&key)?.state)
    }

    fn is_current(&self, topic: &Topic, authority: &Authority) -> bool {
        self.cache.is_current(&self.key(topic, authority))
    }

    fn staleness(&self, topic: &Topic, authority: &Authority) -> Duration {
        let key = self.key(topic, authority);
        let source = if self.is_for_dns { self.cache.node_source(&key) } else { None };
        self.cache.staleness(&source.unwrap_or(key))
    }

    fn read<'a>(
        &'a self,
        topic: &'a Topic,
        consistency: ReadConsistency,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            match consistency {
                ReadConsistency::Stale if self.is_for_dns => {
                    let mut records = self.cache.get_with_node_fallback(self.key(topic, authority)).await?;
                    Ok(records.parts.pop().ok_or(ForwardError::Unreachable)?.state)
                }
                ReadConsistency::Stale => Ok(self.cache.get(self.key(topic, authority)).await?.state),
                ReadConsistency::Default => {
                    let request = SliceRequest { fresh: true, is_for_dns: self.is_for_dns, ..SliceRequest::new(topic) };
                    Ok(self.fetch(request, authority).await?.records.state)
                }
                ReadConsistency::Consistent => Err(CallError::Refused(
                    "consistent reads of a slice are not supported: use the HTTP API".to_owned(),
                )),
            }
        })
    }

    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let until = Instant::now() + wait;
            // Index 0 returns immediately; 1 is the lowest valid index.
            let mut known = if wait.is_zero() { Index(0) } else { after.max(Index(1)) };
            loop {
                let wait = until.saturating_duration_since(Instant::now());
                let request = SliceRequest::new(topic).blocking(known, wait);
                let CatalogSlice { index, records, .. } = self.fetch(request, authority).await?;
                if records.state.index_of(topic) > after || Instant::now() >= until {
                    return Ok(records.state);
                }
                // A watch on a nonexistent node wakes on any node change, so keep waiting.
                known = index;
            }
        })
    }

    /// Not cached: any catalog change could affect the result, and most addresses are looked up only once.
    fn read_address<'a>(
        &'a self,
        address: IpAddr,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            // The address takes precedence over the topic.
            let topic = Topic::Service(FoldedName::new(""));
            let request = SliceRequest { address: Some(address), ..SliceRequest::new(&topic) };
            let transport = self.cache.transport();
            let (response, _) = calls::call_server(transport, &self.datacenter, &request, authority).await?;
            let response = response?;
            let mut state = state_from_records(response.changes.records)?;
            Arc::make_mut(&mut state).set_provisional_origin(response.provisional);
            Ok(state)
        })
    }

    /// Sent once. Only the servers of the agent's own datacenter accept it.
    fn propose<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            let transport = self.cache.transport();
            debug!(datacenter = %self.datacenter, "sending a write to a server");
            let (response, _) = calls::call_server(transport, &self.datacenter, &command, authority).await?;
            response.map_err(CallError::from)
        })
    }
}

impl From<ForwardError> for CallError {
    fn from(failure: ForwardError) -> Self {
        match failure {
            ForwardError::OutcomeUnknown(reason) => Self::Unknown(reason),
            ForwardError::TimedOut => Self::Unknown(failure.to_string()),
            ForwardError::UnknownToken(reason) | ForwardError::Denied(reason) => Self::Denied(reason),
            ForwardError::Refused(..) | ForwardError::UnknownDatacenter => Self::Refused(failure.to_string()),
            ForwardError::Unreachable
            | ForwardError::NotFederated { .. }
            | ForwardError::NoServers
            | ForwardError::Dismissed
            | ForwardError::Overloaded => Self::NotSent(failure.to_string()),
        }
    }
}
