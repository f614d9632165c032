//! Lets all callers from whom ACLs hide nothing share one rendering of a catalog query, whatever else they may do.
//!
//! ```text
//!   the caller's entry ─ is anything hidden at this index? ─┬─ yes ─▶ rendered there, under the caller's authority
//!                                                           └─ no ──▶ the entry of CATALOG_READER
//! ```
//!
//! A shared rendering lacks the secrets of checks, so a caller that may see one of those gets its own.
//!
//! An entry of local data is always rendered under the authority in its key. The decision is made once per entry and index. The
//! required permission, the rights index and the cache headers remain the caller's own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use arc_swap::ArcSwapOption;
use tribune_core::acl::{AccessLevel, DefaultPolicy, Resource, Rights, Rule, TokenSecret};
use tribune_core::state::View;
use tribune_core::{Authority, FoldedName, Index, TokenAuthority, Topic};

use crate::read::cacheable_query::CacheableQuery;
use crate::read::response_cache::{ResponseCache, ResponseCacheEntry, ResponseKey};

/// The resources whose rules filter the catalog.
const CATALOG_RESOURCES: [Resource; 2] = [Resource::Node, Resource::Service];

/// Maximum number of instances that are checked against a caller's rules, because the check does not run in the
/// rendering pool. Larger services are shared only between callers that may read the whole catalog.
const CHECKED_INSTANCES_MAX: usize = 10_000;

/// The authority of shared renderings. It is not unrestricted, so that they can contain nothing but the catalog.
static CATALOG_READER: LazyLock<Authority> = LazyLock::new(|| {
    let rules = CATALOG_RESOURCES.map(|resource| Rule::for_all(resource, AccessLevel::Read));
    let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &rules));
    Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::ANONYMOUS, rights)))
});

/// The entry that holds a caller's response.
pub(crate) struct RenderingSource {
    pub(crate) entry: Arc<ResponseCacheEntry>,
    /// Whether no caller with these permissions has used that entry at this index. Reporting a cache hit would then
    /// reveal the requests of others.
    pub(crate) is_first_use: bool,
}

/// The latest decision for the callers of one entry.
#[derive(Default)]
pub(crate) struct LastSharingDecision(ArcSwapOption<SharingDecision>);

struct SharingDecision {
    index: Index,
    /// `None` if something is hidden. Weak, because the cache accounts for the memory of that entry.
    shared: Option<Weak<ResponseCacheEntry>>,
}

impl RenderingSource {
    /// Returns the source for the caller of `view`, whose own entry is `own` and whose data index is `index`.
    pub(crate) async fn find(
        cache: &ResponseCache,
        own: &Arc<ResponseCacheEntry>,
        query: &CacheableQuery,
        view: View<'_>,
        index: Index,
    ) -> Self {
        if !(query.reads_only_catalog && matches!(view.authority(), Authority::Token(_))) {
            return Self::own(own);
        }
        Self::decide(cache, own, index, || sees_everything(query, view)).await
    }

    /// Returns the source for records of several datacenters, if the caller [may read](reads_whole_catalog) them all.
    /// Whichever of those callers comes first renders them.
    pub(crate) async fn shared(cache: &ResponseCache, own: &Arc<ResponseCacheEntry>, version: u64) -> Self {
        Self::decide(cache, own, Index(version), || true).await
    }

    pub(crate) fn own(entry: &Arc<ResponseCacheEntry>) -> Self {
        Self { entry: Arc::clone(entry), is_first_use: false }
    }

    async fn decide(
        cache: &ResponseCache,
        own: &Arc<ResponseCacheEntry>,
        index: Index,
        sees_everything: impl FnOnce() -> bool,
    ) -> Self {
        if let Some(entry) = own.sharing.source_at(own, index) {
            return Self { entry, is_first_use: false };
        }
        if !sees_everything() {
            own.sharing.record(index, None);
            return Self::own(own);
        }

        let key = ResponseKey { authority: CATALOG_READER.clone(), ..own.key().clone() };
        // Box the lookup so that waiting blocking queries hold no memory for it.
        let entry = Box::pin(cache.entry(key)).await;
        own.sharing.record(index, Some(&entry));
        Self { entry, is_first_use: true }
    }
}

impl LastSharingDecision {
    /// Returns the entry that was chosen for `index`, unless it has been evicted.
    fn source_at(&self, own: &Arc<ResponseCacheEntry>, index: Index) -> Option<Arc<ResponseCacheEntry>> {
        let last = self.0.load();
        match &last.as_ref().filter(|decision| decision.index == index)?.shared {
            Some(shared) => shared.upgrade(),
            None => Some(Arc::clone(own)),
        }
    }

    fn record(&self, index: Index, shared: Option<&Arc<ResponseCacheEntry>>) {
        self.0.store(Some(Arc::new(SharingDecision { index, shared: shared.map(Arc::downgrade) })));
    }
}

/// Returns whether a token's rules allow reading every node and service.
pub(crate) fn reads_whole_catalog(authority: &Authority) -> bool {
    let Authority::Token(token) = authority else { return false };
    CATALOG_RESOURCES.into_iter().all(|resource| token.rights.grants_reading_all(resource))
}

/// Returns whether the caller is known to see all that the query reads, except for the secrets of checks.
fn sees_everything(query: &CacheableQuery, view: View<'_>) -> bool {
    if reads_whole_catalog(view.authority()) && !may_see_secrets(query, view) {
        return true;
    }
    // Two provisional catalogs can have different instances at one index, so a check holds only for the log.
    !view.state().is_provisional() && query.service().is_some_and(|service| sees_all_instances(view, service))
}

/// Returns whether a response can have checks, and the caller may see the secrets of some.
fn may_see_secrets(query: &CacheableQuery, view: View<'_>) -> bool {
    let has_secrets = |node: &str| view.node(node).is_some_and(|node| node.checks().any(|it| it.shows_secrets()));
    match query.topics.subject() {
        Topic::Nodes | Topic::Services | Topic::Coordinates => return false,
        Topic::Node(name) => return has_secrets(name.as_str()),
        _ => {}
    }
    let Authority::Token(token) = view.authority() else { return true };
    if token.rights.default_policy() == DefaultPolicy::Allow {
        return true;
    }
    // The token of each host may write that host. Thousands of them must still share one rendering.
    let mut writable =
        token.rights.rules().filter(|it| it.resource == Resource::Node && it.level == AccessLevel::Write);
    writable.any(|rule| rule.is_prefix || has_secrets(&rule.name))
}

/// Returns whether listing the instances of a service omits nothing, and shows no secret.
fn sees_all_instances(view: View<'_>, service: &FoldedName) -> bool {
    let stored = view.state().view(&Authority::Unrestricted).service(service.as_str());
    if stored.is_some_and(|stored| stored.instance_count() > CHECKED_INSTANCES_MAX) {
        return false;
    }
    let omission = AtomicBool::new(false);
    let is_complete = || !omission.load(Ordering::Relaxed);
    let mut instances = view.tracking_omissions(&omission).instances(service.as_str());
    instances.all(|instance| is_complete() && !instance.checks().any(|check| check.shows_secrets())) && is_complete()
}
