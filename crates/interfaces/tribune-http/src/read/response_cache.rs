//! The cache of rendered responses. A query is rendered once per index of its topics, and all clients that send it
//! share the bytes.
//!
//! ```text
//!   ResponseCache ─ query ─▶ entry ─ newest ─▶ Rendering(index) ─ once ─▶ RenderedResponse(index, RenderedJson)
//! ```
//!
//! Reads are lock-free: the table is concurrent and entries are swapped atomically. Rendering is single-flight: one
//! request for a new index renders while the others wait as parked futures. Large responses are rendered by the
//! [`RenderingPool`](crate::read::rendering_pool::RenderingPool) at the earliest turn of any waiting client.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use foldhash::quality::{FixedState, RandomState};
use moka::future::Cache;
use tribune_api::ApiError;
use tribune_core::{Authority, Index};

use crate::limits::GZIP_INLINE_BYTES_MAX;
use crate::read::body_history::BodyHistory;
use crate::read::content_index::LastContentIndex;
use crate::read::live_entries::LiveEntries;
use crate::read::rendering_pool::{PooledCell, RenderingClient};
use crate::read::shared_rendering::LastSharingDecision;
use crate::response::{JsonBody, compress_gzip};

/// Approximate memory use of a cache entry, excluding its key and JSON.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

/// How long an unused response is retained. Evicts one-off queries early, so that they do not compete with recurring
/// ones.
const ENTRY_IDLE_MAX: Duration = Duration::from_secs(60);

/// Number of earlier indexes with the same JSON to remember. A client that polls again is at most a few indexes behind.
const EARLIER_INDEXES_MAX: usize = 8;

const TOO_MANY_LARGE_WATCHES: &str = "Your address has exceeded this server's per-client memory limit: run fewer \
                                      blocking queries with large responses";

/// Recent queries and their responses.
pub(crate) struct ResponseCache {
    entries: Cache<ResponseKey, Arc<ResponseCacheEntry>, RandomState>,
    live: LiveEntries,
}

/// A query and the authority that it is rendered under. Only [`shared_rendering`](crate::read::shared_rendering) gives
/// a caller the response of another authority.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ResponseKey {
    pub(crate) authority: Authority,
    /// The key of the query.
    pub(crate) query: String,
    /// Whether the response comes from a provisional catalog, which reads of the log must not receive.
    pub(crate) is_provisional: bool,
}

/// One query and its latest response.
pub(crate) struct ResponseCacheEntry {
    key: ResponseKey,
    live: LiveEntries,
    newest: ArcSwap<Rendering>,
    /// The body that was rendered last, whose history the next one continues. Renderings can overlap, so this is not
    /// always that of the previous index.
    last_json: ArcSwapOption<RenderedJson>,
    /// Used only by queries that involve other datacenters.
    pub(crate) content_index: LastContentIndex,
    /// Whether the callers of this entry use a shared rendering instead.
    pub(crate) sharing: LastSharingDecision,
}

/// An entry that a blocking query holds. It has no state.
pub(crate) struct KeptEntry {
    _entry: Arc<ResponseCacheEntry>,
    _charged: Option<Bytes>,
}

/// A response that has been or is being rendered.
pub(crate) struct Rendering {
    index: Index,
    rendered: PooledCell<Arc<RenderedResponse>>,
    /// The previous rendering, retained until this one completes so that unchanged JSON can be reused.
    previous: ArcSwapOption<Rendering>,
}

/// The response to a query at one index.
pub(crate) struct RenderedResponse {
    pub(crate) index: Index,
    pub(crate) json: Arc<RenderedJson>,
    /// Whether ACLs filtered out any results.
    pub(crate) is_filtered: bool,
    /// The most recent earlier indexes with the same response. Unused slots are 0.
    earlier_indexes: [Index; EARLIER_INDEXES_MAX],
    /// Renderings of earlier indexes that were still running when this one completed. Clients may still receive them.
    late_renderings: Vec<Arc<Rendering>>,
}

/// Rendered JSON, and whether ACLs filtered out any results.
pub(crate) struct FilteredJson {
    pub(crate) plain: Vec<u8>,
    pub(crate) is_filtered: bool,
}

