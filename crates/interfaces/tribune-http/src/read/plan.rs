//! A parsed read request, cached so that a repeated URL skips its handler.
//!
//! A plan holds no data and no decision. Each request reads the local state or the mirror with its own authority.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use tribune_core::{Authority, DatacenterName, Index, ReadConsistency};

use crate::error::Error;
use crate::read::blocking::Renderer;
use crate::read::body_history::requested_base;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::options::EffectiveReadOptions;
use crate::read::parsed_read::ParsedRead;
use crate::read::reading_client::ReadingClient;
use crate::read::response_cache::ResponseCacheEntry;
use crate::response::takes_gzip;
use crate::server_context::ServerContext;
use crate::service_context::ServiceContext;

/// The plan of a non-blocking read. Clones share the same data.
#[derive(Clone)]
pub(crate) struct ReadPlan(Arc<ReadPlanInner>);

/// The state that a plan reads, and what it takes from it.
pub(crate) enum PlanSource {
    /// The state of this datacenter.
    Local { query: Box<CacheableQuery>, render: Renderer, finish: fn(&mut Response) },
    /// This server's copy of another one.
    Mirror {
        datacenter: DatacenterName,
        listing: Arc<dyn MirrorListing>,
        /// The datacenter at which the request entered, for which the listing translates addresses.
        entered_in: DatacenterName,
    },
}

/// What a URL selects from the copy of another datacenter. It must not depend on the caller.
pub(crate) trait MirrorListing: Send + Sync + 'static {
    /// Responds to a `?cached` or stale read of `datacenter`.
    fn respond<'a>(
        self: Arc<Self>,
        read: &'a ParsedRead,
        datacenter: &'a DatacenterName,
    ) -> BoxFuture<'a, Result<Response, Error>>;
}

struct ReadPlanInner {
    server_context: Arc<ServerContext>,
    authority: Authority,
    source: PlanSource,
    /// The response's entry, for as long as the response cache retains it.
    entry: Weak<ResponseCacheEntry>,
    consistency: ReadConsistency,
    max_stale: Option<Duration>,
    cached: bool,
    wants_cached: bool,
    is_discovery: bool,
}

impl ReadPlan {
    /// Creates the plan of a read whose response is cached under `entry`.
    pub(crate) fn new(read: &ParsedRead, source: PlanSource, entry: &Arc<ResponseCacheEntry>) -> Self {
        let options = &read.options;
        Self(Arc::new(ReadPlanInner {
            server_context: Arc::clone(&read.server_context),
            authority: options.authority.clone(),
            source,
            entry: Arc::downgrade(entry),
            consistency: options.consistency,
            max_stale: options.max_stale,
            cached: options.cached,
            wants_cached: read.wants_cached,
            is_discovery: options.is_discovery,
        }))
    }

    /// Returns the authority of the original read. Callers with different permissions need their own plan.
    pub(crate) fn authority(&self) -> &Authority {
        &self.0.authority
    }

    /// Prepares the same read for a caller with the same permissions. Returns `None` if the response cache has evicted
    /// the entry, or if the caller may need other addresses.
    pub(crate) fn repeat(
        &self,
        service: &ServiceContext,
        authority: Authority,
        request: &Request,
    ) -> Option<RepeatedRead> {
        let Self(plan) = self;
        if let PlanSource::Mirror { entered_in, .. } = &plan.source
            && *entered_in != service.origin_of(request.extensions()).datacenter
        {
            return None;
        }

        let options = EffectiveReadOptions {
            consistency: plan.consistency,
            max_stale: plan.max_stale,
            index: Index(0),
            wait: Duration::ZERO,
            cached: plan.cached,
            is_discovery: plan.is_discovery,
            delta_base: requested_base(request.extensions(), request.headers()),
            client: service.rendering_client(request.extensions()),
            authority,
        };
        let read = ParsedRead {
            server_context: Arc::clone(&plan.server_context),
            options,
            wants_cached: plan.wants_cached,
            wants_base: false,
            takes_gzip: takes_gzip(request.headers()),
            // A request with this header never has a plan.
            cache_control: None,
            client: ReadingClient::of(request.headers()),
            planned_entry: OnceLock::new(),
        };
        Some(RepeatedRead { plan: self.clone(), entry: plan.entry.upgrade()?, read })
    }
}

/// A request with a cached plan.
pub(crate) struct RepeatedRead {
    plan: ReadPlan,
    entry: Arc<ResponseCacheEntry>,
    read: ParsedRead,
}

impl RepeatedRead {
    /// Responds as the request's handler would.
    pub(crate) async fn respond(self) -> Result<Response, Error> {
        let read = &self.read;
        match &self.plan.0.source {
            PlanSource::Local { query, render, finish } => {
                query.check_caller(&read.options.authority)?;
                let state = read.dc.read_state(&read.options).await?;
                let cached = read.dc.execute_with_entry(self.entry, query, &read.options, state, render).await?;
                let mut response = read.dc.to_response(&cached, &read.options, read.takes_gzip).await;
                finish(&mut response);
                Ok(response)
            }
            PlanSource::Mirror { datacenter, listing, .. } => {
                let entry = self.entry;
                read.planned_entry.get_or_init(|| entry);
                Arc::clone(listing).respond(read, datacenter).await
            }
        }
    }
}
