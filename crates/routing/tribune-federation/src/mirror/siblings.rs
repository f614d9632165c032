//! The calls between the mirrors of sibling servers: which slices are in use, bulk data that should cross a thin
//! line once, and the whole copy for a server that gets none from the source.
//!
//! A server takes bulk data from any sibling that has them, but waits only for those whose names sort before its own.
//! The first server that makes progress therefore fetches for all.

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
use super::datacenter::{DatacenterMirror, HeldCopy, MirrorEvent, PAGE_BYTES_MIN, SiblingCopy};
use super::follower::FollowerSignals;
use super::slice::apply_page;
use crate::feed::{SLICE_BYTES_MAX, WANTED_SLICES_MAX};

/// Time for which newly used services are collected before the other servers are told.
const SHARE_DELAY: Duration = Duration::from_millis(200);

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

/// The last time at which a sibling had received another page, and its total then.
struct SiblingProgress {
    received_bytes: u64,
    at: Instant,
}

/// A request for whole slices from the cache of another server of this datacenter.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SliceCopyRequest {
    datacenter: DatacenterName,
    /// The bulk data, each slice with the lowest index that is of use.
    wanted: Vec<(Topic, Index)>,
    /// What the caller has, if it wants a copy to serve.
    held: Option<HeldCopy>,
}

/// Those of the wanted slices that a server has, up to the size of a page.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SliceCopyResponse {
    slices: Vec<(Topic, Bytes)>,
    /// The bytes that the server has received from the datacenter, or `None` if it will fetch none of the slices.
    received_bytes: Option<u64>,
    copy: Option<SiblingCopy<Bytes>>,
}

impl CallRequest for SliceCopyRequest {
    const CALL: NodeCall = NodeCall::SliceCopy;
    type Reply = SliceCopyResponse;
}

impl CatalogMirror {
    /// Returns the encoded response for another server of this datacenter.
    pub(crate) async fn serve_copies(&self, request: SliceCopyRequest) -> Result<Bytes, ForwardError> {
        let wanted = &request.wanted[..request.wanted.len().min(WANTED_SLICES_MAX)];
        // An offer is checked against the ACLs that this server has now.
        let held = match &request.held {
            Some(held) if self.local_acls().is_some() => Some(held),
            _ => None,
        };
        self.send_local_acls(&request.datacenter);
        let offer = self.inspect(&request.datacenter, |mirror| {
            let copy = held.and_then(|held| mirror.offer_copy(held, Instant::now()));
            (mirror.offer_bulk(wanted), mirror.bulk_progress(wanted), copy)
        });
        // A caller that wants bulk data has announced the datacenter, so this server is about to follow it.
        let (slices, received_bytes, copy) = offer.unwrap_or((Vec::new(), Some(0), None));
        let encode = move || {
            let slices = convert_slices(slices, encode_slice);
            let copy = copy.map(|copy| copy.convert(encode_slice));
            encode_message(&SliceCopyResponse { slices, received_bytes, copy })
        };
        tokio::task::spawn_blocking(encode).await.unwrap_or(Err(ForwardError::Unreachable))
    }

    /// Caches slices that another server of this datacenter is using, so that any server can answer in a partition.
    pub(super) fn prefetch(&self, wanted: &[(DatacenterName, Topic)]) {
        for (datacenter, topic) in wanted.iter().take(WANTED_SLICES_MAX) {
            if self.0.forwarder.topology().route(datacenter).is_ok() {
                self.add(datacenter);
                self.send(datacenter, MirrorEvent::UsedBySibling(topic));
            }
        }
    }

    /// Queues a slice for the other servers.
    pub(super) fn share(&self, datacenter: &DatacenterName, topic: Topic) {
        self.0.unshared.send_modify(|names| {
            // The queue is sent in one call, whose receiver ignores any further names. A later read tries again.
            if names.len() < WANTED_SLICES_MAX {
                names.push((datacenter.clone(), topic));
            }
        });
    }

    /// Sends that queue. Never returns.
    pub(super) async fn share_names(&self) {
        let mut unshared = self.0.unshared.subscribe();
        while unshared.wait_for(|names| !names.is_empty()).await.is_ok() {
            sleep(SHARE_DELAY).await;
            let names = self.0.unshared.send_replace(Vec::new());
            self.notify_siblings(&PrefetchRequest(names)).await;
        }
    }

