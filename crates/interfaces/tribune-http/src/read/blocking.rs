//! Execution of requests against one datacenter: consistency modes, blocking queries and response caching.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, HeaderValue};
use metrics::{Counter, Gauge};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::debug;
use tribune_api::ApiError;
use tribune_api::headers;
use tribune_api::query_parameters::WaitLimits;
use tribune_core::state::View;
use tribune_core::{Authority, Authorizer, Catalog, Index, ReadConsistency, State, Watch, WatchOutcome, WatchedTopics};
use tribune_raft::{DiscoveryCatalog, LeaderStatus, Replica};
use tribune_trace::log_hidden_instances;

use crate::error::Error;
use crate::limits::{ARCHIVE_WRITERS_MAX, RENDERED_BYTES_MAX};
use crate::read::body_history::DIGEST;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::content_index::IndexClock;
use crate::read::list_filter::{RESULTS_FILTERED, mark_filtered};
use crate::read::lookup_counters::LookupLabels;
use crate::read::options::{EffectiveReadOptions, WaitJitter};
use crate::read::rendering_pool::{RenderingClient, RenderingPool};
use crate::read::response_cache::{
    FilteredJson, RenderedJson, RenderedResponse, ResponseCache, ResponseCacheEntry, ResponseKey, ResponseLookup,
};
use crate::read::shared_rendering::RenderingSource;

pub(crate) const INDEX: HeaderName = HeaderName::from_static(headers::INDEX);
pub(crate) const KNOWN_LEADER: HeaderName = HeaderName::from_static(headers::KNOWN_LEADER);
pub(crate) const LAST_CONTACT: HeaderName = HeaderName::from_static(headers::LAST_CONTACT);
pub(crate) const EFFECTIVE_CONSISTENCY: HeaderName = HeaderName::from_static(headers::EFFECTIVE_CONSISTENCY);
pub(crate) const CACHE: HeaderName = HeaderName::from_static(headers::CACHE);
pub(crate) const CACHE_MISS: HeaderValue = HeaderValue::from_static("MISS");
pub(crate) const CACHE_HIT: HeaderValue = HeaderValue::from_static("HIT");
const PROVISIONAL: HeaderName = HeaderName::from_static(headers::PROVISIONAL);
pub(crate) const AGE: HeaderName = HeaderName::from_static(headers::AGE);

/// Minimum interval at which a blocking query checks its `max_stale`.
const STALENESS_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Renders a response as JSON. Type-erased so that the query path is compiled once instead of once per handler.
pub(crate) type Renderer = Arc<dyn Fn(View<'_>) -> Result<Vec<u8>, ApiError> + Send + Sync>;

/// Configuration of the datacenter's endpoints. Settings of the agent that the client called are in the request's
/// [`tribune_api::OriginAgent`] instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatacenterApiConfig {
    /// The datacenter's name.
    pub name: tribune_core::DatacenterName,
    /// Default and maximum wait time of blocking queries.
    pub waits: WaitLimits,
    /// Seed of the jitter that is added to the waits of blocking queries.
    pub seed: u64,
    /// Memory limit for rendered responses, in bytes.
    pub rendered_bytes_max: u64,
    /// Minimum session TTL.
    pub session_ttl_min: Duration,
    /// Whether listing keys requires the `list` permission (`acl.enable_key_list_policy`).
    pub requires_key_list: bool,
    /// The datacenter where policies, roles and global tokens are written (`primary_datacenter`), until a promotion
    /// overrides it.
    pub primary_datacenter: tribune_core::DatacenterName,
    /// Behavior of client agents while no server responds (`acl.down_policy`). Shown with expanded tokens.
    pub acl_down_policy: String,
    /// The server that resolves tokens. Shown with expanded tokens.
    pub acl_resolved_by: String,
}

impl DatacenterApiConfig {
    /// Returns the default configuration for a datacenter.
    pub fn new(name: tribune_core::DatacenterName, seed: u64) -> Self {
        Self {
            primary_datacenter: name.clone(),
            name,
            waits: WaitLimits::default(),
            seed,
            rendered_bytes_max: RENDERED_BYTES_MAX,
            session_ttl_min: tribune_api::session::TTL_MIN,
            requires_key_list: false,
            acl_down_policy: "extend-cache".to_owned(),
            acl_resolved_by: String::new(),
        }
    }
}

