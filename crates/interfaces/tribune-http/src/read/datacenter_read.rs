//! The extractor for read requests, which handlers use to respond through the datacenter's response cache.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use axum::extract::FromRequestParts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::CACHE_CONTROL;
use http::request::Parts;
use tribune_api::headers::CacheControl;
use tribune_api::{AddressTranslation, ApiError, Layout, ReadOptions};
use tribune_core::prepared_query::NEAR_AGENT;
use tribune_core::state::View;
use tribune_core::{Authority, DatacenterName, Index, State};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::read::blocking::{CachedRendering, EFFECTIVE_CONSISTENCY, Renderer};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::mirror_base::MirrorBaseRequest;
use crate::read::options::EffectiveReadOptions;
use crate::read::parsed_read::ParsedRead;
use crate::read::plan::{MirrorListing, PlanSource, ReadPlan};
use crate::read::reading_client::ReadingClient;
use crate::response::{JsonBody, takes_gzip};
use crate::server_context::ServerContext;

/// Renders a response as JSON in the requested layout.
pub(crate) trait RenderJson: Fn(View<'_>, Layout) -> Result<Vec<u8>, ApiError> + Send + Sync + 'static {}

impl<R: Fn(View<'_>, Layout) -> Result<Vec<u8>, ApiError> + Send + Sync + 'static> RenderJson for R {}

/// A read of the datacenter on behalf of a caller.
pub(crate) struct DatacenterRead {
    pub(crate) context: Authorized<ServerContext>,
    pub(crate) query: Query,
    /// The options in the request.
    pub(crate) requested: ReadOptions,
    parsed: ParsedRead,
}

impl Deref for DatacenterRead {
    type Target = ParsedRead;

    fn deref(&self) -> &ParsedRead {
        &self.parsed
    }
}

impl FromRequestParts<Guarded<ServerContext>> for DatacenterRead {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &Guarded<ServerContext>) -> Result<Self, Error> {
        let context = Authorized::from_request_parts(parts, state).await?;
        let query = Query::from_request_parts(parts, state).await?;
        let requested = query.read_options(context.dc.config.waits)?;
        let options = EffectiveReadOptions::new(&requested, parts, &context);
        let directives =
            if requested.cached { parts.headers.get(CACHE_CONTROL).and_then(|it| it.to_str().ok()) } else { None };
        let cache_control = directives.map(CacheControl::parse).transpose()?.map(Box::new);
        let parsed = ParsedRead {
            server_context: context.shared_state(),
            options,
            wants_cached: requested.cached,
            wants_base: parts.extensions.get::<MirrorBaseRequest>().is_some(),
            takes_gzip: takes_gzip(&parts.headers),
            cache_control,
            client: ReadingClient::of(&parts.headers),
            planned_entry: OnceLock::new(),
        };
        Ok(Self { context, query, requested, parsed })
    }
}

impl DatacenterRead {
    /// Returns a state that satisfies the request's consistency mode.
    pub(crate) async fn read_state(&self) -> Result<Arc<State>, Error> {
        self.dc.read_state(&self.options).await
    }

    /// Returns such a state and the caller's permissions as of it, for handlers that bypass the response cache.
    pub(crate) async fn read_authorized(&self) -> Result<(Arc<State>, Authority), Error> {
        let state = self.read_state().await?;
        let authority = self.dc.current_authority(&state, &self.context.authority).await?;
        Ok((state, authority))
    }

    /// Makes this a read that does not block, for a handler that has already waited.
    pub(crate) fn end_wait(&mut self) {
        self.parsed.options.index = Index(0);
    }

    /// Responds to a query.
    ///
    /// This method and its variants box their future, because blocking queries wait in it and so that it is compiled
    /// once instead of once per handler.
    pub(crate) fn respond(
        &self,
        query: CacheableQuery,
        render: impl RenderJson,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        let (query, render) = self.complete(query, render);
        Box::pin(self.read_and_respond(query, render))
    }

    async fn read_and_respond(&self, query: CacheableQuery, render: Renderer) -> Result<Response, Error> {
        self.respond_at(self.read_state().await?, query, render).await
    }

    /// Responds to a query, starting from a state that the handler has already read.
    pub(crate) fn respond_from(
        &self,
        state: Arc<State>,
        query: CacheableQuery,
        render: impl RenderJson,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        let (query, render) = self.complete(query, render);
        Box::pin(self.respond_at(state, query, render))
    }

    async fn respond_at(&self, state: Arc<State>, query: CacheableQuery, render: Renderer) -> Result<Response, Error> {
        let shared = self.execute(state, query, render).await?;
        Ok(self.dc.to_response(&shared, &self.options, self.takes_gzip).await)
    }

    /// Responds to a query whose handler depends only on the URL, and so can be skipped when the URL is repeated.
    pub(crate) fn respond_with_plan(
        &self,
        query: CacheableQuery,
        render: impl RenderJson,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        self.respond_with_plan_then(query, render, |_| {})
    }

    /// Like `respond_with_plan`, but applies `finish` to the response.
    pub(crate) fn respond_with_plan_then(
        &self,
        query: CacheableQuery,
        render: impl RenderJson,
        finish: fn(&mut Response),
    ) -> BoxFuture<'_, Result<Response, Error>> {
        let (query, render) = self.complete(query, render);
        Box::pin(self.respond_and_plan(query, render, finish))
    }

    async fn respond_and_plan(
        &self,
        query: CacheableQuery,
        render: Renderer,
        finish: fn(&mut Response),
    ) -> Result<Response, Error> {
        // The cache entry has the key.
        let without_key = || Box::new(CacheableQuery { key: String::new(), ..query.clone() });
        let planned = self.is_repeatable().then(|| (without_key(), Arc::clone(&render)));
        let shared = self.execute(self.read_state().await?, query, render).await?;
        let mut response = self.dc.to_response(&shared, &self.options, self.takes_gzip).await;
        finish(&mut response);
        if let Some((query, render)) = planned {
            let plan = ReadPlan::new(self, PlanSource::Local { query, render, finish }, &shared.entry);
            response.extensions_mut().insert(plan);
        }
        Ok(response)
    }

    /// Like `respond_with_plan`, for this server's copy of another datacenter.
    pub(crate) fn respond_from_mirror(
        &self,
        datacenter: DatacenterName,
        listing: Arc<dyn MirrorListing>,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(async move {
            let mut response = Arc::clone(&listing).respond(self, &datacenter).await?;
            if self.is_repeatable()
                && let Some(entry) = self.planned_entry.get()
            {
                let entered_in = self.context.origin.datacenter.clone();
                let plan = ReadPlan::new(self, PlanSource::Mirror { datacenter, listing, entered_in }, entry);
                response.extensions_mut().insert(plan);
            }
            Ok(response)
        })
    }

    /// The URL of a blocking query is rarely repeated, and `_agent` is a different node for each origin.
    fn is_repeatable(&self) -> bool {
        self.options.index == Index(0) && self.query.get_non_empty("near") != Some(NEAR_AGENT)
    }

    /// Inserts the headers of a read of keys or sessions.
    pub(crate) fn insert_read_headers(&self, response: &mut Response, index: Index) {
        self.dc.insert_read_headers(response.headers_mut(), index, &self.options);
        response.headers_mut().remove(EFFECTIVE_CONSISTENCY);
    }

    /// Like [`DatacenterRead::respond`], but omits the effective consistency header, which only catalog and health
    /// reads have.
    pub(crate) async fn respond_without_consistency(
        &self,
        query: CacheableQuery,
        render: impl RenderJson,
    ) -> Result<Response, Error> {
        let mut response = self.respond(query, render).await?;
        response.headers_mut().remove(EFFECTIVE_CONSISTENCY);
        Ok(response)
    }

    /// Responds to a query with the response that `respond` builds from the cached bytes.
    pub(crate) async fn respond_with(
        &self,
        query: CacheableQuery,
        render: impl RenderJson,
        respond: impl FnOnce(Bytes) -> Response,
    ) -> Result<Response, Error> {
        let (query, render) = self.complete(query, render);
        let shared = self.execute(self.read_state().await?, query, render).await?;
        let mut response = respond(shared.rendered.json.plain.clone());
        self.insert_read_headers(&mut response, shared.index);
        Ok(response)
    }

    /// Responds with `missing` if `render` returns no bytes. That error has an index too, so that a blocking query can
    /// wait for the object to appear.
    pub(crate) async fn respond_or_missing(
        &self,
        query: CacheableQuery,
        render: impl RenderJson,
        missing: Error,
    ) -> Result<Response, Error> {
        let respond = |found: Bytes| {
            if found.is_empty() { missing.into_response() } else { JsonBody::from(found).into_response() }
        };
        self.respond_with(query, render, respond).await
    }

    /// Adds the request's layout and address translation, which affect every response, to the query and its renderer.
    fn complete(&self, mut query: CacheableQuery, render: impl RenderJson) -> (CacheableQuery, Renderer) {
        let layout = self.query.layout;
        if layout == Layout::Pretty {
            query.add_parameter("pretty", "");
        }
        if self.query.addresses() == AddressTranslation::Wan {
            query.add_parameter("under", "wan");
        }

        let render = move |view: View<'_>| render(view, layout);
        (query, Arc::new(render))
    }

    async fn execute(
        &self,
        state: Arc<State>,
        mut query: CacheableQuery,
        render: Renderer,
    ) -> Result<CachedRendering, Error> {
        self.dc.execute_query(&mut query, &self.options, state, render).await
    }
}