    /// Asks the siblings whenever the mirror leaves bulk data to them. Never returns.
    pub(super) async fn copy_bulk(&self, datacenter: &DatacenterName, signals: &FollowerSignals) {
        loop {
            signals.bulk.notified().await;
            for sibling in self.siblings() {
                debug!(%datacenter, server = sibling.name, "leaving bulk data to another server after a slow page");
                self.copy_from(datacenter, &sibling).await;
            }
            self.send(datacenter, MirrorEvent::BulkEnded);
        }
    }

    /// Asks the siblings whenever the mirror looks for a newer copy. Never returns.
    pub(super) async fn search_siblings(&self, datacenter: &DatacenterName, signals: &FollowerSignals) {
        loop {
            signals.search.notified().await;
            // All at once, so that one that is down does not delay the copy.
            let siblings = self.siblings();
            let calls: Vec<_> = siblings.iter().map(|sibling| self.adopt_from(datacenter, sibling)).collect();
            join_all(calls).await;
            self.send(datacenter, MirrorEvent::SiblingSearchEnded);
        }
    }

    /// Returns when a sibling has nothing more that this server lacks.
    async fn adopt_from(&self, datacenter: &DatacenterName, sibling: &DiscoveredEndpoint) {
        self.send_local_acls(datacenter);
        loop {
            let sent = Instant::now();
            let Some(held) = self.inspect(datacenter, |mirror| mirror.held_copy(sent)).flatten() else { return };
            let request = SliceCopyRequest { datacenter: datacenter.clone(), wanted: Vec::new(), held: Some(held) };
            let Some(copy) = self.call_sibling(sibling, &request).await.and_then(|response| response.copy) else {
                return;
            };
            let Ok(copy) = tokio::task::spawn_blocking(move || copy.convert(decode_slice)).await else { return };
            let has_taken_data = self.deliver(datacenter, MirrorEvent::SiblingResponded(Box::new(copy), sent));
            if !has_taken_data {
                return;
            }
            debug!(%datacenter, server = sibling.name, "took newer cached services from another local server");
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
    async fn notify_siblings(&self, request: &PrefetchRequest) {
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

    /// Returns when no bulk data are left, or when this sibling will not deliver them in time.
    async fn copy_from(&self, datacenter: &DatacenterName, sibling: &DiscoveredEndpoint) {
        // Waiting in only one direction keeps two servers from waiting for each other.
        let may_wait = self.0.config.siblings.as_ref().is_some_and(|siblings| sibling.name < siblings.own_name);
        let mut progress: Option<SiblingProgress> = None;
        while let Some((wanted, page)) = self.inspect(datacenter, DatacenterMirror::bulk_request).flatten() {
            let request = SliceCopyRequest { datacenter: datacenter.clone(), wanted, held: None };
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

    /// Returns whether any of the copies was of use.
    async fn store_copies(&self, datacenter: &DatacenterName, slices: Vec<(Topic, Bytes)>) -> bool {
        if slices.is_empty() {
            return false;
        }
        let decoding = tokio::task::spawn_blocking(move || convert_slices(slices, decode_slice));
        let slices = decoding.await.unwrap_or_default();
        self.deliver(datacenter, MirrorEvent::BulkCopied(slices))
    }
}

/// Encodes or decodes slices, and leaves out those for which that fails.
fn convert_slices<T, U>(slices: Vec<(Topic, T)>, convert: impl Fn(&Topic, T) -> Option<U>) -> Vec<(Topic, U)> {
    slices.into_iter().filter_map(|(topic, slice)| convert(&topic, slice).map(|slice| (topic, slice))).collect()
}

fn encode_slice(topic: &Topic, slice: FollowedSlice) -> Option<Bytes> {
    let nothing = SliceCursor::default();
    let changes = slice.state().view(&Authority::Unrestricted).slice_changes(SliceQuery::new(topic, &nothing));
    encode_message(&changes).ok().filter(|page| page.len() <= SLICE_BYTES_MAX)
}

fn decode_slice(topic: &Topic, page: Bytes) -> Option<FollowedSlice> {
    apply_page(topic, &FollowedSlice::default(), Some(page)).filter(FollowedSlice::is_complete)
}
