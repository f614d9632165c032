//! A server's cache of the services of other datacenters.
//!
//! ```text
//!  feed of the source ─▶ follower ─╮  events                   ╭─▶ read ─▶ DNS, failover, ?stale, ?cached
//!  the other servers ──▶ siblings ─┼────────▶ DatacenterMirror ┼─▶ watchers
//!  time, links, ACLs ▶ supervisor ─╯◀────────                  ╰─▶ MirrorStore
//!                                     actions
//! ```
//!
//! A datacenter is followed whole, within its share of the memory, if it is replicated or the target of a failover, and
//! otherwise from its first read. The cache holds each service once for all tokens, and applies the reader's
//! permissions to each read. [`DatacenterMirror`] makes all decisions about one datacenter.
//!
//! The mirror is outside the log: remote changes must not cost local writes, and it must work without a leader.
//!
//! A small change arrives with its records. Otherwise the mirror gets a list before its slices, and until they arrive,
//! a response has an index below the change that it lacks.

mod catalog_copy;
mod datacenter;
mod eviction;
mod failure;
mod feed_exchange;
mod follower;
mod mirrored_catalogs;
mod permissions;
mod read;
mod remote_catalogs;
mod siblings;
mod slice;
mod store;
mod supervisor;
mod watchers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::warn;
use tribune_core::federation::{CacheProblem, DatacenterTrust};
use tribune_core::{Authority, Authorizer, Catalog, DatacenterName, NoAccessControl, State, Topic};
use tribune_rpc::catalog_cache::{CatalogCache, CatalogCacheConfig};
use tribune_rpc::forward::error::ForwardError;

use self::datacenter::{DatacenterMirror, MirrorAction, MirrorEvent, MirrorLimits, MirrorReadPurpose};
use self::follower::FollowerSignals;
pub use self::siblings::SiblingServers;
pub use self::store::MirrorStore;
use self::watchers::{MirrorChange, MirrorWatchers};
use crate::forwarder::Forwarder;

/// Minimum time for which an unused datacenter stays cached, however short `max_stale` is.
const RETENTION_MIN: Duration = Duration::from_secs(600);

/// The list of one datacenter's services may take this fraction of the cache.
const LIST_SHARE_DIVISOR: usize = 4;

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
    /// Whether all trusted datacenters are, too.
    pub replicates_trusted: bool,
    /// Whether a read of any other datacenter caches only its subject. By default it caches the whole datacenter.
    pub caches_only_used: bool,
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

struct MirrorShared {
    config: MirrorConfig,
    catalog: Arc<dyn Catalog>,
    forwarder: Forwarder,
    /// The results of other datacenters' prepared queries, which only those can compute.
    queries: CatalogCache,
    datacenters: Mutex<BTreeMap<DatacenterName, FollowedDatacenter>>,
    watchers: MirrorWatchers,
    /// Notified when a datacenter is added.
    added: Notify,
    /// The slices in use that the other servers have yet to be told about.
    unshared: watch::Sender<Vec<(DatacenterName, Topic)>>,
    /// The datacenters in the store. Locked while saving.
    stored: Arc<tokio::sync::Mutex<Vec<DatacenterName>>>,
}

/// The mirror of one datacenter, and the way to its task.
struct FollowedDatacenter {
    mirror: DatacenterMirror,
    signals: Arc<FollowerSignals>,
}

impl FollowedDatacenter {
    fn new(mirror: DatacenterMirror) -> Self {
        Self { mirror, signals: Arc::default() }
    }

    fn bytes(&self) -> usize {
        self.mirror.copy().bytes()
    }
}

impl MirrorConfig {
    /// Returns the settings for a server of `datacenter` that caches others from their first use.
    pub fn new(datacenter: DatacenterName) -> Self {
        Self {
            datacenter,
            siblings: None,
            authorizer: Arc::new(NoAccessControl),
            replicate_from: Vec::new(),
            replicates_trusted: false,
            caches_only_used: false,
            max_stale: Duration::from_secs(24 * 3600),
            bytes_max: 256 << 20,
            store: None,
        }
    }

    fn limits(&self) -> MirrorLimits {
        MirrorLimits {
            max_stale: self.max_stale,
            list_bytes_max: self.bytes_max / LIST_SHARE_DIVISOR,
            caches_only_used: self.caches_only_used,
        }
    }

    fn retention(&self) -> Duration {
        self.max_stale.max(RETENTION_MIN)
    }
}

