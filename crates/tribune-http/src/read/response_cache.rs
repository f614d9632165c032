//! The cache of rendered answers: a query is rendered once per index of its topics, and all clients that send it share
//! the bytes.
//!
//! ```text
//!   ResponseCache ─ query ─▶ entry ─ newest ─▶ Rendering(index) ─ once ─▶ RenderedAnswer(index, RenderedJson)
//! ```
//!
//! Reading takes no lock: the table is concurrent and an entry is swapped as a whole. Rendering is single-flight: of
//! many requests for a new index one renders, the others wait for its bytes as parked futures. Large answers are
//! rendered by the [`RenderingPool`](crate::read::rendering_pool::RenderingPool), as soon as one of the waiting clients is
//! next in its queue.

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
use crate::read::rendering_pool::{PooledCell, RenderingClient};
use crate::response::{JsonBody, compress_gzip};

/// Memory of a cache entry besides its key and JSON, roughly.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

/// How long an unused answer is kept. Queries that never come again leave soon, without first competing with those that
/// do.
const ENTRY_IDLE_MAX: Duration = Duration::from_secs(60);

/// How many earlier indexes with the same JSON are remembered. A client that asks again is at most a few behind.
const EARLIER_INDEXES_MAX: usize = 8;

/// The recent queries with their answers.
pub(crate) struct ResponseCache {
    entries: Cache<ResponseKey, Arc<ResponseCacheEntry>, RandomState>,
}

/// What is asked, and on whose authority: whoever may see something else never gets the same answer.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ResponseKey {
    pub(crate) authority: Authority,
    /// The key of the query.
    pub(crate) query: String,
}

/// One query with its newest answer.
pub(crate) struct ResponseCacheEntry {
    key: ResponseKey,
    newest: ArcSwap<Rendering>,
}

/// An answer that is rendered or being rendered.
pub(crate) struct Rendering {
    index: Index,
    answer: PooledCell<Arc<RenderedAnswer>>,
    /// The one before, until this one is rendered: JSON that has not changed is taken over from it.
    previous: ArcSwapOption<Rendering>,
}

/// The answer to a query at one index.
pub(crate) struct RenderedAnswer {
    pub(crate) index: Index,
    pub(crate) json: Arc<RenderedJson>,
    /// Whether something was left out that the caller may not see.
    pub(crate) is_filtered: bool,
    /// The last earlier indexes with the same answer; index 0 fills unused places.
    earlier_indexes: [Index; EARLIER_INDEXES_MAX],
    /// Renderings of earlier indexes that were unfinished when this one was done: clients may still get their answers.
    late_renderings: Vec<Arc<Rendering>>,
}

/// JSON as it is rendered, and whether something was left out that the caller may not see.
pub(crate) struct FilteredJson {
    pub(crate) plain: Vec<u8>,
    pub(crate) is_filtered: bool,
}

/// JSON, and the same compressed once a client asks for gzip.
pub(crate) struct RenderedJson {
    /// The uncompressed bytes.
    pub(crate) plain: Bytes,
    digest: u64,
    /// `None` inside when compression is not worth it.
    gzip: PooledCell<Option<Bytes>>,
}

/// What a cache entry has for an index.
pub(crate) enum ResponseLookup {
    /// The answer.
    Hit(Arc<RenderedAnswer>),
    /// The answer is yet to be rendered, by [`ResponseCache::render_once`].
    Miss(Arc<Rendering>),
    /// The entry is for a newer state already: look it up again with the newest one.
    Outdated,
}