/// State shared by the handlers of the datacenter's endpoints.
pub(crate) struct DatacenterContext {
    pub(crate) config: DatacenterApiConfig,
    pub(crate) replica: Replica,
    pub(crate) discovery: DiscoveryCatalog,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// Writes snapshot archives, fairly across clients and without delaying large responses.
    pub(crate) archive_pool: Arc<RenderingPool>,
    /// Large archives are restored one at a time.
    pub(crate) restore_permit: Semaphore,
    /// Prepared queries without a name are written one at a time.
    pub(crate) session_query_permit: Semaphore,
    pub(super) response_cache: ResponseCache,
    pub(crate) jitter: WaitJitter,
    pub(crate) index_clock: IndexClock,
    pub(crate) lookup_labels: LookupLabels,
    reads: Counter,
    /// Number of waiting blocking queries.
    waiting: Gauge,
}

impl DatacenterContext {
    pub(crate) fn new(replica: Replica, authorizer: Arc<dyn Authorizer>, config: DatacenterApiConfig) -> Self {
        let cache = ResponseCache::new(config.rendered_bytes_max);
        let jitter = WaitJitter::new(config.seed);
        Self {
            config,
            discovery: replica.discovery(),
            replica,
            authorizer,
            archive_pool: Arc::new(RenderingPool::new(ARCHIVE_WRITERS_MAX)),
            restore_permit: Semaphore::new(1),
            session_query_permit: Semaphore::new(1),
            response_cache: cache,
            jitter,
            index_clock: IndexClock::default(),
            lookup_labels: LookupLabels::default(),
            reads: metrics::counter!("rpc.query"),
            waiting: metrics::gauge!("rpc.queries_blocking"),
        }
    }

    /// Returns the datacenter's name for response bodies.
    pub(crate) fn name(&self) -> &str {
        self.config.name.as_str()
    }

    /// Returns a state that satisfies the read's consistency mode.
    pub(crate) async fn read_state(&self, read_options: &EffectiveReadOptions) -> Result<Arc<State>, Error> {
        self.reads.increment(1);
        let consistency = self.required_consistency(read_options);
        // Only discovery may fall back to the provisional catalog. Keys and locks always come from the log.
        if read_options.is_discovery {
            return Ok(self.discovery.read_state(consistency).await?);
        }
        // A lock holder watches its key with consistent reads, and stops after a few failures. If each took the whole
        // hold timeout, the holder would outlast its session on the other side of a partition.
        if consistency == ReadConsistency::Consistent {
            let status = self.replica.leader_status();
            let hold = self.replica.hold_timeout();
            if !status.known_leader && status.last_contact.is_some_and(|ago| ago > hold) {
                debug!("failing a consistent read at once because the leader has been gone for the hold timeout");
                return Err(tribune_raft::Error::NoLeader(hold).into());
            }
        }
        Ok(self.replica.read(consistency).await?)
    }

    /// Returns the caller's permissions as of `state`. Since the request was authorized, the read may have waited for a
    /// leader or for this server to catch up. The ACLs of a provisional state can be behind those of the log.
    pub(crate) async fn current_authority(&self, state: &State, caller: &Authority) -> Result<Authority, Error> {
        let may_have_changed = caller.predates(state) || state.is_provisional();
        Ok(if may_have_changed { self.authorizer.renew(caller).await? } else { caller.clone() })
    }

    /// Waits until a topic's index exceeds `after` or the caller's permissions change, at most until `until`. The
    /// returned state satisfies the read's consistency mode at that time.
    pub(crate) async fn watch(
        &self,
        topics: &WatchedTopics,
        read_options: &EffectiveReadOptions,
        caller: &Authority,
        after: Index,
        until: Instant,
    ) -> Result<WatchOutcome, Error> {
        let consistency = self.required_consistency(read_options);
        let catalog: &dyn Catalog = if read_options.is_discovery { &self.discovery } else { &self.replica };
        let watch = Watch { catalog, authorizer: &*self.authorizer, topics, consistency };
        let outcome = tokio::select! {
            biased;
            outcome = watch.wait(caller, after, until.saturating_duration_since(Instant::now())) => outcome?,
            Err(error) = self.enforce_max_stale(read_options), if consistency == ReadConsistency::Stale => return Err(error),
        };
        // `max_stale` may have been exceeded during the wait.
        let required = self.required_consistency(read_options);
        if consistency == ReadConsistency::Stale && required != consistency {
            let state = self.replica.read(required).await?;
            return Ok(WatchOutcome { authority: self.current_authority(&state, &outcome.authority).await?, state });
        }
        Ok(outcome)
    }

