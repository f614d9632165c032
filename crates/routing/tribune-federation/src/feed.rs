//! Serves `/rpc/feed`: the change stream from which another datacenter caches this one's services.
//!
//! A call waits for changes after its cursor. Each message of its response has a summary of each changed service, and
//! the changed instances of those that the caller caches, if they are few. The response stays open for further changes,
//! so each takes half a round trip.
//!
//! The caller requests any other slice from its own cursor, and receives one page of the instances that changed. An
//! idle call is therefore small however much is cached, a large service delays no other for longer than a page, and
//! this server keeps no state between calls.
//!
//! The caller applies the permissions of its clients itself, so [`CatalogAccess`] decides who may call.

mod push_frames;
mod pushed_slices;
mod served_call;
mod slice_pages;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing::debug;
use tribune_core::acl::DefaultPolicy;
use tribune_core::federation::ClusterId;
use tribune_core::state::{
    AclLag, AclStamp, ProvisionalOrigin, ServiceOutline, SliceCursor, SliceExports, SliceQuery, SummaryChanges,
};
use tribune_core::{Authority, DatacenterName, FoldedName, Index, State, Topic};
use tribune_net::ClientAddress;
use tribune_rpc::calls::{encode_message, wait_ms};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{CallRequest, NodeCall};
use tribune_rpc_server::RpcService;

pub(crate) use self::push_frames::{FeedBodyPart, PushDecoder};
use self::pushed_slices::PUSHED_SLICES_MAX;
pub(crate) use self::pushed_slices::{NAMED_SLICES_MAX, PushTerms, PushedPages};
use self::slice_pages::EncodedPages;
pub(crate) use self::slice_pages::SlicePages;
use crate::remote_caller::{CatalogAccess, RemoteCaller};
use crate::topology::WanTopology;

/// Maximum wait of a call. The heartbeats of the link show that its connection is alive.
pub(crate) const FEED_WAIT_MAX: Duration = Duration::from_secs(300);

/// Maximum number of slices that one call may request.
pub(crate) const WANTED_SLICES_MAX: usize = 4096;

/// Maximum size that a caller may request for the pages of one response.
pub(crate) const PAGE_BYTES_MAX: usize = 2 << 20;

/// Maximum encoded size of one slice: about 40,000 instances.
pub(crate) const SLICE_BYTES_MAX: usize = 24 << 20;

/// A request for the changes after a cursor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FeedRequest {
    pub(crate) cursor: Option<FeedCursor>,
    /// Whether to return all summaries, because those of the caller have diverged.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) starts_over: bool,
    /// Whether the caller wants to verify its summaries, which takes time in proportion to the number of services.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) wants_checksum: bool,
    /// The slices to return, each with what the caller has of it.
    pub(crate) wanted: Vec<(Topic, SliceCursor)>,
    /// The size after which no further record is added, before compression. The caller requests the rest immediately.
    pub(crate) page_bytes: usize,
    /// Whether to compress the pages. A caller decompresses only what it trusts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_compressed: bool,
    /// Services that the caller's clients have read from its cache, so that they do not look unused here.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) read: Vec<FoldedName>,
    /// The origin of the ACLs that the caller enforces, if any.
    pub(crate) acl_origin: Option<ClusterId>,
    /// How far those ACLs have been replicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) acl_stamp: Option<AclStamp>,
    /// The stamp of the lag that the caller has, if that says what has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) known_lag: Option<AclStamp>,
    /// Whether the last call was denied. This one then waits for access.
    pub(crate) was_denied: bool,
    pub(crate) wait_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) push: Option<PushTerms>,
    /// Whether the caller keeps the traffic rules in slices. Version 0.1 skips them.
    pub(crate) has_rules: bool,
}

/// A position in a datacenter's changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FeedCursor {
    lineage: FeedLineage,
    #[serde(default)]
    audience: FeedAudience,
    /// For a caller that is or was restricted, the index of the configuration entries that define its exports.
    exports: Option<Index>,
    pub(crate) index: Index,
}

/// The terms on which a caller follows the feed. It starts over when they change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FeedAudience {
    is_restricted: bool,
    has_acls: bool,
    /// Version 0.1 drops this from its cursor, so a copy that it has made is fetched again, with the traffic rules.
    #[serde(default)]
    has_rules: bool,
}

