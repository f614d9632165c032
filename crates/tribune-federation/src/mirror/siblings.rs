//! Copies bulk data from the other servers of this datacenter, so that it crosses a thin line once.
//!
//! ```text
//!            a slow page leaves bulk data              no sibling delivers it in time
//!  Undecided ────────────────────────────▶ Siblings ─────────────────────────────────▶ Datacenter
//!      ▲                                      │                                            │
//!      ╰──────────────────────────────────────┴──────────── no bulk data is left ──────────╯
//! ```
//!
//! Bulk data are the slices that take further pages, and those that have been neither fetched nor read. A server takes
//! them from any sibling that has them, but waits only for those whose names sort before its own. The first server that
//! makes progress therefore fetches for all.
//!
//! A copy is never served. It is only the base to which the follower applies the source's next page and checksum.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::state::{SliceCursor, SliceQuery};
use tribune_core::{Authority, DatacenterName, Index, Topic};
use tribune_net::{DiscoveredEndpoint, NodeTransport};
use tribune_rpc::calls::{EndpointTimeouts, call_endpoint, encode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{CallRequest, FollowedSlice, NodeCall};

use super::CatalogMirror;
use super::datacenter::{DatacenterMirror, FollowerSignals};
use super::follower::PAGE_BYTES_MIN;
use super::slice::apply_page;
use crate::feed::{PAGE_BYTES_MAX, SLICE_BYTES_MAX, WANTED_SLICES_MAX};

/// Interval at which a sibling that is still fetching is asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A sibling has this time, plus twice the time of this server's last page, to receive as much as that page.
const PROGRESS_GRACE: Duration = Duration::from_secs(5);

/// A copy may be large, but a sibling that sends nothing must not delay the fetch from the source.
const TIMEOUTS: EndpointTimeouts = EndpointTimeouts { call: Duration::from_secs(60), silence: Duration::from_secs(3) };

/// The servers of this datacenter on their RPC ports. The way to their WAN addresses may cross the thin line.
#[derive(Clone)]
pub struct SiblingServers {
    /// The name under which `list` has this server. Any unique name will do.
    pub own_name: String,
    /// Returns the current servers.
    pub list: Arc<dyn Fn() -> Vec<DiscoveredEndpoint> + Send + Sync>,
    /// Carries the calls to them.
    pub transport: Arc<dyn NodeTransport>,
}

/// The remote slices that the readers of a server use, and that its siblings should cache too.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PrefetchRequest(pub(crate) Vec<(DatacenterName, Topic)>);

impl CallRequest for PrefetchRequest {
    const CALL: NodeCall = NodeCall::Prefetch;
    type Reply = ();
}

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
pub(super) struct PageTransfer {
    pub(super) bytes: u64,
    pub(super) took: Duration,
}

/// The last time at which a sibling had received another page, and its total then.
struct SiblingProgress {
    received_bytes: u64,
    at: Instant,
}

/// A request for whole slices from the cache of another server of this datacenter.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SliceCopyRequest {
    datacenter: DatacenterName,
    /// Each slice with the lowest index that is of use.
    wanted: Vec<(Topic, Index)>,
}

/// Those of the wanted slices that a server has, up to the size of a page.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SliceCopyResponse {
    slices: Vec<(Topic, Bytes)>,
    /// The bytes that the server has received from the datacenter, or `None` if it will fetch none of the slices.
    received_bytes: Option<u64>,
}

impl CallRequest for SliceCopyRequest {
    const CALL: NodeCall = NodeCall::SliceCopy;
    type Reply = SliceCopyResponse;
}

