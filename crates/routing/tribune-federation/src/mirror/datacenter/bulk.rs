//! Decides where a mirror gets its bulk data, so that they cross a thin line once.
//!
//! ```text
//!            a slow page leaves bulk data              no sibling delivers it in time
//!  Undecided ────────────────────────────▶ Siblings ─────────────────────────────────▶ Datacenter
//!      ▲                                      │                                            │
//!      ╰──────────────────────────────────────┴──────────── no bulk data is left ──────────╯
//! ```
//!
//! Bulk data are the slices that take further pages, and those that have been neither fetched nor read. They are not
//! served as they arrive: they are the base to which the source's next page and checksum apply.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{Index, Topic};
use tribune_rpc::FollowedSlice;

use super::{DatacenterMirror, FeedState, MirrorAction};
use crate::feed::{PAGE_BYTES_MAX, WANTED_SLICES_MAX};
use crate::mirror::failure::FeedLoss;
use crate::mirror::slice::CachedSlice;

/// Where the bulk data of a datacenter come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BulkSource {
    /// From the datacenter, until a page is slow.
    Undecided,
    /// From the other servers. Holds the last page that this server has fetched itself.
    Siblings(PageTransfer),
    /// From the datacenter, because the other servers have failed to deliver them.
    Datacenter,
}

/// The size and the duration of a call that has fetched pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mirror) struct PageTransfer {
    pub(in crate::mirror) bytes: u64,
    pub(in crate::mirror) took: Duration,
}

impl DatacenterMirror {
    /// Returns what is left to the siblings, each topic with the lowest index that is of use, and the pace to expect.
    pub(in crate::mirror) fn bulk_request(&self) -> Option<(Vec<(Topic, Index)>, PageTransfer)> {
        let BulkSource::Siblings(page) = self.bulk_source else { return None };
        let wanted: Vec<_> = self.bulk().take(WANTED_SLICES_MAX).collect();
        if wanted.is_empty() { None } else { Some((wanted, page)) }
    }

    /// Returns the wanted slices that are recent enough for a sibling, until they fill a page.
    pub(in crate::mirror) fn offer_bulk(&self, wanted: &[(Topic, Index)]) -> Vec<(Topic, FollowedSlice)> {
        let mut slices = Vec::new();
        let mut bytes = 0;
        for (topic, index) in wanted {
            let Some(content) = self.copy.content(topic) else { continue };
            if content.state().index_of(topic) < *index {
                continue;
            }
            slices.push((topic.clone(), content.clone()));
            bytes += content.bytes();
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        slices
    }

    /// Returns the bytes received from the source, or `None` if this server will fetch none of the wanted slices.
    pub(in crate::mirror) fn bulk_progress(&self, wanted: &[(Topic, Index)]) -> Option<u64> {
        let has_room = self.copy.header().is_none() || self.copy.bytes() < self.share;
        let will_fetch = |topic: &Topic| self.copy.slice(topic).map_or(has_room, |slice| slice.is_followed);
        let is_fetching =
            matches!(self.state, FeedState::Starting | FeedState::Live | FeedState::Unconfirmed(FeedLoss::Superseded));
        (is_fetching && wanted.iter().any(|(topic, _)| will_fetch(topic))).then_some(self.calls.received_bytes())
    }

    pub(super) fn defers_bulk(&self) -> bool {
        matches!(self.bulk_source, BulkSource::Siblings(_))
    }

    /// Chooses the source after a call. `slow_page` is set if that call suggests a thin line.
    pub(super) fn choose_bulk_source(&mut self, slow_page: Option<PageTransfer>) {
        match (self.bulk_source, slow_page) {
            (BulkSource::Undecided, Some(page)) if self.has_bulk() => {
                self.bulk_source = BulkSource::Siblings(page);
                // The siblings must follow the datacenter, and start with the slices that have readers here.
                self.actions.push(MirrorAction::Share(Topic::Nodes));
                for (topic, slice) in self.copy.due() {
                    if slice.is_unfinished() && slice.usage.last_use.is_some() {
                        self.actions.push(MirrorAction::Share(topic.clone()));
                    }
                }
                self.actions.push(MirrorAction::CopyBulk);
            }
            (BulkSource::Datacenter, _) if !self.has_bulk() => self.bulk_source = BulkSource::Undecided,
            _ => {}
        }
    }

    pub(super) fn store_bulk(&mut self, slices: Vec<(Topic, FollowedSlice)>, now: Instant) {
        for (topic, base) in slices {
            let exists = self.copy.index_of(&topic).is_some();
            let is_bulk = exists && self.copy.slice(&topic).is_none_or(CachedSlice::is_unfinished);
            if is_bulk && self.defers_bulk() {
                self.copy.store_base(&topic, base);
                self.request_call(now);
            }
        }
    }

    pub(super) fn end_bulk(&mut self, now: Instant) {
        if self.defers_bulk() {
            self.bulk_source = if self.has_bulk() { BulkSource::Datacenter } else { BulkSource::Undecided };
        }
        self.request_call(now);
    }

    fn has_bulk(&self) -> bool {
        self.bulk().next().is_some()
    }

    fn bulk(&self) -> impl Iterator<Item = (Topic, Index)> {
        let unfinished = self.copy.due().filter(|(_, slice)| slice.is_unfinished());
        let unfinished = unfinished.map(|(topic, slice)| (topic.clone(), slice.base().state().index_of(topic)));
        unfinished.chain(self.unread().map(|topic| (topic.clone(), Index(0))))
    }
}
