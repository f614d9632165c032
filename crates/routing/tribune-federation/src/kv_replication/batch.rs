//! The pages that a source keeps while another datacenter fetches them in parts.
//!
//! A batch is taken from one state, so the copy can publish it however much has changed during the transfer. Losing one
//! is harmless: the next request starts a new batch at the same page.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use serde::{Deserialize, Serialize};
use tribune_core::kv_replication::{KvCopyFailure, KvCopyPosition, KvSourcePage, KvSourceRequest};
use tribune_core::{DatacenterName, KvKey};
use tribune_rpc::calls::encode_message;

/// Maximum number of pages in a batch. More changes are fetched in passes, which shrink on a line that carries them.
const PAGES_MAX: usize = 16;

/// Maximum size of all batches. Above half of it, a new batch has one page, so that dozens of copies fit at once.
const CACHE_BYTES_MAX: u64 = 128 << 20;

/// Time after which a batch that nobody fetches is dropped. It outlasts the slowest part and the commit of a page.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The batch of each copy that has one. The limit for its memory is that of the process.
static BATCHES: LazyLock<Cache<(DatacenterName, KvKey), Arc<KvBatch>>> = LazyLock::new(|| {
    Cache::builder()
        .eviction_policy(EvictionPolicy::lru())
        .weigher(|_, batch: &Arc<KvBatch>| batch.weight())
        .max_capacity(CACHE_BYTES_MAX)
        .time_to_idle(IDLE_MAX)
        .build()
});

/// Which part of a page a copy wants.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct KvPartRequest {
    /// The batch of the last part, unless that has completed a state.
    pub(super) batch: Option<u64>,
    /// The bytes of the page that the copy has from that batch.
    pub(super) offset: usize,
    pub(super) bytes_max: usize,
}

/// A part of an encoded [`KvSourcePage`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KvPagePart {
    pub(super) batch: u64,
    pub(super) offset: usize,
    pub(super) bytes: Bytes,
    pub(super) is_last: bool,
}

/// Encoded pages of one state, each with the position that it follows.
pub(super) struct KvBatch {
    id: u64,
    pages: Vec<(KvCopyPosition, Bytes)>,
}

impl KvBatch {
    /// Returns the number of pages for which a new batch has room.
    pub(super) fn pages_max() -> usize {
        // The cache has no thread of its own that would drop idle batches.
        BATCHES.run_pending_tasks();
        if BATCHES.weighted_size() < CACHE_BYTES_MAX / 2 { PAGES_MAX } else { 1 }
    }

    /// Creates a batch of the pages that follow `position`.
    pub(super) fn encode(position: &KvCopyPosition, sent: &[KvSourcePage]) -> Result<Self, KvCopyFailure> {
        let mut pages = Vec::new();
        let mut position = position;
        for page in sent {
            pages.push((position.clone(), encode_message(page).map_err(|_| KvCopyFailure::InvalidPage)?));
            position = &page.page.next;
        }
        Ok(Self { id: rand::random(), pages })
    }

    /// Returns the batch that a request continues.
    pub(super) fn find(about: KvSourceRequest<'_>, wanted: &KvPartRequest) -> Option<Arc<Self>> {
        BATCHES.get(&(about.to.clone(), about.prefix.clone())).filter(|batch| wanted.batch == Some(batch.id))
    }

    /// Returns a part if the batch has it, and keeps the batch unless that is its end.
    pub(super) fn serve(
        self: Arc<Self>,
        about: KvSourceRequest<'_>,
        position: &KvCopyPosition,
        wanted: &KvPartRequest,
    ) -> Option<KvPagePart> {
        let number = self.pages.iter().position(|(follows, _)| follows == position)?;
        let (_, page) = &self.pages[number];
        let length = page.len().checked_sub(wanted.offset)?.min(wanted.bytes_max);
        let end = wanted.offset + length;
        let bytes = page.slice(wanted.offset..end);
        let part = KvPagePart { batch: self.id, offset: wanted.offset, bytes, is_last: end == page.len() };

        let key = (about.to.clone(), about.prefix.clone());
        if part.is_last && number + 1 == self.pages.len() {
            BATCHES.invalidate(&key);
        } else if wanted.batch != Some(self.id) {
            BATCHES.insert(key, self);
        }
        Some(part)
    }

    /// A small batch counts as 16 KiB, which covers its prefix and positions, and bounds the number of batches.
    fn weight(&self) -> u32 {
        let bytes: usize = self.pages.iter().map(|(_, page)| page.len()).sum();
        u32::try_from(bytes.max(16 << 10)).unwrap_or(u32::MAX)
    }
}