impl CatalogMirror {
    /// Returns the encoded response for another server of this datacenter.
    pub(crate) async fn serve_copies(&self, request: SliceCopyRequest) -> Result<Bytes, ForwardError> {
        let wanted = &request.wanted[..request.wanted.len().min(WANTED_SLICES_MAX)];
        let share = self.share_of(&request.datacenter);
        let offer = self.edit(&request.datacenter, |mirror| {
            let has_room = mirror.bytes() < share;
            let will_fetch = |topic: &Topic| mirror.slices.get(topic).map_or(has_room, |slice| slice.is_followed);
            let has_live_feed = !mirror.is_lost() && !mirror.is_per_token;
            let is_fetching = has_live_feed && wanted.iter().any(|(topic, _)| will_fetch(topic));
            let received_bytes = if is_fetching { Some(mirror.received_bytes) } else { None };
            (complete_slices(mirror, wanted), received_bytes)
        });
        // The caller has announced the datacenter, so this server is about to follow it.
        let (slices, received_bytes) = offer.unwrap_or((Vec::new(), Some(0)));
        let encode = move || encode_message(&SliceCopyResponse { slices: encode_slices(slices)?, received_bytes });
        tokio::task::spawn_blocking(encode).await.unwrap_or(Err(ForwardError::Unreachable))
    }

    /// Chooses the source of bulk data after a call. `slow_page` is set if that call suggests a thin line.
    pub(super) fn choose_bulk_source(&self, datacenter: &DatacenterName, slow_page: Option<PageTransfer>) {
        let share = self.share_of(datacenter);
        let may_defer = slow_page.is_some() && !self.siblings().is_empty();
        self.edit(datacenter, |mirror| match (mirror.bulk_source, slow_page) {
            (BulkSource::Undecided, Some(page)) if may_defer && mirror.has_bulk(share) => {
                debug!(%datacenter, took = ?page.took, "leaving bulk data to the other servers after a slow page");
                mirror.bulk_source = BulkSource::Siblings(page);
                mirror.signals.bulk.notify_one();
            }
            (BulkSource::Datacenter, _) if !mirror.has_bulk(share) => mirror.bulk_source = BulkSource::Undecided,
            _ => {}
        });
    }

    /// Asks the siblings whenever the follower leaves bulk data to them. Never returns.
    pub(super) async fn copy_bulk(&self, datacenter: &DatacenterName, signals: &FollowerSignals) {
        loop {
            signals.bulk.notified().await;
            self.announce_bulk(datacenter);
            for sibling in self.siblings() {
                self.copy_from(datacenter, &sibling).await;
            }

            let share = self.share_of(datacenter);
            self.edit(datacenter, |mirror| {
                if mirror.defers_bulk() {
                    let is_left = mirror.has_bulk(share);
                    mirror.bulk_source = if is_left { BulkSource::Datacenter } else { BulkSource::Undecided };
                }
                mirror.request_refresh(Instant::now());
            });
        }
    }

    /// Returns the other servers of this datacenter, ordered by name.
    fn siblings(&self) -> Vec<DiscoveredEndpoint> {
        let Some(siblings) = &self.0.config.siblings else { return Vec::new() };
        let mut servers = (siblings.list)();
        servers.retain(|server| server.name != siblings.own_name);
        servers.sort_by(|left, right| left.name.cmp(&right.name));
        servers
    }

    /// Tells every sibling which slices are in use. The reminders make up for a failure.
    pub(super) async fn notify_siblings(&self, request: &PrefetchRequest) {
        let siblings = self.siblings();
        let calls: Vec<_> = siblings.iter().map(|sibling| self.call_sibling(sibling, request)).collect();
        join_all(calls).await;
    }

    /// Returns `None` if the call fails or the sibling is silent.
    async fn call_sibling<Q: CallRequest>(&self, sibling: &DiscoveredEndpoint, request: &Q) -> Option<Q::Reply> {
        let transport = &self.0.config.siblings.as_ref()?.transport;
        match call_endpoint(&**transport, &sibling.endpoint, request, &Authority::Unrestricted, TIMEOUTS).await {
            Ok(reply) => Some(reply),
            Err(error) => {
                debug!(call = ?Q::CALL, server = sibling.name, %error, "failed to call another local server");
                None
            }
        }
    }

