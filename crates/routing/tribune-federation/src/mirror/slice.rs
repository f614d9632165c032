//! The cached records of one remote service, or of a datacenter's nodes.

use bytes::Bytes;
use tokio::time::Instant;
use tribune_core::Topic;
use tribune_core::state::{SliceChanges, SliceError, SlicePosition};
use tribune_rpc::FollowedSlice;
use tribune_rpc::calls::decode_message;

use crate::feed::SLICE_BYTES_MAX;

/// The memory for a slice as a multiple of its encoded size.
const MEMORY_FACTOR: usize = 4;

/// The memory for a slice without records, in bytes.
const EMPTY_BYTES: usize = 2048;

/// The pages of one version make no progress once they exceed this multiple of the slice. An honest source sends a
/// record again only if it changes during the transfer.
const TRANSFER_FACTOR_MAX: usize = 4;

/// A slice that is cached, or that was.
#[derive(Debug, Clone, Default)]
pub(super) struct CachedSlice {
    /// The last complete version. `None` during the first transfer, and after an eviction.
    pub(super) content: Option<FollowedSlice>,
    /// A number that identifies the content.
    pub(super) version: u64,
    /// The next version, while it takes several pages. It is complete only if it is an unconfirmed copy from a sibling.
    pub(super) pending: Option<FollowedSlice>,
    /// When the first page of the next version arrived, and the bytes of its pages so far.
    pub(super) transfer: Option<(Instant, usize)>,
    /// Whether changes are fetched. An evicted slice is fetched again only when it is read.
    pub(super) is_followed: bool,
    /// Its memory in bytes when it was evicted, if it was.
    pub(super) evicted_bytes: Option<usize>,
    /// The last time at which the content was current, if the source has reported a change since.
    pub(super) outdated_at: Option<Instant>,
    /// Whether the content may lack a change that the index of the list covers. That of a check is not one.
    pub(super) is_behind_list: bool,
    pub(super) usage: SliceUsage,
    /// The position of the content in the saved copy.
    pub(super) saved: Option<SlicePosition>,
}

/// When a slice was last needed.
#[derive(Debug, Clone, Default)]
pub(super) struct SliceUsage {
    /// `None` if nobody has read it.
    pub(super) last_use: Option<Instant>,
    /// When a client of this server last looked it up, as opposed to inspecting it.
    pub(super) last_lookup: Option<Instant>,
    /// When the other servers were last told that it is in use.
    pub(super) shared_at: Option<Instant>,
}

impl CachedSlice {
    /// Returns the version that the next page applies to.
    pub(super) fn base(&self) -> FollowedSlice {
        self.pending.as_ref().or(self.content.as_ref()).cloned().unwrap_or_default()
    }

    /// Returns whether the next version lacks further pages.
    pub(super) fn is_unfinished(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| !pending.is_complete())
    }

    /// Returns when the transfer of the next version began, if its pages should have completed it long ago.
    pub(super) fn looping_since(&self) -> Option<Instant> {
        let (since, received) = self.transfer?;
        let size = self.content.iter().chain(&self.pending).map(FollowedSlice::bytes).max()?;
        (received > TRANSFER_FACTOR_MAX * (EMPTY_BYTES + size)).then_some(since)
    }

    /// Returns the approximate memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        let versions = self.content.iter().chain(&self.pending);
        versions.map(|version| EMPTY_BYTES + MEMORY_FACTOR * version.bytes()).sum()
    }

    /// Stores the result of [`apply_page`].
    pub(super) fn store(&mut self, next: Option<FollowedSlice>, version: u64) {
        self.is_followed = true;
        self.evicted_bytes = None;
        match next {
            Some(next) if next.is_complete() => {
                self.content = Some(next);
                self.version = version;
                self.pending = None;
                self.transfer = None;
                self.outdated_at = None;
                self.is_behind_list = false;
            }
            Some(next) => self.pending = Some(next),
            None => {
                self.clear();
                self.is_followed = false;
            }
        }
    }

    /// Drops the records.
    pub(super) fn clear(&mut self) {
        self.content = None;
        // The saved copy may be replaced by one without this slice, to which no changes could be appended.
        self.saved = None;
        self.pending = None;
        self.transfer = None;
        self.outdated_at = None;
        self.is_behind_list = false;
    }
}

/// Returns the next version of a slice, which is empty if it must start over. Returns `None` if the slice is too large
/// or the page is invalid.
pub(super) fn apply_page(topic: &Topic, base: &FollowedSlice, page: Option<Bytes>) -> Option<FollowedSlice> {
    apply_changes(topic, base, decode_message(&page?).ok()?)
}

/// Like [`apply_page`], for a page that is decoded.
pub(super) fn apply_changes(topic: &Topic, base: &FollowedSlice, changes: SliceChanges) -> Option<FollowedSlice> {
    match base.apply(topic, changes) {
        Ok(next) if next.bytes() <= SLICE_BYTES_MAX => Some(next),
        Err(SliceError::Diverged) if base.cursor().position.is_some() => Some(FollowedSlice::default()),
        Ok(_) | Err(_) => None,
    }
}

/// Returns the topic under which another is cached. Nodes can be named by a prefix of their ID, so they share one.
pub(super) fn cached_topic(topic: &Topic) -> &Topic {
    if matches!(topic, Topic::Node(_)) { &Topic::Nodes } else { topic }
}

#[cfg(test)]
mod tests {
    use tribune_core::state::{SliceCursor, SliceQuery};
    use tribune_core::{Authority, State};

    use super::*;

    #[test]
    fn a_dropped_slice_is_next_saved_whole() {
        let source = State::default();
        let cursor = SliceCursor::default();
        let changes = source.view(&Authority::Unrestricted).slice_changes(SliceQuery::new(&Topic::Nodes, &cursor));
        let content = FollowedSlice::default().apply(&Topic::Nodes, changes).unwrap();
        let mut slice = CachedSlice { saved: content.cursor().position, content: Some(content), ..Default::default() };
        assert!(slice.saved.is_some());
        slice.clear();
        assert_eq!(slice.saved, None);
    }
}