/// Rendered JSON, and its compressed form once a client requests gzip.
pub(crate) struct RenderedJson {
    /// The uncompressed bytes.
    pub(crate) plain: Bytes,
    /// A hash of them, which is the same on every server.
    pub(crate) digest: u64,
    /// `None` if they are always sent whole.
    pub(crate) history: Option<BodyHistory>,
    /// Contains `None` if compression is not worthwhile.
    gzip: PooledCell<Option<Bytes>>,
}

/// The result of looking up an index in a cache entry.
pub(crate) enum ResponseLookup {
    /// The cached response.
    Hit(Arc<RenderedResponse>),
    /// The response has yet to be rendered by [`ResponseCache::render_once`].
    Miss(Arc<Rendering>),
    /// The entry is already at a newer state. Retry the lookup with the latest state.
    Outdated,
}

impl ResponseCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        let weight = |key: &ResponseKey, entry: &Arc<ResponseCacheEntry>| {
            u32::try_from(ENTRY_OVERHEAD_BYTES + 4 * key.query.len() + entry.size_bytes()).unwrap_or(u32::MAX)
        };
        Self {
            entries: Cache::builder()
                .max_capacity(bytes_max)
                .weigher(weight)
                .time_to_idle(ENTRY_IDLE_MAX)
                .build_with_hasher(RandomState::default()),
            live: LiveEntries::default(),
        }
    }

    /// Returns the entry for a query, creating it if necessary.
    pub(crate) async fn entry(&self, key: ResponseKey) -> Arc<ResponseCacheEntry> {
        if let Some(entry) = self.entries.get(&key).await {
            return entry;
        }
        if !is_worth_caching(&key.authority) {
            return self.live.get_or_create(key);
        }
        Box::pin(self.entries.get_with(key.clone(), async { self.live.get_or_create(key) })).await
    }

    /// Renders an entry's missing response, or waits for the request that is already rendering it.
    pub(crate) async fn render_once(
        &self,
        entry: &Arc<ResponseCacheEntry>,
        rendering: Arc<Rendering>,
        client: &RenderingClient,
        is_large: bool,
        render: impl FnOnce() -> Result<FilteredJson, ApiError> + Send + 'static,
    ) -> Result<Arc<RenderedResponse>, ApiError> {
        let pending = Arc::clone(&rendering);
        let owner = Arc::clone(entry);
        let make = move || {
            metrics::counter!("tribune.http.renderings").increment(1);
            let rendered = RenderedResponse::new(pending.index, render()?, pending.previous.swap(None), &owner);
            owner.last_json.store(Some(Arc::clone(&rendered.json)));
            Ok(Arc::new(rendered))
        };
        let rendered = Arc::clone(rendering.rendered.get_or_try_init(client, is_large, make).await?);
        self.refresh_weight(entry).await;
        Ok(rendered)
    }

    /// Returns the body of an entry's response. It is compressed once, for the first client that accepts gzip.
    pub(crate) async fn to_body(
        &self,
        entry: &Arc<ResponseCacheEntry>,
        text: &RenderedJson,
        client: &RenderingClient,
        takes_gzip: bool,
    ) -> JsonBody {
        if !takes_gzip {
            return text.plain.clone().into();
        }
        let gzip = match text.gzip.get() {
            Some(gzip) => gzip.clone(),
            None => Box::pin(self.compress(entry, text, client)).await,
        };
        match gzip {
            Some(bytes) => JsonBody { bytes, is_gzip: true },
            None => text.plain.clone().into(),
        }
    }

    /// Compresses a response. A client with too many large responses in progress gets them uncompressed.
    async fn compress(
        &self,
        entry: &Arc<ResponseCacheEntry>,
        text: &RenderedJson,
        client: &RenderingClient,
    ) -> Option<Bytes> {
        let plain = text.plain.clone();
        let is_large = plain.len() > GZIP_INLINE_BYTES_MAX;
        let gzip = text.gzip.get_or_try_init(client, is_large, move || Ok(compress_gzip(&plain))).await;
        let gzip = gzip.ok().cloned().flatten();
        if gzip.is_some() {
            self.refresh_weight(entry).await;
        }
        gzip
    }

    /// Updates an entry's weight and marks it as used, because it gets no lookups while all its clients are waiting.
    async fn refresh_weight(&self, entry: &Arc<ResponseCacheEntry>) {
        if is_worth_caching(&entry.key.authority) {
            self.entries.insert(entry.key.clone(), Arc::clone(entry)).await;
        }
    }
}

