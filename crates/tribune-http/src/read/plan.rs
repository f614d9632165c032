//! A parsed read request, cached so that a repeated URL skips its handler.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use tribune_core::{Authority, Index, ReadConsistency};

use crate::error::Error;
use crate::read::blocking::{CachedRendering, DatacenterContext, Renderer};
use crate::read::body_history::requested_base;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::options::EffectiveReadOptions;
use crate::read::reading_client::ReadingClient;
use crate::read::response_cache::ResponseCacheEntry;
use crate::response::takes_gzip;
use crate::service_context::ServiceContext;

/// The plan of a non-blocking read. Clones share the same data.
#[derive(Clone)]
pub(crate) struct ReadPlan(Arc<ReadPlanInner>);

struct ReadPlanInner {
    dc: Arc<DatacenterContext>,
    authority: Authority,
    query: CacheableQuery,
    render: Renderer,
    finish: fn(&mut Response),
    /// The response's entry, for as long as the response cache retains it.
    entry: Weak<ResponseCacheEntry>,
    consistency: ReadConsistency,
    max_stale: Option<Duration>,
    cached: bool,
    is_discovery: bool,
}

impl ReadPlan {
    /// Creates the plan of a read that produced `cached`.
    pub(crate) fn new(
        dc: &Arc<DatacenterContext>,
        options: &EffectiveReadOptions,
        query: CacheableQuery,
        render: Renderer,
        finish: fn(&mut Response),
        cached: &CachedRendering,
    ) -> Self {
        Self(Arc::new(ReadPlanInner {
            dc: Arc::clone(dc),
            authority: options.authority.clone(),
            // The cache entry has the key.
            query: CacheableQuery { key: String::new(), ..query },
            render,
            finish,
            entry: Arc::downgrade(&cached.entry),
            consistency: options.consistency,
            max_stale: options.max_stale,
            cached: options.cached,
            is_discovery: options.is_discovery,
        }))
    }

    /// Returns the authority of the original read. Callers with different permissions need their own plan.
    pub(crate) fn authority(&self) -> &Authority {
        &self.0.authority
    }

    /// Prepares the same read for a caller with the same permissions. Returns `None` if the response cache has evicted
    /// the entry.
    pub(crate) fn repeat(
        &self,
        service: &ServiceContext,
        authority: Authority,
        request: &Request,
    ) -> Option<RepeatedRead> {
        let Self(plan) = self;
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

        Some(RepeatedRead {
            plan: self.clone(),
            entry: plan.entry.upgrade()?,
            options,
            client: ReadingClient::of(request.extensions(), request.headers()),
            takes_gzip: takes_gzip(request.headers()),
        })
    }
}

/// A request with a cached plan.
pub(crate) struct RepeatedRead {
    plan: ReadPlan,
    entry: Arc<ResponseCacheEntry>,
    options: EffectiveReadOptions,
    client: ReadingClient,
    takes_gzip: bool,
}

impl RepeatedRead {
    /// Responds as the request's handler would.
    pub(crate) async fn respond(self) -> Result<Response, Error> {
        let Self { plan: ReadPlan(plan), entry, options, client, takes_gzip } = self;
        plan.query.check_caller(&options.authority)?;
        let state = plan.dc.read_state(&options).await?;
        if let Some(service) = plan.query.service() {
            client.note_request(&plan.dc.service_clients, service);
        }
        let cached = plan.dc.execute_with_entry(entry, &plan.query, &options, state, &plan.render).await?;
        let mut response = plan.dc.to_response(&cached, &options, takes_gzip).await;
        (plan.finish)(&mut response);
        Ok(response)
    }
}