    /// Fails once a new read with the same `max_stale` would fail. Succeeds at once without such a limit.
    async fn enforce_max_stale(&self, read_options: &EffectiveReadOptions) -> Result<(), Error> {
        let Some(bound) = read_options.max_stale else { return Ok(()) };
        // The futures are boxed, so that other blocking queries hold no memory for them.
        loop {
            let left = bound.saturating_sub(self.leader_status(read_options).staleness());
            Box::pin(tokio::time::sleep(left.max(STALENESS_CHECK_INTERVAL_MIN))).await;
            Box::pin(self.replica.read(self.required_consistency(read_options))).await?;
        }
    }

    /// Returns the leader status of the catalog that serves this read if it is stale.
    fn leader_status(&self, read_options: &EffectiveReadOptions) -> LeaderStatus {
        if read_options.is_discovery { self.discovery.leader_status() } else { self.replica.leader_status() }
    }

    pub(crate) fn required_consistency(&self, read_options: &EffectiveReadOptions) -> ReadConsistency {
        let is_too_stale = |bound| self.leader_status(read_options).staleness() > bound;
        match read_options.consistency {
            ReadConsistency::Default if read_options.cached => ReadConsistency::Stale,
            ReadConsistency::Stale if read_options.max_stale.is_some_and(is_too_stale) => ReadConsistency::Default,
            requested => requested,
        }
    }

    /// Executes a query, either immediately or, for a blocking query, once its subject changes. Only callers that see
    /// the same data share a response, and permissions are reevaluated after each wait.
    pub(crate) async fn execute_query(
        &self,
        query: &mut CacheableQuery,
        read_options: &EffectiveReadOptions,
        state: Arc<State>,
        render: Renderer,
    ) -> Result<CachedRendering, Error> {
        let key = std::mem::take(&mut query.key);
        let entry = self.cache_entry(query, key, read_options.authority.clone(), &state).await?;
        self.execute_with_entry(entry, query, read_options, state, &render).await
    }

    /// Executes a query whose cache entry is already known.
    pub(crate) async fn execute_with_entry(
        &self,
        entry: Arc<ResponseCacheEntry>,
        query: &CacheableQuery,
        read_options: &EffectiveReadOptions,
        state: Arc<State>,
        render: &Renderer,
    ) -> Result<CachedRendering, Error> {
        let mut caller = read_options.authority.clone();
        let known = read_options.index;
        let has_reached = state.has_reached(known);
        let shared = self.find_or_render(entry, query, read_options, state, &mut caller, render).await?;
        if shared.is_cache_hit {
            query.note_cached_access(&caller);
        }

        if let Some(counters) = &query.counters {
            counters.record(&shared.rendered.json.plain);
        }

        let has_new_data = shared.rendered.index > known && !shared.rendered.was_current_at(known);
        let has_new_permissions = shared.rights_index > known;
        let is_blocking = known != Index(0);
        if !is_blocking || has_new_data || has_new_permissions || shared.is_signaled || shared.is_renumbered {
            return Ok(shared);
        }
        // A client whose index is ahead of this server's state has not seen this response.
        let seen = if has_reached { Some(Arc::clone(&shared.rendered.json)) } else { None };
        debug!(index = known.0, wait = ?read_options.wait, "waiting for a change");
        let _waiting = self.count_waiting();
        Box::pin(self.wait_for_change(shared, seen, query, read_options, caller, render)).await
    }