impl ResponseCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        let weight = |key: &ResponseKey, entry: &Arc<ResponseCacheEntry>| {
            u32::try_from(ENTRY_OVERHEAD_BYTES + 2 * key.query.len() + entry.size_bytes()).unwrap_or(u32::MAX)
        };
        Self {
            entries: Cache::builder()
                .max_capacity(bytes_max)
                .weigher(weight)
                .time_to_idle(ENTRY_IDLE_MAX)
                .build_with_hasher(RandomState::default()),
        }
    }

    /// The entry of a query.
    pub(crate) async fn entry(&self, key: ResponseKey) -> Arc<ResponseCacheEntry> {
        if let Some(entry) = self.entries.get(&key).await {
            return entry;
        }
        Box::pin(self.entries.get_with(key.clone(), async { Arc::new(ResponseCacheEntry::new(key)) })).await
    }

    /// Renders the missing answer of an entry, or waits for the request that is rendering it.
    pub(crate) async fn render_once(
        &self,
        entry: &Arc<ResponseCacheEntry>,
        rendering: Arc<Rendering>,
        client: &RenderingClient,
        is_large: bool,
        render: impl FnOnce() -> Result<FilteredJson, ApiError> + Send + 'static,
    ) -> Result<Arc<RenderedAnswer>, ApiError> {
        let making = Arc::clone(&rendering);
        let make = move || {
            metrics::counter!("tribune.http.renderings").increment(1);
            Ok(Arc::new(RenderedAnswer::new(making.index, render()?, making.previous.swap(None))))
        };
        let answer = Arc::clone(rendering.answer.get_or_try_init(client, is_large, make).await?);
        self.refresh_weight(entry).await;
        Ok(answer)
    }

    /// The JSON of an entry's answer. It is compressed once, for the first client that takes gzip.
    pub(crate) async fn to_body(
        &self,
        entry: &Arc<ResponseCacheEntry>,
        text: &RenderedJson,
        client: &RenderingClient,
        takes_gzip: bool,
    ) -> JsonBody {
        let gzip = match text.gzip.get() {
            _ if !takes_gzip => None,
            Some(gzip) => gzip.clone(),
            None => Box::pin(self.compress(entry, text, client)).await,
        };
        match gzip {
            Some(bytes) => JsonBody { bytes, is_gzip: true },
            None => text.plain.clone().into(),
        }
    }

    /// A client with too many large answers under way gets them uncompressed.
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

    /// Updates the weight of an entry, and marks it as used: while all its clients wait nobody looks it up.
    async fn refresh_weight(&self, entry: &Arc<ResponseCacheEntry>) {
        self.entries.insert(entry.key.clone(), Arc::clone(entry)).await;
    }
}

impl ResponseCacheEntry {
    fn new(key: ResponseKey) -> Self {
        Self { key, newest: ArcSwap::from_pointee(Rendering::new(Index(0), None)) }
    }

    /// The query, and on whose authority it is asked.
    pub(crate) fn key(&self) -> &ResponseKey {
        &self.key
    }

    /// The answer at `index`, if it is there.
    pub(crate) fn lookup(&self, index: Index) -> ResponseLookup {
        let Some(rendering) = self.rendering_at(index) else { return ResponseLookup::Outdated };
        match rendering.answer.get() {
            Some(answer) => ResponseLookup::Hit(Arc::clone(answer)),
            None => ResponseLookup::Miss(rendering),
        }
    }

    /// The rendering at `index`; `None` when there is a newer one already.
    fn rendering_at(&self, index: Index) -> Option<Arc<Rendering>> {
        loop {
            let newest = self.newest.load_full();
            if newest.index == index {
                return Some(newest);
            }
            if newest.index > index {
                return None;
            }
            // A failed rendering is skipped, or they would pile up. Two references are the entry's and our own.
            let is_of_use = newest.answer.get().is_some() || Arc::strong_count(&newest) > 2;
            let last = if is_of_use { Some(Arc::clone(&newest)) } else { newest.previous.load_full() };
            let next = Arc::new(Rendering::new(index, last));
            let previous = self.newest.compare_and_swap(&newest, Arc::clone(&next));
            if Arc::ptr_eq(&previous, &newest) {
                return Some(next);
            }
        }
    }

    fn size_bytes(&self) -> usize {
        let newest = self.newest.load();
        newest.answer.get().map_or(0, |answer| answer.json.size_bytes())
    }
}

impl Rendering {
    fn new(index: Index, previous: Option<Arc<Self>>) -> Self {
        Self { index, answer: PooledCell::new(), previous: ArcSwapOption::from(previous) }
    }

    /// The newest finished answer, of this rendering or an earlier one, and the unfinished renderings since.
    fn last_answer(self: Arc<Self>) -> (Option<Arc<RenderedAnswer>>, Vec<Arc<Self>>) {
        let (mut late, mut last) = (Vec::new(), Some(self));
        while let Some(rendering) = last {
            if let Some(answer) = rendering.answer.get() {
                return (Some(Arc::clone(answer)), late);
            }
            last = rendering.previous.load_full();
            late.push(rendering);
        }
        (None, late)
    }

    /// Whether a request may still be rendering it.
    fn is_pending(self: &Arc<Self>) -> bool {
        self.answer.get().is_none() && Arc::strong_count(self) > 1
    }
}

