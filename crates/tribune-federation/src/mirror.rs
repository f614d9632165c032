//! A server's cache of the services of other datacenters.
//!
//! ```text
//!  feed of the source ─▶ follower ─▶ DatacenterMirror ─▶ read, search ─▶ DNS, ?cached, failover
//!                                        │  ▲
//!                                        ▼  │ at startup
//!                                     MirrorStore
//! ```
//!
//! A datacenter is followed whole, within its share of the memory, from the first read of one of its services or nodes,
//! and always if it is replicated or the target of a failover. The cache holds each service once for
//! all tokens, and applies the reader's permissions to each read. A source that has no feed for this datacenter is
//! read through a [`CatalogCache`] instead, per token and in memory only.
//!
//! Changes are held back while the source has ACL changes that this datacenter lacks, because a revoked token could read
//! them. Reads then go through the [`CatalogCache`] too, so that the source authorizes them, and else get the old data.
//!
//! The mirror is outside the log: remote changes must not cost local writes, and it must work without a leader.

mod datacenter;
mod eviction;
mod failure;
mod follower;
mod mirrored_catalogs;
mod read;
mod search;
mod siblings;
mod slice;
mod store;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tribune_core::config_entry::ConfigKind;
use tribune_core::federation::{CacheProblem, DatacenterTrust, RemoteCatalogs};
use tribune_core::prepared_query::failover_datacenters;
use tribune_core::{Authority, Authorizer, Catalog, DatacenterName, NoAccessControl, State, Topic};

use crate::feed::WANTED_SLICES_MAX;
use crate::forwarder::Forwarder;
use datacenter::{DatacenterMirror, FollowerSignals};
use siblings::PrefetchRequest;
pub use siblings::SiblingServers;
pub use store::MirrorStore;
use tribune_rpc::catalog_cache::{CatalogCache, CatalogCacheConfig};
use tribune_rpc::forward::error::ForwardError;

/// Minimum time for which an unused datacenter stays cached, however short `max_stale` is.
const RETENTION_MIN: Duration = Duration::from_secs(600);

/// Interval at which the datacenters to follow are looked for and unused ones are forgotten.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which newly used services are collected before the other servers are told.
const SHARE_DELAY: Duration = Duration::from_millis(200);

/// Interval at which the other servers are told again which datacenters are in use. One of them may have been down.
const REMINDER_INTERVAL: Duration = Duration::from_secs(15);

/// The settings of the cache of remote services.
#[derive(Clone)]
pub struct MirrorConfig {
    /// The local datacenter.
    pub datacenter: DatacenterName,
    /// The other servers of this datacenter. With `None`, nothing is shared with them.
    pub siblings: Option<SiblingServers>,
    /// Resolves the tokens of readers. By default, ACLs are disabled.
    pub authorizer: Arc<dyn Authorizer>,
    /// The datacenters that are cached even if they are never read.
    pub replicate_from: Vec<DatacenterName>,
    /// Maximum age of data that cannot be confirmed (default 24 hours). With zero, only current data is served.
    pub max_stale: Duration,
    /// Memory limit in bytes (default 256 MiB).
    pub bytes_max: usize,
    /// Where the cache is saved. With `None`, it is lost on restart.
    pub store: Option<Arc<dyn MirrorStore>>,
}

/// A server's cache of the services of other datacenters. Clones are cheap and share state.
#[derive(Clone)]
pub struct CatalogMirror(Arc<MirrorShared>, MirrorReadPurpose);

/// Why a handle reads. Only lookups are reported to the source as uses of its services.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MirrorReadPurpose {
    Lookup,
    Inspection,
}

struct MirrorShared {
    config: MirrorConfig,
    catalog: Arc<dyn Catalog>,
    forwarder: Forwarder,
    per_token: CatalogCache,
    datacenters: Mutex<BTreeMap<DatacenterName, DatacenterMirror>>,
    generation: watch::Sender<u64>,
    /// Notified when a datacenter is added.
    added: Notify,
    /// The slices in use that the other servers have yet to be told about.
    unshared: watch::Sender<Vec<(DatacenterName, Topic)>>,
    /// The datacenters in the store. Locked while saving.
    stored: Arc<tokio::sync::Mutex<Vec<DatacenterName>>>,
}