impl CatalogMirror {
    /// Creates the cache and loads its store, which blocks. It is updated only while [`CatalogMirror::run`] runs.
    pub fn new(config: MirrorConfig, catalog: Arc<dyn Catalog>, forwarder: Forwarder) -> Self {
        let datacenters = store::load(&config);
        let stored = datacenters.keys().cloned().collect();
        let queries = CatalogCacheConfig { stale_max: config.max_stale, ..CatalogCacheConfig::default() };
        let shared = MirrorShared {
            queries: forwarder.catalog_cache(queries),
            config,
            catalog,
            forwarder,
            datacenters: Mutex::new(datacenters),
            watchers: MirrorWatchers::default(),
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
            tokio::join!(self.supervise(), self.save_changes(), self.share_names());
        })
    }

    /// Returns the time since the cached services of a datacenter were last confirmed, if there are any.
    pub fn cache_age(&self, datacenter: &DatacenterName) -> Option<Duration> {
        self.inspect(datacenter, |mirror| mirror.age(Instant::now()))?
    }

    /// Returns why the cached services of a datacenter are incomplete, outdated or unavailable to some callers.
    pub fn cache_problem(&self, datacenter: &DatacenterName) -> Option<CacheProblem> {
        self.inspect(datacenter, |mirror| mirror.problem(Instant::now()))?
    }

    fn add(&self, datacenter: &DatacenterName) {
        let mut datacenters = self.0.datacenters.lock();
        if datacenters.contains_key(datacenter) {
            return;
        }
        let mirror = DatacenterMirror::new(self.0.config.limits(), rand::random(), Instant::now());
        datacenters.insert(datacenter.clone(), FollowedDatacenter::new(mirror));
        self.0.added.notify_one();
    }

    /// Drops a datacenter that was removed from the federation.
    fn forget(&self, datacenter: &DatacenterName) {
        self.0.datacenters.lock().remove(datacenter);
        self.0.watchers.wake(MirrorChange::Datacenter(datacenter.clone()));
    }

    /// Reads a mirror. Returns `None` if the datacenter is not followed.
    fn inspect<T>(&self, datacenter: &DatacenterName, read: impl FnOnce(&DatacenterMirror) -> T) -> Option<T> {
        self.0.datacenters.lock().get(datacenter).map(|followed| read(&followed.mirror))
    }

    /// Sends an event to a mirror, if there is one. Returns whether that has taken data from it.
    fn send(&self, datacenter: &DatacenterName, event: MirrorEvent<'_>) -> bool {
        let mut datacenters = self.0.datacenters.lock();
        let Some(followed) = datacenters.get_mut(datacenter) else { return false };
        let before = followed.mirror.copy().revision();
        self.drive(datacenter, followed, event, Instant::now());
        followed.mirror.copy().revision() != before
    }

    /// Like [`Self::send`], for an event whose data may exceed the memory limit.
    fn deliver(&self, datacenter: &DatacenterName, event: MirrorEvent<'_>) -> bool {
        let has_taken_data = self.send(datacenter, event);
        if has_taken_data {
            self.make_room();
        }
        has_taken_data
    }

    /// Applies an event and performs its actions, none of which blocks.
    fn drive(
        &self,
        datacenter: &DatacenterName,
        followed: &mut FollowedDatacenter,
        event: MirrorEvent<'_>,
        now: Instant,
    ) {
        let FollowedDatacenter { mirror, signals } = followed;
        for action in mirror.handle(event, now) {
            match action {
                MirrorAction::CallSource => signals.call.notify_one(),
                MirrorAction::SearchSiblings => signals.search.notify_one(),
                MirrorAction::CopyBulk => signals.bulk.notify_one(),
                MirrorAction::Share(topic) => self.share(datacenter, topic),
                MirrorAction::WakeReaders { ends_round } => {
                    signals.rounds.send_modify(|rounds| *rounds += usize::from(ends_round));
                }
                MirrorAction::WakeTopic(topic) => self.0.watchers.wake(MirrorChange::Topic(datacenter.clone(), topic)),
                MirrorAction::WakeAll => {
                    signals.rounds.send_modify(|_| {});
                    self.0.watchers.wake(MirrorChange::Datacenter(datacenter.clone()));
                }
                MirrorAction::ReportMismatch => {
                    warn!(%datacenter, "cached remote services differ from their source; fetching them again");
                    metrics::counter!("tribune.stream.mismatches").increment(1);
                }
                MirrorAction::ReportOversized => {
                    warn!(%datacenter, "the service list of a remote datacenter is too large to cache");
                }
            }
        }
    }

    fn is_unknown(&self, datacenter: &DatacenterName) -> bool {
        self.0.forwarder.topology().route(datacenter) == Err(ForwardError::UnknownDatacenter)
    }

    fn local_state(&self) -> Option<Arc<State>> {
        self.0.catalog.cached(&Topic::Acl, &Authority::Unrestricted)
    }

    fn is_trusted(&self, datacenter: &DatacenterName) -> bool {
        self.0.forwarder.topology().trust(datacenter) == DatacenterTrust::Trusted
    }
}
