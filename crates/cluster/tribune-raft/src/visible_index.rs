//! The highest log index whose effects a client may already have seen through this server.
//!
//! A follower can apply an entry before the leader does. If the leader then served a read from its own state, the read
//! would go back in time. The index is therefore raised before an entry is published or announced as committed, and
//! reads wait for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Clones share the index.
#[derive(Debug, Clone, Default)]
pub(crate) struct VisibleIndex(Arc<AtomicU64>);

impl VisibleIndex {
    /// Must be called before the committed entry at `index` can become visible anywhere.
    pub(crate) fn raise(&self, index: u64) {
        self.0.fetch_max(index, Ordering::SeqCst);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}