impl Drop for ResponseCacheEntry {
    fn drop(&mut self) {
        self.live.release(&self.key);
    }
}

impl ResponseCacheEntry {
    pub(crate) fn new(key: ResponseKey, live: LiveEntries) -> Self {
        Self {
            key,
            live,
            newest: ArcSwap::from_pointee(Rendering::new(Index(0), None)),
            last_json: ArcSwapOption::empty(),
            content_index: LastContentIndex::default(),
            sharing: LastSharingDecision::default(),
        }
    }

    /// Keeps the entry while a blocking query waits, because the next response is compared with its body and sent as a
    /// delta of it. The cache's limit does not cover an entry that it has evicted, so the client is charged.
    ///
    /// # Errors
    ///
    /// Fails with 429 if the client's memory budget is exhausted.
    pub(crate) fn keep_for(self: &Arc<Self>, client: &RenderingClient) -> Result<KeptEntry, ApiError> {
        let mut charged = None;
        if let (Some(connection), Some(json)) = (&client.connection, self.last_json.load_full()) {
            let Some(body) = connection.try_keep_response(&json.plain) else {
                metrics::counter!("tribune.http.memory_refused").increment(1);
                return Err(ApiError::new(429, TOO_MANY_LARGE_WATCHES));
            };
            charged = Some(body);
        }
        Ok(KeptEntry { _entry: Arc::clone(self), _charged: charged })
    }

    /// Returns the entry's query and authority.
    pub(crate) fn key(&self) -> &ResponseKey {
        &self.key
    }

    /// Looks up the response at `index`.
    pub(crate) fn lookup(&self, index: Index) -> ResponseLookup {
        let Some(rendering) = self.rendering_at(index) else { return ResponseLookup::Outdated };
        match rendering.rendered.get() {
            Some(rendered) => ResponseLookup::Hit(Arc::clone(rendered)),
            None => ResponseLookup::Miss(rendering),
        }
    }

    /// Returns the rendering for a version. Unlike indexes, versions have no order: each replaces the previous one.
    pub(crate) fn rendering_for_version(&self, version: u64) -> Arc<Rendering> {
        loop {
            if let Some(rendering) = self.try_advance(self.newest.load_full(), Index(version)) {
                return rendering;
            }
        }
    }

    /// Returns the rendering at `index`, or `None` if a newer one exists.
    fn rendering_at(&self, index: Index) -> Option<Arc<Rendering>> {
        loop {
            let newest = self.newest.load_full();
            if newest.index > index {
                return None;
            }
            if let Some(rendering) = self.try_advance(newest, index) {
                return Some(rendering);
            }
        }
    }

    /// Returns `newest` if it is at `index`, and otherwise replaces it. Returns `None` if another request did so first.
    fn try_advance(&self, newest: Arc<Rendering>, index: Index) -> Option<Arc<Rendering>> {
        if newest.index == index {
            return Some(newest);
        }
        // Skip a failed rendering so that failures do not pile up. The entry and this function hold two references.
        let is_in_use = newest.rendered.get().is_some() || Arc::strong_count(&newest) > 2;
        let last = if is_in_use { Some(Arc::clone(&newest)) } else { newest.previous.load_full() };
        let next = Arc::new(Rendering::new(index, last));
        let previous = self.newest.compare_and_swap(&newest, Arc::clone(&next));
        Arc::ptr_eq(&previous, &newest).then_some(next)
    }

    fn size_bytes(&self) -> usize {
        let newest = self.newest.load();
        newest.rendered.get().map_or(0, |rendered| rendered.json.size_bytes())
    }
}

impl Rendering {
    fn new(index: Index, previous: Option<Arc<Self>>) -> Self {
        Self { index, rendered: PooledCell::new(), previous: ArcSwapOption::from(previous) }
    }

