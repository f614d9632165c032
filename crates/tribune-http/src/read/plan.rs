//! What a read amounts to: all that its handler found out of the URL, so that the same request can be answered again
//! without it.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use tribune_core::{Authority, FoldedName, Index, ReadConsistency, Timestamp};
use tribune_raft::AskedService;

use crate::error::Error;
use crate::http_service::HttpService;
use crate::read::blocking::{CachedAnswer, DatacenterContext, Renderer};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::options::EffectiveReadOptions;
use crate::read::reading_client::ReadingClient;
use crate::read::response_cache::ResponseCacheEntry;
use crate::response::takes_gzip;

/// The plan of a read that does not block. Clones share it.
#[derive(Clone)]
pub(crate) struct ReadPlan(Arc<ReadPlanInner>);

struct ReadPlanInner {
    dc: Arc<DatacenterContext>,
    authority: Authority,
    query: CacheableQuery,
    render: Renderer,
    finish: fn(&mut Response),
    /// Where the answer is, for as long as the response cache keeps it.
    entry: Weak<ResponseCacheEntry>,
    /// Where its requests are counted, if it is about a service.
    asked: OnceLock<Weak<AskedService>>,
    consistency: ReadConsistency,
    max_stale: Option<Duration>,
    cached: bool,
}

impl ReadPlan {
    /// The plan of a read that was answered so.
    pub(crate) fn new(
        dc: &Arc<DatacenterContext>,
        options: &EffectiveReadOptions,
        query: CacheableQuery,
        render: Renderer,
        finish: fn(&mut Response),
        answer: &CachedAnswer,
    ) -> Self {
        Self(Arc::new(ReadPlanInner {
            dc: Arc::clone(dc),
            authority: options.authority.clone(),
            // The cache entry has the key.
            query: CacheableQuery { key: String::new(), ..query },
            render,
            finish,
            entry: Arc::downgrade(&answer.entry),
            asked: OnceLock::new(),
            consistency: options.consistency,
            max_stale: options.max_stale,
            cached: options.cached,
        }))
    }

    /// On whose authority the read was made. Whoever may see something else needs a plan of their own.
    pub(crate) fn authority(&self) -> &Authority {
        &self.0.authority
    }

    /// The same request by somebody who may see the same; `None` when the response cache has dropped its answer.
    pub(crate) fn repeat(
        &self,
        service: &HttpService,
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

impl ReadPlanInner {
    /// Looked up only now and then: threads that do so for each request get in each other's way.
    fn asked_service(&self, service: &FoldedName, now: Timestamp) -> Option<Arc<AskedService>> {
        self.asked.get().and_then(Weak::upgrade).filter(|asked| asked.is_current(now)).or_else(|| {
            let asked = self.dc.replica.asked_service(service, now)?;
            self.asked.get_or_init(|| Arc::downgrade(&asked));
            Some(asked)
        })
    }
}

/// A request whose plan was known.
pub(crate) struct RepeatedRead {
    plan: ReadPlan,
    entry: Arc<ResponseCacheEntry>,
    options: EffectiveReadOptions,
    client: ReadingClient,
    takes_gzip: bool,
}

impl RepeatedRead {
    /// Answers it as its handler would.
    pub(crate) async fn respond(self) -> Result<Response, Error> {
        let Self { plan: ReadPlan(plan), entry, options, client, takes_gzip } = self;
        plan.query.check_caller(&options.authority)?;
        let state = plan.dc.read_state(&options).await?;
        if let Some(service) = plan.query.service() {
            client.note_request(|now| plan.asked_service(service, now));
        }
        let answer = plan.dc.answer_from(entry, &plan.query, &options, state, &plan.render).await?;
        let mut response = plan.dc.to_response(&answer, &options, takes_gzip).await;
        (plan.finish)(&mut response);
        Ok(response)
    }
}