    /// Authorizes the caller for a query and returns its cache entry.
    async fn cache_entry(
        &self,
        query: &CacheableQuery,
        key: String,
        authority: Authority,
        state: &State,
    ) -> Result<Arc<ResponseCacheEntry>, Error> {
        query.check_caller(&authority)?;
        let key = ResponseKey { authority, query: key, is_provisional: state.is_provisional() };
        // Box the lookup so that waiting blocking queries hold no memory for it.
        Ok(Box::pin(self.response_cache.entry(key)).await)
    }

    /// Counts a blocking query until the guard is dropped.
    pub(crate) fn count_waiting(&self) -> WaitingQuery {
        self.waiting.increment(1.0);
        WaitingQuery(self.waiting.clone())
    }

    /// Returns the first response after `last` that signals a change or whose JSON differs from what the client has
    /// `seen`, or the latest one at the timeout.
    async fn wait_for_change(
        &self,
        mut last: CachedRendering,
        seen: Option<Arc<RenderedJson>>,
        query: &CacheableQuery,
        read_options: &EffectiveReadOptions,
        mut caller: Authority,
        render: &Renderer,
    ) -> Result<CachedRendering, Error> {
        let until = Instant::now() + self.jitter.add_to(read_options.wait);
        let is_cache_hit = last.is_cache_hit;
        let _kept = last.source.keep_for(&read_options.client)?;
        loop {
            let after = last.index.max(read_options.index);
            let WatchOutcome { state, authority } =
                self.watch(&query.topics, read_options, &caller, after, until).await?;
            // If neither the data nor the permissions have changed, the wait has ended by itself.
            let has_changed = query.topics.visible_index(state.view(&authority)) > after || authority != caller;
            caller = authority;
            last = self.find_or_render(last.entry, query, read_options, state, &mut caller, render).await?;
            // A change to a wider topic can leave this response as it was, and the wait then goes on.
            let is_new = seen.as_ref().is_none_or(|seen| !seen.same_as(&last.rendered.json));
            if !has_changed || is_new || last.is_signaled || last.is_renumbered || Instant::now() >= until {
                return Ok(CachedRendering { is_cache_hit, ..last });
            }
        }
    }

    /// Returns the response for `caller` at `state`, or at a newer state if that is already cached. Renews `caller` if
    /// that state has newer ACLs, and replaces `entry` if it belongs to different permissions or another catalog.
    async fn find_or_render(
        &self,
        mut entry: Arc<ResponseCacheEntry>,
        query: &CacheableQuery,
        read_options: &EffectiveReadOptions,
        mut state: Arc<State>,
        caller: &mut Authority,
        render: &Renderer,
    ) -> Result<CachedRendering, Error> {
        let (source, rendered, is_cache_hit) = loop {
            if caller.predates(&state) {
                *caller = self.authorizer.renew(caller).await?;
            }
            if *caller != entry.key().authority || state.is_provisional() != entry.key().is_provisional {
                entry = self.cache_entry(query, entry.key().query.clone(), caller.clone(), &state).await?;
            }

            // Never 0, which clients interpret as a non-blocking query.
            let index = query.topics.data_index(state.view(caller)).max(Index(1));
            let RenderingSource { entry: source, is_first_use } =
                RenderingSource::find(&self.response_cache, &entry, query, state.view(caller), index).await;
            match source.lookup(index) {
                ResponseLookup::Hit(rendered) => break (source, rendered, !is_first_use),
                ResponseLookup::Miss(rendering) => {
                    let is_large = query.is_large(&state);
                    let state = Arc::clone(&state);
                    let render = Arc::clone(render);
                    // The key of the caller's own entry may hold another token with equal rights.
                    let is_own = Arc::ptr_eq(&source, &entry);
                    let authority = if is_own { caller.clone() } else { source.key().authority.clone() };
                    let render = move || {
                        let omission = AtomicBool::new(false);
                        let plain = render(state.view(&authority).tracking_omissions(&omission))?;
                        Ok(FilteredJson { plain, is_filtered: omission.into_inner() })
                    };
                    let result =
                        self.response_cache.render_once(&source, rendering, &read_options.client, is_large, render);
                    let rendered = Box::pin(result).await?;
                    break (source, rendered, false);
                }
                ResponseLookup::Outdated => {
                    let newest = if state.is_provisional() { self.discovery.state() } else { self.replica.state() };
                    // A newer response implies a newer state. Without one, this loop would never end.
                    if newest.index() <= state.index() {
                        return Err(ApiError::server_error(
                            "the cached response is newer than this server's state: try again",
                        )
                        .into());
                    }
                    state = newest;
                }
            }
        };

        if let Some(service) = query.service() {
            log_hidden_instances(state.view(caller), service);
        }

        let rights_index = query.topics.rights_index(state.view(caller));
        let index = rendered.index.max(rights_index);
        let is_behind = index < read_options.index && !state.has_reached(read_options.index);
        let is_renumbered = read_options.index < index.min(state.renumbered_at());
        let is_signaled = (Index(1)..rendered.index).contains(&read_options.index)
            && query.signal_index(state.view(caller), &rendered.json.plain) > read_options.index;
        Ok(CachedRendering {
            index,
            rights_index,
            is_signaled,
            entry,
            source,
            rendered,
            is_cache_hit,
            is_behind,
            is_renumbered,
            may_lack_keys: caller.secret().is_none() && query.may_hide_keys_from(caller),
            remote_contact: None,
        })
    }

