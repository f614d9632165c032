//! The pages that come with the summaries of a waiting call, so that a change needs no second call.
//!
//! The caller sends no cursors for them. A slice that is current there is as it was at the cursor of the feed, so a
//! page has the changes since. The caller fetches any slice for which it gets no page, or one that it cannot apply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tracing::debug;
use tribune_core::state::{SliceCursor, SliceQuery};
use tribune_core::{Authority, FoldedName, Index, Topic};
use tribune_rpc::calls::{encode_message, wait_ms};
use tribune_rpc::forward::error::ForwardError;

use super::{FeedRequest, FeedView};

/// Maximum number of slices that one message has a page of without being asked.
pub(super) const PUSHED_SLICES_MAX: usize = 64;

/// Maximum size of those pages together. More is bulk data, which the caller fetches at the pace of its line.
const PUSHED_PAGE_BYTES_MAX: usize = 16 << 10;

/// Maximum number of slices that a caller names. One that has more asks for all.
pub(crate) const NAMED_SLICES_MAX: usize = 1024;

/// What a waiting call gets besides the summaries. Version 0.1 ignores it, and responds once with those alone.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PushTerms {
    /// Whether the response may stay open for further changes.
    pub(crate) stays_open: bool,
    /// The time after which the next message has a checksum of the summaries, in milliseconds.
    pub(super) checksum_after_ms: u64,
    /// The hashes of the slices that get pages, or `None` for all. A collision only costs a page.
    #[serde(skip_serializing_if = "Option::is_none")]
    named: Option<BTreeSet<u32>>,
}

/// An encoded page for each slice.
pub(crate) type PushedPages = BTreeMap<Topic, Bytes>;

impl PushTerms {
    /// Returns the terms for pages of these slices, or of all.
    pub(crate) fn new(stays_open: bool, checksum_after: Duration, named: Option<&[Topic]>) -> Self {
        let named = named.map(|topics| topics.iter().map(hash_topic).collect());
        Self { stays_open, checksum_after_ms: wait_ms(checksum_after), named }
    }

    pub(crate) fn names(&self, topic: &Topic) -> bool {
        self.named.as_ref().is_some_and(|named| named.contains(&hash_topic(topic)))
    }

    fn covers(&self, topic: &Topic) -> bool {
        self.named.is_none() || self.names(topic)
    }
}

impl FeedView {
    /// Returns the slices that have changed since the cursor of a request, and of which it wants pages.
    pub(super) fn pushed_topics(&self, request: &FeedRequest) -> Vec<Topic> {
        let (Some(terms), Some(known)) = (&request.push, self.known_index(request.cursor.as_ref())) else {
            return Vec::new();
        };
        let mut services = self.state.services_changed_after(known).unwrap_or_default();
        services.retain(|service| self.is_visible(service));
        let nodes = self.nodes_index(known, !services.is_empty()).map(|_| Topic::Nodes);
        let existing = services.into_iter().filter(|service| self.exists(service)).map(Topic::Service);
        existing.chain(nodes).filter(|topic| terms.covers(topic)).take(PUSHED_SLICES_MAX).collect()
    }

    /// Returns the changes after `known` of as many slices as fit. A cursor says only whether to add a checksum.
    pub(super) fn pushed_pages(
        &self,
        known: Index,
        slices: &[(Topic, SliceCursor)],
    ) -> Result<PushedPages, ForwardError> {
        let allows = |service: &FoldedName| self.is_visible(service);
        let view = self.state.view(&Authority::Unrestricted);
        let mut pages = PushedPages::new();
        let mut room = PUSHED_PAGE_BYTES_MAX;
        for (topic, cursor) in slices {
            let query = SliceQuery { bytes_max: room, ..self.slice_query(topic, cursor, &allows) };
            match view.slice_changes_after(known, query).as_ref().map(encode_message).transpose()? {
                Some(page) if page.len() <= room => {
                    room -= page.len();
                    pages.insert(topic.clone(), page);
                }
                _ => debug!(?topic, "leaving a slice for the caller to fetch because its changes do not fit a push"),
            }
        }
        Ok(pages)
    }
}

fn hash_topic(topic: &Topic) -> u32 {
    // No service has the empty name, which so stands for the nodes.
    let name = if let Topic::Service(name) = topic { name.as_str() } else { "" };
    crc32fast::hash(name.as_bytes())
}