impl RenderedAnswer {
    fn new(index: Index, rendered: FilteredJson, previous: Option<Arc<Rendering>>) -> Self {
        let FilteredJson { plain, is_filtered } = rendered;
        let digest = hash_bytes(&plain);
        let (before, mut late) = previous.map(Rendering::last_answer).unwrap_or_default();
        late.truncate(EARLIER_INDEXES_MAX);
        let Some(before) = before.filter(|before| before.json.equals_bytes(digest, &plain)) else {
            return Self {
                index,
                json: RenderedJson::new(plain, digest),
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

    /// Whether a client that was answered at `index` has the same JSON, as far as is remembered.
    pub(crate) fn was_current_at(&self, index: Index) -> bool {
        let is_late = |rendering: &Arc<Rendering>| rendering.index == index && self.equals_rendering(rendering);
        index > Index(0) && (self.earlier_indexes.contains(&index) || self.late_renderings.iter().any(is_late))
    }

    /// Whether a rendering has the same JSON.
    fn equals_rendering(&self, rendering: &Rendering) -> bool {
        rendering.answer.get().is_some_and(|answer| answer.json.same_as(&self.json))
    }
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    FixedState::with_seed(0).hash_one(bytes)
}

impl RenderedJson {
    fn new(mut plain: Vec<u8>, digest: u64) -> Arc<Self> {
        // The spare capacity from rendering would be kept as well.
        plain.shrink_to_fit();
        Arc::new(Self { plain: plain.into(), digest, gzip: PooledCell::new() })
    }

    /// Whether both are equal byte for byte. Their digests are compared first.
    pub(crate) fn same_as(self: &Arc<Self>, other: &Arc<Self>) -> bool {
        Arc::ptr_eq(self, other) || self.equals_bytes(other.digest, &other.plain)
    }

    fn equals_bytes(&self, digest: u64, plain: &[u8]) -> bool {
        self.digest == digest && self.plain == plain
    }

    fn size_bytes(&self) -> usize {
        self.plain.len() + self.gzip.get().and_then(Option::as_ref).map_or(0, Bytes::len)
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
        ResponseKey { authority: Authority::anonymous(), query: query.to_owned() }
    }

    fn unfiltered(plain: Vec<u8>) -> FilteredJson {
        FilteredJson { plain, is_filtered: false }
    }

    /// The answer and whether it was there; `None` when there is a newer one.
    async fn ask(
        answers: &ResponseCache,
        index: u64,
        render: impl FnOnce() -> Result<Vec<u8>, ApiError> + Send + 'static,
    ) -> Result<Option<(Arc<RenderedAnswer>, bool)>, ApiError> {
        let slot = answers.entry(key("question")).await;
        Ok(match slot.lookup(Index(index)) {
            ResponseLookup::Hit(answer) => Some((answer, true)),
            ResponseLookup::Miss(rendering) => {
                let render = || render().map(unfiltered);
                Some((answers.render_once(&slot, rendering, &RenderingClient::any(), false, render).await?, false))
            }
            ResponseLookup::Outdated => None,
        })
    }

    async fn show(answers: &ResponseCache, index: u64, text: &str) -> Option<(Arc<RenderedAnswer>, bool)> {
        let text = text.as_bytes().to_vec();
        ask(answers, index, || Ok(text)).await.unwrap()
    }

    #[tokio::test]
    async fn an_index_is_rendered_once() {
        let answers = ResponseCache::new(1 << 20);
        let (first, was_there) = show(&answers, 5, "a").await.unwrap();
        assert!(!was_there);
        let (second, was_there) = show(&answers, 5, "never rendered").await.unwrap();
        assert!(was_there);
        assert!(Arc::ptr_eq(&first, &second));
        let (third, _) = show(&answers, 6, "b").await.unwrap();
        assert_eq!((third.index, &third.json.plain[..]), (Index(6), &b"b"[..]));
        assert!(show(&answers, 5, "old").await.is_none(), "an older state must not take the answer back");
    }

    #[tokio::test]
    async fn a_text_that_is_the_same_is_known_to_be() {
        let answers = ResponseCache::new(1 << 20);
        let (first, _) = show(&answers, 5, "a").await.unwrap();
        let (second, _) = show(&answers, 6, "a").await.unwrap();
        assert!(Arc::ptr_eq(&first.json, &second.json));
        assert!(second.was_current_at(Index(5)));
        assert!(!second.was_current_at(Index(4)) && !second.was_current_at(Index(0)));
        let (third, _) = show(&answers, 7, "b").await.unwrap();
        assert!(!first.json.same_as(&third.json) && !third.was_current_at(Index(6)));
        let (fourth, _) = show(&answers, 8, "a").await.unwrap();
        assert!(first.json.same_as(&fourth.json) && !Arc::ptr_eq(&first.json, &fourth.json));
    }

    #[tokio::test]
    async fn a_text_that_comes_late_is_known_to_be_the_same() {
        let answers = Arc::new(ResponseCache::new(1 << 20));
        show(&answers, 4, "a").await.unwrap();
        let (tell, told) = std::sync::mpsc::channel();
        // While one renders, another does with a newer state and is done first.
        let render = {
            let answers = Arc::clone(&answers);
            move || {
                tell.send(show(&answers, 6, "b").now_or_never().unwrap()).unwrap();
                Ok(b"b".to_vec())
            }
        };
        ask(&answers, 5, render).await.unwrap();
        let (newer, _) = told.recv().unwrap().unwrap();
        assert!(newer.was_current_at(Index(5)) && !newer.was_current_at(Index(4)));
        let (newest, _) = show(&answers, 7, "b").await.unwrap();
        assert!(newest.was_current_at(Index(5)) && newest.was_current_at(Index(6)));
        assert!(newest.late_renderings.is_empty());
        let (changed, _) = show(&answers, 8, "c").await.unwrap();
        assert!(!changed.was_current_at(Index(5)) && !changed.was_current_at(Index(7)));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn of_many_who_come_at_once_one_renders() {
        let answers = Arc::new(ResponseCache::new(1 << 20));
        let renderings = Arc::new(AtomicUsize::new(0));
        let tasks = (0..200).map(|_| {
            let (answers, renderings) = (Arc::clone(&answers), Arc::clone(&renderings));
            tokio::spawn(async move {
                let render = move || {
                    renderings.fetch_add(1, Ordering::Relaxed);
                    Ok(b"text".to_vec())
                };
                ask(&answers, 9, render).await.unwrap();
            })
        });
        futures::future::try_join_all(tasks).await.unwrap();
        assert_eq!(renderings.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_failed_rendering_is_not_kept() {
        let answers = ResponseCache::new(1 << 20);
        let slot = answers.entry(key("question")).await;
        for index in 1..=3 {
            assert!(ask(&answers, index, || Err(ApiError::bad_request("no"))).await.is_err());
        }
        assert!(slot.newest.load().previous.load().is_none(), "they do not pile up");
        assert!(!show(&answers, 3, "a").await.unwrap().1);
    }

    #[tokio::test]
    async fn a_text_is_compressed_once_and_counted() {
        let (answers, client) = (ResponseCache::new(1 << 20), RenderingClient::any());
        for length in [GZIP_BYTES_MIN - 1, GZIP_BYTES_MIN, GZIP_INLINE_BYTES_MAX + 1] {
            let text = "x".repeat(length);
            let (answer, _) = show(&answers, length as u64, &text).await.unwrap();
            let slot = answers.entry(key("question")).await;
            let plain = body(answers.to_body(&slot, &answer.json, &client, false).await).await;
            assert_eq!(plain, (None, Bytes::from(text.clone())));
            let (encoding, first) = body(answers.to_body(&slot, &answer.json, &client, true).await).await;
            let (_, second) = body(answers.to_body(&slot, &answer.json, &client, true).await).await;
            assert_eq!(first.as_ptr(), second.as_ptr(), "{length}");
            if length < GZIP_BYTES_MIN {
                assert_eq!((encoding, first.len()), (None, length));
                continue;
            }
            assert_eq!(encoding.as_deref(), Some("gzip"));
            let mut unpacked = String::new();
            GzDecoder::new(&first[..]).read_to_string(&mut unpacked).unwrap();
            assert!(unpacked == text, "{length}");
            answers.entries.run_pending_tasks().await;
            assert!(answers.entries.weighted_size() as usize >= ENTRY_OVERHEAD_BYTES + length + first.len());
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
        let answers = ResponseCache::new(100_000);
        for n in 0..1000 {
            let slot = answers.entry(key(&n.to_string())).await;
            let ResponseLookup::Miss(rendering) = slot.lookup(Index(1)) else { panic!("nobody has asked") };
            let render = || Ok(unfiltered(vec![b'x'; 10_000]));
            answers.render_once(&slot, rendering, &RenderingClient::any(), false, render).await.unwrap();
        }
        answers.entries.run_pending_tasks().await;
        assert!(answers.entries.weighted_size() <= 100_000, "{}", answers.entries.weighted_size());
    }
}
