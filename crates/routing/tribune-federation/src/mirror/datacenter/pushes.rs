//! Decides which slices a waiting call gets pages of without asking, and what those pages apply to.

use tribune_core::Topic;
use tribune_rpc::FollowedSlice;

use super::DatacenterMirror;
use crate::feed::NAMED_SLICES_MAX;
use crate::mirror::slice::CachedSlice;

/// The slices of which a waiting call wants pages.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::mirror) enum PushedSlices {
    All,
    Only(Vec<Topic>),
}

impl DatacenterMirror {
    /// Returns the version of a slice that a pushed page applies to, or `None` if the page is of no use. `is_named`
    /// says that the slice was cached when the call began. Its service may have been without instances since.
    pub(in crate::mirror) fn push_base(&self, topic: &Topic, is_named: bool) -> Option<FollowedSlice> {
        match self.copy.slice(topic) {
            // Any other version is not that of the list.
            Some(CachedSlice { content: Some(content), pending: None, outdated_at: None, .. }) => Some(content.clone()),
            Some(_) => None,
            None => {
                let is_wanted = (is_named || self.is_followed_whole()) && self.has_room();
                is_wanted.then(FollowedSlice::default)
            }
        }
    }

    pub(super) fn pushed_slices(&self) -> PushedSlices {
        if self.takes_unread() {
            return PushedSlices::All;
        }
        let cached = self.copy.slices().filter(|(_, slice)| slice.content.is_some());
        let topics: Vec<Topic> = cached.map(|(topic, _)| topic.clone()).take(NAMED_SLICES_MAX + 1).collect();
        if topics.len() > NAMED_SLICES_MAX { PushedSlices::All } else { PushedSlices::Only(topics) }
    }
}