/// The task that follows one datacenter. Dropping it stops the task.
struct FollowerTask {
    signals: Arc<FollowerSignals>,
    _task: AbortOnDropHandle<()>,
}

impl MirrorConfig {
    /// Returns the default settings for a server of `datacenter`.
    pub fn new(datacenter: DatacenterName) -> Self {
        Self {
            datacenter,
            siblings: None,
            authorizer: Arc::new(NoAccessControl),
            replicate_from: Vec::new(),
            max_stale: Duration::from_secs(24 * 3600),
            bytes_max: 256 << 20,
            store: None,
        }
    }

    fn retention(&self) -> Duration {
        self.max_stale.max(RETENTION_MIN)
    }
}

impl CatalogMirror {
    /// Creates the cache and loads its store, which blocks. It is updated only while [`CatalogMirror::run`] runs.
    pub fn new(config: MirrorConfig, catalog: Arc<dyn Catalog>, forwarder: Forwarder) -> Self {
        let (datacenters, stored) = store::load(&config);
        let per_token = CatalogCacheConfig { stale_max: config.max_stale, ..CatalogCacheConfig::default() };
        let shared = MirrorShared {
            per_token: forwarder.catalog_cache(per_token),
            config,
            catalog,
            forwarder,
            datacenters: Mutex::new(datacenters),
            generation: watch::Sender::new(0),
            added: Notify::new(),
            unshared: watch::Sender::default(),
            stored: Arc::new(tokio::sync::Mutex::new(stored)),
        };
        Self(Arc::new(shared), MirrorReadPurpose::Lookup)
    }

    /// Returns a handle to the same cache whose reads do not make this datacenter a client of the services.
    #[must_use]
    pub fn for_inspection(&self) -> Self {
        Self(Arc::clone(&self.0), MirrorReadPurpose::Inspection)
    }