/// A sequence of states. Indexes are comparable only within one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FeedLineage {
    cluster: Option<ClusterId>,
    restored_at: Index,
    provisional: Option<ProvisionalOrigin>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FeedResponse {
    Changes(Box<FeedChanges>),
    /// The caller does not enforce this datacenter's ACLs. It keeps its copy unless that may exceed its exports.
    Denied {
        may_keep_copy: bool,
    },
    /// This server has no state that is at least as recent as the caller's.
    Behind,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FeedChanges {
    pub(crate) cursor: FeedCursor,
    /// The time from the arrival of the call until its state was read, in milliseconds.
    pub(crate) held_ms: u64,
    /// Whether the summaries are complete, and any of the caller's slices may have changed.
    pub(crate) is_full: bool,
    pub(crate) is_leaderless: bool,
    /// `None` if the catalog is [public](CatalogAccess::Public).
    pub(crate) default_policy: Option<DefaultPolicy>,
    /// The ACL changes that the caller lacks, and must apply to the readers of its copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lag: Option<FeedLag>,
    /// The index of the last change to a global ACL object, if the caller shares those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) acl_index: Option<Index>,
    /// The summaries of the services that have changed.
    pub(crate) changed: Vec<ServiceOutline>,
    /// The services without any instance left, each with its index.
    pub(crate) removed: Vec<(FoldedName, Index)>,
    /// The index of all other names.
    pub(crate) absent_index: Index,
    /// The checksum of all summaries once these have been applied, if the caller wants it and they are not complete.
    pub(crate) checksum: Option<u64>,
    /// The index of the list of services.
    pub(crate) services_index: Index,
    /// The index of the nodes, if the visible ones may have changed.
    pub(crate) nodes_index: Option<Index>,
    pub(crate) pages: SlicePages,
    /// What has changed in slices since the cursor of the call, or of its previous message.
    #[serde(default, skip_serializing_if = "PushedPages::is_empty")]
    pub(crate) pushed: PushedPages,
}

/// The [`AclLag`] of a caller.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FeedLag {
    /// The one that it has.
    Unchanged,
    Changed(Arc<AclLag>),
}

/// The parts of a server that its feed is computed from.
pub(crate) struct FeedSource {
    pub(crate) rpc: RpcService,
    pub(crate) own: DatacenterName,
    pub(crate) configured_primary: DatacenterName,
    pub(crate) topology: Arc<dyn WanTopology>,
}