    /// Makes the siblings follow a datacenter, starting with the unfinished slices that have readers here.
    fn announce_bulk(&self, datacenter: &DatacenterName) {
        self.share(datacenter, &Topic::Nodes);
        self.edit(datacenter, |mirror| {
            for (topic, slice) in &mirror.slices {
                if slice.is_unfinished() && slice.last_use.is_some() {
                    self.share(datacenter, topic);
                }
            }
        });
    }

    /// Returns when no bulk data are left, or when this sibling will not deliver them in time.
    async fn copy_from(&self, datacenter: &DatacenterName, sibling: &DiscoveredEndpoint) {
        // Waiting in only one direction keeps two servers from waiting for each other.
        let may_wait = self.0.config.siblings.as_ref().is_some_and(|siblings| sibling.name < siblings.own_name);
        let mut progress: Option<SiblingProgress> = None;
        while let Some((request, page)) = self.copy_request(datacenter) {
            let Some(response) = self.call_sibling(sibling, &request).await else { return };
            if self.store_copies(datacenter, response.slices).await {
                progress = None;
                continue;
            }

            // The sibling has nothing of use yet. Wait only while it fetches about as fast as this server did.
            let Some(received_bytes) = response.received_bytes else { return };
            if !may_wait {
                return;
            }
            let page_bytes = page.bytes.max(PAGE_BYTES_MIN as u64);
            if let Some(last) = &progress
                && received_bytes.saturating_sub(last.received_bytes) < page_bytes
            {
                if last.at.elapsed() > PROGRESS_GRACE + 2 * page.took {
                    return;
                }
            } else {
                progress = Some(SiblingProgress { received_bytes, at: Instant::now() });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns `None` if nothing is left to the siblings.
    fn copy_request(&self, datacenter: &DatacenterName) -> Option<(SliceCopyRequest, PageTransfer)> {
        let share = self.share_of(datacenter);
        self.edit(datacenter, |mirror| {
            let BulkSource::Siblings(page) = mirror.bulk_source else { return None };
            let wanted: Vec<_> = mirror.bulk(share).take(WANTED_SLICES_MAX).collect();
            if wanted.is_empty() {
                return None;
            }
            Some((SliceCopyRequest { datacenter: datacenter.clone(), wanted }, page))
        })?
    }

    /// Returns whether any of the copies was of use.
    async fn store_copies(&self, datacenter: &DatacenterName, slices: Vec<(Topic, Bytes)>) -> bool {
        if slices.is_empty() {
            return false;
        }
        let decode = |(topic, page): (Topic, Bytes)| {
            let copy = apply_page(&topic, &FollowedSlice::default(), Some(page))?;
            Some((topic, copy))
        };
        let decoding = tokio::task::spawn_blocking(move || slices.into_iter().filter_map(decode).collect::<Vec<_>>());
        let copies = decoding.await.unwrap_or_default();
        let stored = self.edit(datacenter, |mirror| {
            let mut has_stored = false;
            for (topic, copy) in copies {
                has_stored |= mirror.store_copy(topic, copy, Instant::now());
            }
            has_stored
        });
        self.make_room();
        stored.unwrap_or(false)
    }
}

/// Returns the wanted slices that are recent enough, until they fill a page.
fn complete_slices(mirror: &DatacenterMirror, wanted: &[(Topic, Index)]) -> Vec<(Topic, FollowedSlice)> {
    let mut slices = Vec::new();
    let mut bytes = 0;
    for (topic, index) in wanted {
        let Some(slice) = mirror.slices.get(topic) else { continue };
        let Some(content) = &slice.content else { continue };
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

fn encode_slices(slices: Vec<(Topic, FollowedSlice)>) -> Result<Vec<(Topic, Bytes)>, ForwardError> {
    let nothing = SliceCursor::default();
    let mut encoded = Vec::new();
    for (topic, slice) in slices {
        let changes = slice.state().view(&Authority::Unrestricted).slice_changes(SliceQuery::new(&topic, &nothing));
        let page = encode_message(&changes)?;
        if page.len() <= SLICE_BYTES_MAX {
            encoded.push((topic, page));
        }
    }
    Ok(encoded)
}