    /// Returns the response for a version of data that the local indexes do not describe. The caller must set its
    /// index. `prepare` is called only on a cache miss. `is_shared` tells that nothing in this version is hidden from
    /// the caller.
    pub(crate) async fn render_version<R>(
        &self,
        entry: Arc<ResponseCacheEntry>,
        version: u64,
        is_shared: bool,
        client: &RenderingClient,
        prepare: impl FnOnce() -> PreparedRendering<R>,
    ) -> Result<CachedRendering, ApiError>
    where
        R: FnOnce(&AtomicBool) -> Result<Vec<u8>, ApiError> + Send + 'static,
    {
        let RenderingSource { entry: source, is_first_use } = if is_shared {
            RenderingSource::shared(&self.response_cache, &entry, version).await
        } else {
            RenderingSource::own(&entry)
        };
        let rendering = source.rendering_for_version(version);
        let (rendered, is_cache_hit) = match rendering.completed() {
            Some(rendered) => (rendered, !is_first_use),
            None => {
                let PreparedRendering { is_large, render } = prepare();
                let render = move || {
                    let omission = AtomicBool::new(false);
                    let plain = render(&omission)?;
                    Ok(FilteredJson { plain, is_filtered: omission.into_inner() })
                };
                (Box::pin(self.response_cache.render_once(&source, rendering, client, is_large, render)).await?, false)
            }
        };
        Ok(CachedRendering {
            source,
            entry,
            rendered,
            index: Index(0),
            rights_index: Index(0),
            is_cache_hit,
            is_behind: false,
            is_signaled: false,
            is_renumbered: false,
            may_lack_keys: false,
            remote_contact: None,
        })
    }

    /// Builds the HTTP response from a cached response and the read headers.
    pub(crate) async fn to_response(
        &self,
        shared: &CachedRendering,
        read_options: &EffectiveReadOptions,
        takes_gzip: bool,
    ) -> Response {
        debug!(
            index = shared.index.0,
            cache_hit = shared.is_cache_hit,
            caller = %read_options.authority,
            filtered_by_acls = shared.rendered.is_filtered,
            leader_contact = ?self.leader_contact(read_options).staleness(),
            provisional = shared.entry.key().is_provisional,
            "serving a read"
        );

        // A client agent that has an earlier body of this query receives only the changed bytes.
        let json = &shared.rendered.json;
        let history = json.history.as_ref().zip(read_options.delta_base);
        let delta = history.and_then(|(history, base)| history.delta_response(&json.plain, base, takes_gzip));
        let mut response = match delta {
            Some(delta) => delta,
            None => self
                .response_cache
                .to_body(&shared.source, json, &read_options.client, takes_gzip)
                .await
                .into_response(),
        };
        if let Some((history, _)) = history {
            response.headers_mut().insert(DIGEST, HeaderValue::from(history.digest));
        }
        if shared.is_behind && self.required_consistency(read_options) == ReadConsistency::Stale {
            response.extensions_mut().insert(BehindResponse);
        }
        let headers = response.headers_mut();
        let contact = shared.remote_contact.unwrap_or_else(|| self.leader_contact(read_options));
        insert_state_headers(headers, shared.index, read_options.consistency, contact);
        mark_provisional(headers, shared.entry.key().is_provisional);

        if shared.may_lack_keys {
            headers.insert(RESULTS_FILTERED, HeaderValue::from_static("true"));
        } else if shared.rendered.is_filtered {
            mark_filtered(headers, &read_options.authority);
        }
        if read_options.cached && shared.is_cache_hit {
            headers.insert(CACHE, CACHE_HIT);
            headers.insert(AGE, HeaderValue::from_static("0"));
        } else if read_options.cached {
            headers.insert(CACHE, CACHE_MISS);
        }
        response
    }