    /// Returns the response if it has been rendered.
    pub(crate) fn completed(&self) -> Option<Arc<RenderedResponse>> {
        self.rendered.get().cloned()
    }

    /// Returns the latest completed response of this or an earlier rendering, and the incomplete renderings since then.
    fn last_response(self: Arc<Self>) -> (Option<Arc<RenderedResponse>>, Vec<Arc<Self>>) {
        let mut late = Vec::new();
        let mut last = Some(self);
        while let Some(rendering) = last {
            if let Some(rendered) = rendering.rendered.get() {
                return (Some(Arc::clone(rendered)), late);
            }
            last = rendering.previous.load_full();
            late.push(rendering);
        }
        (None, late)
    }

    /// Returns whether a request may still be rendering it.
    fn is_pending(self: &Arc<Self>) -> bool {
        self.rendered.get().is_none() && Arc::strong_count(self) > 1
    }
}

impl RenderedResponse {
    fn new(index: Index, rendered: FilteredJson, previous: Option<Arc<Rendering>>, entry: &ResponseCacheEntry) -> Self {
        let FilteredJson { plain, is_filtered } = rendered;
        let digest = hash_bytes(&plain);
        let (before, mut late) = previous.map(Rendering::last_response).unwrap_or_default();
        late.truncate(EARLIER_INDEXES_MAX);

        let Some(before) = before.filter(|before| before.json.equals_bytes(digest, &plain)) else {
            return Self {
                index,
                json: RenderedJson::new(plain, digest, entry.last_json.load_full().as_deref()),
                is_filtered,
                earlier_indexes: [Index(0); EARLIER_INDEXES_MAX],
                late_renderings: late,
            };
        };

        let mut earlier = before.earlier_indexes;
        let mut remember = |index| {
            earlier.rotate_right(1);
            earlier[0] = index;
        };
        for rendering in &before.late_renderings {
            if before.equals_rendering(rendering) {
                remember(rendering.index);
            } else if rendering.is_pending() && late.len() < EARLIER_INDEXES_MAX {
                late.push(Arc::clone(rendering));
            }
        }

        remember(before.index);
        Self { index, json: Arc::clone(&before.json), is_filtered, earlier_indexes: earlier, late_renderings: late }
    }

    /// Returns whether a client that got its response at `index` is known to have the same JSON.
    pub(crate) fn was_current_at(&self, index: Index) -> bool {
        let is_late = |rendering: &Arc<Rendering>| rendering.index == index && self.equals_rendering(rendering);
        index > Index(0) && (self.earlier_indexes.contains(&index) || self.late_renderings.iter().any(is_late))
    }

    /// Returns whether a rendering has the same JSON.
    fn equals_rendering(&self, rendering: &Rendering) -> bool {
        rendering.rendered.get().is_some_and(|rendered| rendered.json.same_as(&self.json))
    }
}

/// Returns whether the responses of a caller are retained. Anyone without a token could otherwise fill the cache with
/// empty responses for made-up names. A token that may read nothing here may still read another datacenter.
pub(crate) fn is_worth_caching(caller: &Authority) -> bool {
    caller.secret().is_some() || caller.may_read_anything()
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    FixedState::with_seed(0).hash_one(bytes)
}

impl RenderedJson {
    fn new(mut plain: Vec<u8>, digest: u64, last: Option<&Self>) -> Arc<Self> {
        // Otherwise the cache would retain the spare capacity left from rendering.
        plain.shrink_to_fit();
        let previous = last.and_then(|last| Some((&last.plain[..], last.history.as_ref()?)));
        let history = BodyHistory::new(&plain, digest, previous);
        Arc::new(Self { plain: plain.into(), digest, history, gzip: PooledCell::new() })
    }

    /// Returns whether both are equal byte for byte. Compares the digests first.
    pub(crate) fn same_as(self: &Arc<Self>, other: &Arc<Self>) -> bool {
        Arc::ptr_eq(self, other) || self.equals_bytes(other.digest, &other.plain)
    }

    fn equals_bytes(&self, digest: u64, plain: &[u8]) -> bool {
        self.digest == digest && self.plain == plain
    }