/// Why a call gets [`FeedResponse::Denied`] or [`FeedResponse::Behind`]. The reason is logged, not sent.
#[derive(Clone, Copy)]
enum FeedRefusal {
    Denied { reason: &'static str, may_keep_copy: bool },
    Behind(&'static str),
}

/// What one caller may read of a state.
struct FeedView {
    state: Arc<State>,
    /// The state of the log, whose ACLs are at least as new as the services.
    log: Arc<State>,
    cursor: FeedCursor,
    /// The caller, if it is restricted.
    consumer: Option<DatacenterName>,
    is_leaderless: bool,
    default_policy: Option<DefaultPolicy>,
}

/// Returns the index of the last change that can affect a feed.
pub(crate) fn last_feed_change(state: &State) -> Index {
    state.index_of(&Topic::Catalog).max(state.index_of(&Topic::Config)).max(state.restored().at)
}

impl CallRequest for FeedRequest {
    const CALL: NodeCall = NodeCall::Feed;
    type Reply = FeedResponse;

    fn wait(&self) -> Option<Duration> {
        (self.wait_ms > 0).then(|| Duration::from_millis(self.wait_ms).min(FEED_WAIT_MAX))
    }
}

impl FeedCursor {
    /// Returns whether both are from one history, and for the same part of it.
    pub(crate) fn is_comparable_to(&self, other: &Self) -> bool {
        self.lineage == other.lineage && self.audience == other.audience && self.exports == other.exports
    }

    /// Returns whether it covers only what is exported to the caller.
    pub(crate) fn is_restricted(&self) -> bool {
        self.audience.is_restricted
    }

    pub(crate) fn is_ahead_of(&self, other: &Self) -> bool {
        self.is_comparable_to(other) && self.index > other.index
    }

    /// Fails if a state at `index` of `lineage` may be older than what a caller with this cursor has.
    fn check_servable_from(&self, lineage: &FeedLineage, index: Index, is_leaderless: bool) -> Result<(), FeedRefusal> {
        if self.lineage == *lineage && self.index > index {
            return Err(FeedRefusal::Behind("the caller has a newer index"));
        }
        // Agents keep a provisional catalog current, so it may replace data from the same cluster.
        let is_kept_current = lineage.provisional.is_some() && self.lineage.cluster == lineage.cluster;
        if self.lineage != *lineage && is_leaderless && !is_kept_current {
            return Err(FeedRefusal::Behind("the caller has another history, and this server has no leader"));
        }
        Ok(())
    }
}

impl FeedChanges {
    /// Returns whether an honest source can have sent this.
    pub(crate) fn is_valid(&self) -> bool {
        if matches!(&self.lag, Some(FeedLag::Changed(lag)) if !lag.is_valid()) {
            return false;
        }
        if self.pushed.len() > PUSHED_SLICES_MAX {
            return false;
        }
        let of_changed = self.changed.iter().map(|summary| summary.index);
        let of_removed = self.removed.iter().map(|(_, index)| *index);
        let others = [self.cursor.index, self.services_index, self.absent_index];
        let mut indexes = of_changed.chain(of_removed).chain(others).chain(self.nodes_index).chain(self.acl_index);
        indexes.all(|index| index <= Index::MAX)
    }
}

impl FeedSource {
    /// Returns the ACL changes that a caller lacks. Only one that shares the ACLs may see them, or needs them.
    fn lag_of(&self, request: &FeedRequest, view: &FeedView) -> Option<FeedLag> {
        let (Some(reader), Some(_)) = (&request.acl_stamp, &view.default_policy) else { return None };
        let Self { own, configured_primary, .. } = self;
        let stamp = view.log.acl_stamp(own, configured_primary);
        if !reader.covers(&stamp) && request.known_lag.as_ref() == Some(&stamp) {
            return Some(FeedLag::Unchanged);
        }
        view.log.acl_lag(own, configured_primary, reader).map(|lag| FeedLag::Changed(Arc::new(lag)))
    }

    /// Counts the calling datacenter as a client of the services that it has served from its cache.
    fn report_reads(&self, request: &FeedRequest, caller: &RemoteCaller, ClientAddress(address): ClientAddress) {
        if request.read.is_empty() {
            return;
        }
        let Ok(view) = self.feed_view(request, caller) else { return };
        let program = format!("datacenter {}", caller.origin());
        let observe = self.rpc.client_observer();
        for name in request.read.iter().take(WANTED_SLICES_MAX) {
            // The name comes from the wire, so it may not be folded.
            let service = FoldedName::new(name.as_str());
            if view.is_visible(&service) {
                observe(&service, address, &program, 1);
            }
        }
    }

    /// Returns what the caller may read now. Services come from the discovery catalog, and permissions from the log.
    fn feed_view(&self, request: &FeedRequest, caller: &RemoteCaller) -> Result<FeedView, FeedRefusal> {
        let no_state = FeedRefusal::Behind("this server has no state");
        let state = self.rpc.discovery().cached(&Topic::Catalog, &Authority::Unrestricted).ok_or(no_state)?;
        let log = self.rpc.catalog().cached(&Topic::Acl, &Authority::Unrestricted).ok_or(no_state)?;
        let is_leaderless = !self.rpc.has_leader() || state.is_provisional();
        let cluster = self.topology.log_id();
        let lineage =
            FeedLineage { cluster, restored_at: state.restored().at, provisional: state.provisional_origin() };

        if let Some(known) = &request.cursor {
            known.check_servable_from(&lineage, state.index(), is_leaderless)?;
        }

        let authorizer = &**self.rpc.authorizer();
        let primary = &self.configured_primary;
        let default_policy = match caller.catalog_access(request.acl_origin.as_ref(), &log, authorizer, primary) {
            CatalogAccess::SharedAcls => authorizer.default_policy(),
            CatalogAccess::Public => None,
            CatalogAccess::Denied(reason) => {
                let exports = Some(log.index_of(&Topic::Config));
                let has_only_exports = |known: &FeedCursor| known.audience.is_restricted && known.exports == exports;
                let may_keep_copy = !caller.is_restricted() || request.cursor.as_ref().is_none_or(has_only_exports);
                return Err(FeedRefusal::Denied { reason, may_keep_copy });
            }
        };

        let audience = FeedAudience {
            is_restricted: caller.is_restricted(),
            has_acls: default_policy.is_some(),
            has_rules: request.has_rules,
        };
        let mut cursor = FeedCursor { lineage, audience, exports: None, index: state.index() };
        let mut consumer = None;
        if audience.is_restricted {
            let exports = state.index_of(&Topic::Config);
            if state.is_provisional() && exports < log.index_of(&Topic::Config) {
                // The provisional catalog may still export a service that the log no longer does.
                return Err(FeedRefusal::Behind("the provisional catalog has outdated exports"));
            }
            cursor.exports = Some(exports);
            consumer = Some(caller.origin().clone());
        } else if log.federation().restrictions().has_ever_covered(caller.origin()) {
            // Its indexes would otherwise fall when its restriction is lifted.
            cursor.exports = Some(state.index_of(&Topic::Config));
        }
        Ok(FeedView { state, log, cursor, consumer, is_leaderless, default_policy })
    }
}

impl FeedView {
    fn is_visible(&self, service: &FoldedName) -> bool {
        let Some(consumer) = &self.consumer else { return true };
        let Some(exports) = self.state.exported_services() else { return false };
        exports.allows(consumer, service.as_str())
    }

    /// Returns the index of a cursor, or `None` if it is from another history or for other exports.
    fn known_index(&self, known: Option<&FeedCursor>) -> Option<Index> {
        let known = known?;
        known.is_comparable_to(&self.cursor).then_some(known.index)
    }

    /// Returns the summaries that changed after a cursor, or `None` if the caller has to start over.
    fn summaries_after(&self, known: Option<&FeedCursor>) -> Option<SummaryChanges> {
        self.state.summaries_after(self.known_index(known)?, |service| self.is_visible(service))
    }

    /// Returns the index of the nodes, if those that the caller sees may have changed after `known`.
    fn nodes_index(&self, known: Index, has_changed_services: bool) -> Option<Index> {
        if self.consumer.is_some() {
            // A restricted caller sees only the nodes of its services, and the topic of a service covers those.
            return has_changed_services.then_some(self.cursor.index);
        }
        let index = self.state.index_of(&Topic::Nodes);
        if index > known { Some(index) } else { None }
    }

    /// Returns whether a call ends its wait. Without a leader it does, because silence would mean "nothing changed".
    fn has_updates(&self, known: Option<&FeedCursor>) -> bool {
        let Some(known) = self.known_index(known) else { return true };
        let Some(changed) = self.state.services_changed_after(known) else { return true };
        self.is_leaderless
            || changed.iter().any(|service| self.is_visible(service))
            || self.nodes_index(known, false).is_some()
    }

    /// Returns the message for a request, with pages of the `pushed` slices unless the caller has to start over.
    fn into_changes(
        self,
        request: &FeedRequest,
        pushed: &[(Topic, SliceCursor)],
        held: Duration,
        lag: Option<FeedLag>,
    ) -> Result<FeedChanges, ForwardError> {
        let changes = if request.starts_over { None } else { self.summaries_after(request.cursor.as_ref()) };
        let is_full = changes.is_none();
        let known = request.cursor.as_ref().map_or(Index(0), |known| known.index);
        let mut summaries = match changes {
            Some(changes) => changes,
            None => self.state.summaries_after(Index(0), |service| self.is_visible(service)).unwrap_or_default(),
        };

        // Blocking queries must see a change of the exports.
        let exports = self.cursor.exports.unwrap_or_default();
        for summary in &mut summaries.changed {
            summary.index = summary.index.max(exports);
        }
        // No service has the empty name.
        let index_of = |name: &FoldedName| self.state.index_of(&Topic::Service(name.clone())).max(exports);
        let absent_index = index_of(&FoldedName::new(""));
        if is_full {
            // Older tombstones would reveal what was removed before it was exported.
            let is_needed = |name: &&FoldedName| self.is_visible(name) && index_of(name) > absent_index;
            summaries.removed = self.state.removed_services().filter(is_needed).cloned().collect();
        }
        let removed = summaries.removed.iter().map(|name| (name.clone(), index_of(name))).collect();

        let has_checksum = request.wants_checksum && !is_full;
        let has_changed_services = summaries != SummaryChanges::default();
        Ok(FeedChanges {
            held_ms: wait_ms(held),
            is_full,
            is_leaderless: self.is_leaderless,
            default_policy: self.default_policy,
            lag,
            acl_index: self.default_policy.map(|_| self.log.index_of(&Topic::GlobalAcl)),
            services_index: self.state.index_of(&Topic::Services).max(exports),
            nodes_index: if is_full { Some(self.cursor.index) } else { self.nodes_index(known, has_changed_services) },
            changed: summaries.changed,
            removed,
            absent_index,
            checksum: has_checksum.then(|| self.state.summary_checksum(exports, |service| self.is_visible(service))),
            pages: SlicePages::new(&self.pages(request)?, request.is_compressed)?,
            pushed: if is_full { PushedPages::new() } else { self.pushed_pages(known, pushed)? },
            cursor: self.cursor,
        })
    }

    /// Returns a page of each of the first wanted slices.
    fn pages(&self, request: &FeedRequest) -> Result<EncodedPages, ForwardError> {
        let allows = |service: &FoldedName| self.is_visible(service);
        let nothing = State::without_services(Index(0));
        let mut pages = Vec::new();
        let mut room = request.page_bytes.min(PAGE_BYTES_MAX);
        let mut served = BTreeSet::new();
        for (topic, cursor) in request.wanted.iter().take(WANTED_SLICES_MAX) {
            // A small page can still take time in proportion to its slice, so none is served twice.
            if !served.insert(topic) {
                break;
            }
            let state = match topic {
                Topic::Service(name) if self.exists(name) => &*self.state,
                Topic::Nodes => &*self.state,
                _ => &nothing,
            };
            let query = SliceQuery { bytes_max: room, ..self.slice_query(topic, cursor, &allows) };
            let page = encode_message(&state.view(&Authority::Unrestricted).slice_changes(query))?;
            room = room.saturating_sub(page.len());
            if page.len() <= SLICE_BYTES_MAX {
                pages.push(Some(page));
            } else {
                debug!(?topic, bytes = page.len(), "leaving a slice out of the feed because it is too large");
                pages.push(None);
            }
            if room == 0 {
                break;
            }
        }
        Ok(pages)
    }

    /// Returns the query for all changes of a slice. `allows` is [`Self::is_visible`].
    fn slice_query<'a>(
        &'a self,
        topic: &'a Topic,
        cursor: &'a SliceCursor,
        allows: &'a dyn Fn(&FoldedName) -> bool,
    ) -> SliceQuery<'a> {
        // Exports hide the nodes without a service, which only a restriction that is in force may do.
        let index = if *topic == Topic::Nodes && self.consumer.is_none() { None } else { self.cursor.exports };
        let exports = index.map(|index| SliceExports { index, allows });
        SliceQuery { exports, log: self.cursor.lineage.cluster.as_ref(), ..SliceQuery::new(topic, cursor) }
    }

    /// A service that is not exported must look like one that does not exist.
    fn exists(&self, service: &FoldedName) -> bool {
        self.is_visible(service) && self.state.view(&Authority::Unrestricted).service(service.as_str()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl FeedCursor {
        pub(crate) fn at(index: u64) -> Self {
            let lineage = FeedLineage { cluster: None, restored_at: Index(0), provisional: None };
            Self { lineage, audience: FeedAudience::default(), exports: None, index: Index(index) }
        }
    }

    #[test]
    fn excessive_indexes_are_invalid() {
        let cursor = FeedCursor::at(1);
        let view = FeedView {
            state: Arc::default(),
            log: Arc::default(),
            cursor,
            consumer: None,
            is_leaderless: false,
            default_policy: None,
        };
        let mut changes = view.into_changes(&FeedRequest::default(), &[], Duration::ZERO, None).unwrap();
        assert!(changes.is_valid());
        changes.services_index = Index(u64::MAX);
        assert!(!changes.is_valid());
    }
}