    /// Returns the leader contact that a response reports. Only a stale read can lag: any other is as current as the
    /// leader's state, even on a follower.
    pub(crate) fn leader_contact(&self, read_options: &EffectiveReadOptions) -> LeaderStatus {
        let status = self.leader_status(read_options);
        let may_lag = read_options.consistency == ReadConsistency::Stale || read_options.cached || !status.known_leader;
        if may_lag { status } else { LeaderStatus { last_contact: Some(Duration::ZERO), ..status } }
    }

    /// Inserts the headers of a read: index, consistency, known leader, last contact, and a cache miss for `?cached`.
    pub(crate) fn insert_read_headers(
        &self,
        headers: &mut HeaderMap,
        index: Index,
        read_options: &EffectiveReadOptions,
    ) {
        insert_state_headers(headers, index, read_options.consistency, self.leader_contact(read_options));
        if read_options.cached {
            headers.insert(CACHE, CACHE_MISS);
        }
    }
}

/// A response extension for a stale blocking query whose index this server has not reached. Another one may have.
#[derive(Debug, Clone, Copy)]
pub struct BehindResponse;

/// Inserts the headers that describe the state that was read.
fn insert_state_headers(headers: &mut HeaderMap, index: Index, consistency: ReadConsistency, contact: LeaderStatus) {
    let known = if contact.known_leader { "true" } else { "false" };
    let behind = u64::try_from(contact.staleness().as_millis()).unwrap_or(u64::MAX);
    headers.insert(EFFECTIVE_CONSISTENCY, HeaderValue::from_static(headers::consistency_name(consistency)));
    headers.insert(INDEX, HeaderValue::from(index.0));
    headers.insert(KNOWN_LEADER, HeaderValue::from_static(known));
    headers.insert(LAST_CONTACT, HeaderValue::from(behind));
}

/// Marks a response that comes from a provisional catalog.
pub(crate) fn mark_provisional(headers: &mut HeaderMap, is_provisional: bool) {
    if is_provisional {
        headers.insert(PROVISIONAL, HeaderValue::from_static("true"));
    }
}

/// A guard that counts a waiting blocking query, whose client may disconnect before the response.
pub(crate) struct WaitingQuery(Gauge);

impl Drop for WaitingQuery {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// A response that is ready to be rendered.
pub(crate) struct PreparedRendering<R> {
    pub(crate) is_large: bool,
    /// The function that renders it and notes omissions.
    pub(crate) render: R,
}

/// A response from the cache, shared with other clients.
pub(crate) struct CachedRendering {
    /// The entry of the caller's permissions.
    pub(crate) entry: Arc<ResponseCacheEntry>,
    /// The entry that holds the response.
    pub(crate) source: Arc<ResponseCacheEntry>,
    pub(crate) rendered: Arc<RenderedResponse>,
    /// The index for this client, which also covers the last change to its permissions.
    pub(crate) index: Index,
    rights_index: Index,
    is_cache_hit: bool,
    is_behind: bool,
    /// Whether a change since the client's index ends its wait, even if the body is the same.
    is_signaled: bool,
    /// Whether the client's index predates a shift or a restore, so that it does not tell what the client has.
    is_renumbered: bool,
    /// Whether this is a list of keys for an anonymous caller whose rules do not cover the whole prefix. Such a caller
    /// must not learn whether hidden keys exist, so its rules alone decide the mark.
    may_lack_keys: bool,
    /// For the data of another datacenter, the contact with it, which replaces that with the local leader.
    pub(crate) remote_contact: Option<LeaderStatus>,
}

#[cfg(test)]
mod tests;