    fn size_bytes(&self) -> usize {
        let history = self.history.as_ref().map_or(0, BodyHistory::size_bytes);
        self.plain.len() + history + self.gzip.get().and_then(Option::as_ref).map_or(0, Bytes::len)
    }
}

#[cfg(test)]
impl ResponseCache {
    /// Evicts every entry, as [`ENTRY_IDLE_MAX`] does.
    pub(crate) async fn evict_all(&self) {
        for (key, _) in &self.entries {
            self.entries.invalidate(&*key).await;
        }
        self.entries.run_pending_tasks().await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::response::IntoResponse;
    use flate2::read::GzDecoder;
    use futures::FutureExt;
    use http_body_util::BodyExt;

    use super::*;
    use crate::limits::GZIP_BYTES_MIN;

    fn key(query: &str) -> ResponseKey {
        ResponseKey { authority: Authority::anonymous(), query: query.to_owned(), is_provisional: false }
    }

    fn unfiltered(plain: Vec<u8>) -> FilteredJson {
        FilteredJson { plain, is_filtered: false }
    }

    struct FetchedResponse {
        rendered: Arc<RenderedResponse>,
        was_cached: bool,
    }

    /// Returns the response at `index`, or `None` if there is a newer one.
    async fn fetch(
        cache: &ResponseCache,
        index: u64,
        render: impl FnOnce() -> Result<Vec<u8>, ApiError> + Send + 'static,
    ) -> Result<Option<FetchedResponse>, ApiError> {
        let slot = cache.entry(key("question")).await;
        Ok(match slot.lookup(Index(index)) {
            ResponseLookup::Hit(rendered) => Some(FetchedResponse { rendered, was_cached: true }),
            ResponseLookup::Miss(rendering) => {
                let render = || render().map(unfiltered);
                let rendered = cache.render_once(&slot, rendering, &RenderingClient::any(), false, render).await?;
                Some(FetchedResponse { rendered, was_cached: false })
            }
            ResponseLookup::Outdated => None,
        })
    }

    async fn show(cache: &ResponseCache, index: u64, text: &str) -> Option<FetchedResponse> {
        let text = text.as_bytes().to_vec();
        fetch(cache, index, || Ok(text)).await.unwrap()
    }

    #[tokio::test]
    async fn an_index_is_rendered_once() {
        let cache = ResponseCache::new(1 << 20);
        let FetchedResponse { rendered: first, was_cached } = show(&cache, 5, "a").await.unwrap();
        assert!(!was_cached);
        let FetchedResponse { rendered: second, was_cached } = show(&cache, 5, "never rendered").await.unwrap();
        assert!(was_cached);
        assert!(Arc::ptr_eq(&first, &second));
        let third = show(&cache, 6, "b").await.unwrap().rendered;
        assert_eq!((third.index, &third.json.plain[..]), (Index(6), &b"b"[..]));
        assert!(show(&cache, 5, "old").await.is_none(), "an older state must not replace the response");
    }

    #[tokio::test]
    async fn identical_body_is_shared_across_indexes() {
        let cache = ResponseCache::new(1 << 20);
        let first = show(&cache, 5, "a").await.unwrap().rendered;
        let second = show(&cache, 6, "a").await.unwrap().rendered;
        assert!(Arc::ptr_eq(&first.json, &second.json));
        assert!(second.was_current_at(Index(5)));
        assert!(!second.was_current_at(Index(4)) && !second.was_current_at(Index(0)));
        let third = show(&cache, 7, "b").await.unwrap().rendered;
        assert!(!first.json.same_as(&third.json) && !third.was_current_at(Index(6)));
        let fourth = show(&cache, 8, "a").await.unwrap().rendered;
        assert!(first.json.same_as(&fourth.json) && !Arc::ptr_eq(&first.json, &fourth.json));
    }

    #[tokio::test]
    async fn identical_body_is_detected_when_rendered_late() {
        let cache = Arc::new(ResponseCache::new(1 << 20));
        show(&cache, 4, "a").await.unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        // A concurrent rendering of a newer state finishes first.
        let render = {
            let cache = Arc::clone(&cache);
            move || {
                sender.send(show(&cache, 6, "b").now_or_never().unwrap()).unwrap();
                Ok(b"b".to_vec())
            }
        };
        fetch(&cache, 5, render).await.unwrap();

        let newer = receiver.recv().unwrap().unwrap().rendered;
        assert!(newer.was_current_at(Index(5)) && !newer.was_current_at(Index(4)));

        let newest = show(&cache, 7, "b").await.unwrap().rendered;
        assert!(newest.was_current_at(Index(5)) && newest.was_current_at(Index(6)));
        assert!(newest.late_renderings.is_empty());
        let changed = show(&cache, 8, "c").await.unwrap().rendered;
        assert!(!changed.was_current_at(Index(5)) && !changed.was_current_at(Index(7)));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn concurrent_requests_render_once() {
        let cache = Arc::new(ResponseCache::new(1 << 20));
        let renderings = Arc::new(AtomicUsize::new(0));
        let tasks = (0..200).map(|_| {
            let cache = Arc::clone(&cache);
            let renderings = Arc::clone(&renderings);
            tokio::spawn(async move {
                let render = move || {
                    renderings.fetch_add(1, Ordering::Relaxed);
                    Ok(b"text".to_vec())
                };
                fetch(&cache, 9, render).await.unwrap();
            })
        });
        futures::future::try_join_all(tasks).await.unwrap();
        assert_eq!(renderings.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_failed_rendering_is_not_kept() {
        let cache = ResponseCache::new(1 << 20);
        let slot = cache.entry(key("question")).await;
        for index in 1..=3 {
            assert!(fetch(&cache, index, || Err(ApiError::bad_request("no"))).await.is_err());
        }
        assert!(slot.newest.load().previous.load().is_none(), "failed renderings must not accumulate");
        assert!(!show(&cache, 3, "a").await.unwrap().was_cached);
    }

    #[tokio::test]
    async fn body_is_compressed_once_and_counted() {
        let cache = ResponseCache::new(1 << 20);
        let client = RenderingClient::any();
        for length in [GZIP_BYTES_MIN - 1, GZIP_BYTES_MIN, GZIP_INLINE_BYTES_MAX + 1] {
            let text = "x".repeat(length);
            let rendered = show(&cache, length as u64, &text).await.unwrap().rendered;
            let slot = cache.entry(key("question")).await;
            let plain = body(cache.to_body(&slot, &rendered.json, &client, false).await).await;
            assert_eq!(plain, (None, Bytes::from(text.clone())));
            let (encoding, first) = body(cache.to_body(&slot, &rendered.json, &client, true).await).await;
            let (_, second) = body(cache.to_body(&slot, &rendered.json, &client, true).await).await;
            assert_eq!(first.as_ptr(), second.as_ptr(), "{length}");

            if length < GZIP_BYTES_MIN {
                assert_eq!((encoding, first.len()), (None, length));
                continue;
            }
            assert_eq!(encoding.as_deref(), Some("gzip"));

            let mut unpacked = String::new();
            GzDecoder::new(&first[..]).read_to_string(&mut unpacked).unwrap();
            assert!(unpacked == text, "{length}");
            cache.entries.run_pending_tasks().await;
            assert!(cache.entries.weighted_size() as usize >= ENTRY_OVERHEAD_BYTES + length + first.len());
        }
    }

    async fn body(json: JsonBody) -> (Option<String>, Bytes) {
        let response = json.into_response();
        let encoding = response.headers().get("content-encoding");
        let encoding = encoding.map(|value| value.to_str().unwrap().to_owned());
        (encoding, response.into_body().collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn memory_is_bounded() {
        let cache = ResponseCache::new(100_000);
        for n in 0..1000 {
            let slot = cache.entry(key(&n.to_string())).await;
            let ResponseLookup::Miss(rendering) = slot.lookup(Index(1)) else { panic!("the entry must be empty") };
            let render = || Ok(unfiltered(vec![b'x'; 10_000]));
            cache.render_once(&slot, rendering, &RenderingClient::any(), false, render).await.unwrap();
        }
        cache.entries.run_pending_tasks().await;
        assert!(cache.entries.weighted_size() <= 100_000, "{}", cache.entries.weighted_size());
    }
}