    /// Follows the datacenters in use and saves the cache. Never returns; dropping the future stops its tasks.
    pub fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            tokio::join!(self.run_followers(), self.save_changes(), self.share_names(), self.remind_servers());
        })
    }

    /// Returns the time since the cached services of a datacenter were last confirmed, if there are any.
    pub fn cache_age(&self, datacenter: &DatacenterName) -> Option<Duration> {
        self.edit(
            datacenter,
            |mirror| if mirror.cursor.is_some() { Some(mirror.confirmed_at.elapsed()) } else { None },
        )?
    }

    /// Returns why a partition would find the cached services of a datacenter incomplete or outdated.
    pub fn cache_problem(&self, datacenter: &DatacenterName) -> Option<CacheProblem> {
        let share = self.share_of(datacenter);
        if share == 0 {
            // The cache is disabled.
            return None;
        }
        self.edit(datacenter, |mirror| mirror.problem(share, Instant::now())).flatten()
    }

    /// Returns the cache for reads that the feed does not cover.
    pub(crate) fn per_token(&self) -> &CatalogCache {
        &self.0.per_token
    }

    /// Caches slices that another server of this datacenter is using, so that any server can answer in a partition.
    pub(crate) fn prefetch(&self, wanted: &[(DatacenterName, Topic)]) {
        let now = Instant::now();
        for (datacenter, topic) in wanted.iter().take(WANTED_SLICES_MAX) {
            if self.0.forwarder.topology().route(datacenter).is_err() {
                continue;
            }
            self.follow_whole(datacenter);
            self.edit(datacenter, |mirror| mirror.prefetch(topic, now));
        }
    }

    async fn run_followers(&self) {
        let mut followers = HashMap::new();
        loop {
            for name in self.needed_datacenters() {
                self.follow_whole(&name);
            }
            self.reconcile_followers(&mut followers);
            for name in followers.keys() {
                let share = self.share_of(name);
                self.edit(name, |mirror| mirror.forget_missing(share, Instant::now()));
            }
            let _ = timeout(MAINTENANCE_INTERVAL, self.0.added.notified()).await;
        }
    }

    /// Forgets the unused datacenters, and leaves each of the others with one follower.
    fn reconcile_followers(&self, followers: &mut HashMap<DatacenterName, FollowerTask>) {
        let now = Instant::now();
        let mut datacenters = self.0.datacenters.lock();
        datacenters.retain(|_, mirror| now - mirror.last_use <= self.0.config.retention());
        followers.retain(|name, follower| match datacenters.get(name) {
            // A datacenter that was forgotten and added again has other signals, and needs another task.
            Some(mirror) => Arc::ptr_eq(&mirror.signals, &follower.signals),
            None => false,
        });
        for (name, mirror) in datacenters.iter() {
            if followers.contains_key(name) {
                continue;
            }
            let signals = mirror.signals.clone();
            let task = tokio::spawn(self.clone().follow(name.clone(), signals.clone()));
            followers.insert(name.clone(), FollowerTask { signals, _task: AbortOnDropHandle::new(task) });
        }
    }

    /// Returns the datacenters that are replicated, or that a sameness group or a prepared query may fail over to.
    fn needed_datacenters(&self) -> BTreeSet<DatacenterName> {
        let own = &self.0.config.datacenter;
        let mut needed: BTreeSet<_> = self.0.config.replicate_from.iter().cloned().collect();
        if let Some(state) = self.local_state() {
            let others = self.nearest();
            for entry in state.config_entries(ConfigKind::SamenessGroup) {
                if let Some(group) = entry.value.as_sameness_group() {
                    needed.extend(group.failover_order(&state, own, &others));
                }
            }
            for query in state.prepared_queries() {
                let query = &query.value.service;
                if query.fails_over()
                    && let Some(targets) = failover_datacenters(query, &state, own, &others)
                {
                    needed.extend(targets);
                }
            }
        }
        let has_cache = !self.0.config.max_stale.is_zero();
        needed.retain(|name| has_cache && name != own && self.0.forwarder.topology().route(name).is_ok());
        needed
    }

    fn follow_whole(&self, datacenter: &DatacenterName) {
        let now = Instant::now();
        self.add(datacenter);
        self.edit(datacenter, |mirror| mirror.follow_whole(now));
    }

    async fn remind_servers(&self) {
        loop {
            sleep(REMINDER_INTERVAL).await;
            let datacenters = self.0.datacenters.lock();
            for (name, mirror) in datacenters.iter() {
                // Only this server's own readers count, or the servers would keep reminding each other forever.
                if let Some(read_at) = mirror.read_at
                    && read_at.elapsed() <= self.0.config.retention()
                {
                    self.share(name, &Topic::Nodes);
                }
            }
        }
    }

    async fn share_names(&self) {
        let mut unshared = self.0.unshared.subscribe();
        while unshared.wait_for(|names| !names.is_empty()).await.is_ok() {
            sleep(SHARE_DELAY).await;
            let names = self.0.unshared.send_replace(Vec::new());
            self.notify_siblings(&PrefetchRequest(names)).await;
        }
    }

    fn add(&self, datacenter: &DatacenterName) {
        let mut datacenters = self.0.datacenters.lock();
        if datacenters.contains_key(datacenter) {
            return;
        }
        datacenters.insert(datacenter.clone(), DatacenterMirror::new(Instant::now()));
        self.0.added.notify_one();
    }

    /// Drops a datacenter that was removed from the federation.
    fn forget(&self, datacenter: &DatacenterName) {
        self.0.datacenters.lock().remove(datacenter);
        self.note_change();
    }

    /// Returns whether a datacenter is cached and meets a condition.
    fn holds_for(&self, datacenter: &DatacenterName, condition: impl FnOnce(&DatacenterMirror) -> bool) -> bool {
        self.0.datacenters.lock().get(datacenter).is_some_and(condition)
    }

    /// Runs `edit` under the lock of all datacenters. Returns `None` if this one is not cached.
    fn edit<T>(&self, datacenter: &DatacenterName, edit: impl FnOnce(&mut DatacenterMirror) -> T) -> Option<T> {
        self.0.datacenters.lock().get_mut(datacenter).map(edit)
    }

    fn is_unknown(&self, datacenter: &DatacenterName) -> bool {
        self.0.forwarder.topology().route(datacenter) == Err(ForwardError::UnknownDatacenter)
    }

    fn local_state(&self) -> Option<Arc<State>> {
        self.0.catalog.cached(&Topic::Acl, &Authority::Unrestricted)
    }

    fn note_change(&self) {
        self.0.generation.send_modify(|generation| *generation += 1);
    }

    fn is_trusted(&self, datacenter: &DatacenterName) -> bool {
        self.0.forwarder.topology().trust(datacenter) == DatacenterTrust::Trusted
    }
}
