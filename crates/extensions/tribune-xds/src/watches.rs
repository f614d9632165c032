//! The lookups behind subscriptions. All streams that use the same name and token share one, and it ends with the last
//! of them, or when it is evicted from the agent's fair share.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use envoy_types::pb::google::protobuf::Any;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::{info, warn};
use tribune_core::acl::TokenSecret;
use tribune_core::endpoints::EndpointSet;
use tribune_core::fair_share::ShareHolder;
use tribune_core::lookup::Resolver;
use tribune_core::{AuthorizeError, Backoff, LogThrottle, UpdatePacer};
use tribune_net::{ClientConnection, FairShare, MemoryReservation};

use crate::resources;
use crate::server::{XdsHost, out_of_memory, share_full};

/// The charge for a watch to the memory budget of the client that starts it.
const WATCH_BYTES: usize = 16 << 10;
/// Time between two updates of a name under sustained changes.
const UPDATE_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of updates of a name that follow each other without that pause. Each is sent whole to every stream.
const UPDATE_BURST_MAX: u32 = 32;
/// Average delay before a failed lookup is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// For an unknown token, the delay doubles up to this value.
const UNKNOWN_TOKEN_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of failed lookups that are logged per minute.
const LOGGED_FAILURES_MAX: u32 = 10;

/// What is watched.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct EndpointWatchKey {
    /// The resource name, or `None` for the list of services.
    pub(crate) name: Option<String>,
    /// The client's token, or `None` for the agent's.
    pub(crate) token: Option<TokenSecret>,
}

pub(crate) struct EndpointWatches {
    host: Arc<dyn XdsHost>,
    resolver: Arc<dyn Resolver>,
    pub(crate) share: FairShare,
    table: Mutex<HashMap<EndpointWatchKey, Weak<EndpointWatch>>>,
    failure_log: Mutex<LogThrottle<Instant>>,
}

/// A running lookup.
pub(crate) struct EndpointWatch {
    /// `None` until the first result. A lookup that fails keeps the last one. Closed on eviction.
    pub(crate) latest: watch::Receiver<Option<Arc<EndpointUpdate>>>,
    key: EndpointWatchKey,
    watches: Arc<EndpointWatches>,
    _task: AbortOnDropHandle<()>,
    _memory: MemoryReservation,
}

/// One result of a lookup.
pub(crate) struct EndpointUpdate {
    pub(crate) set: EndpointSet,
    /// The assignments by the client's zone. Zones without instances share the entry `None`.
    encoded: Mutex<HashMap<Option<String>, Arc<Any>>>,
}

impl EndpointWatches {
    pub(crate) fn new(host: Arc<dyn XdsHost>, resolver: Arc<dyn Resolver>, share: FairShare) -> Self {
        Self {
            host,
            resolver,
            share,
            table: Mutex::default(),
            failure_log: Mutex::new(LogThrottle::per_minute(LOGGED_FAILURES_MAX)),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.table.lock().len()
    }

    /// Returns the watch for `key`, and starts it at the expense of `client` if it is not running.
    pub(crate) fn join(
        self: &Arc<Self>,
        key: EndpointWatchKey,
        holder: ShareHolder,
        client: &ClientConnection,
        reads: &Arc<Semaphore>,
    ) -> Result<Arc<EndpointWatch>, Status> {
        let mut table = self.table.lock();
        if let Some(running) = table.get(&key).and_then(Weak::upgrade) {
            return Ok(running);
        }
        let memory = client.try_reserve(WATCH_BYTES).ok_or_else(out_of_memory)?;
        let permit = self.share.acquire(holder, 1).map_err(|_| share_full())?;
        let (updates, latest) = watch::channel(None);
        let _task = AbortOnDropHandle::new(tokio::spawn({
            let watches = self.clone();
            let key = key.clone();
            let reads = reads.clone();
            async move {
                tokio::select! {
                    () = watches.follow(key.clone(), reads, &updates) => {}
                    () = permit.evicted() => {}
                }
                // The channel closes afterward, so a client that reconnects starts a new watch.
                watches.table.lock().remove(&key);
            }
        }));
        let started =
            Arc::new(EndpointWatch { latest, key: key.clone(), watches: self.clone(), _task, _memory: memory });
        table.insert(key, Arc::downgrade(&started));
        Ok(started)
    }

    /// Publishes every result of a lookup. Never returns.
    async fn follow(
        &self,
        EndpointWatchKey { name, token }: EndpointWatchKey,
        reads: Arc<Semaphore>,
        updates: &watch::Sender<Option<Arc<EndpointUpdate>>>,
    ) {
        let name = name.as_deref();
        let mut agent_tokens = self.host.token_changes();
        let mut publisher = EndpointPublisher { name, updates, version: None, has_reported_host: false };
        loop {
            agent_tokens.mark_unchanged();
            let Some(secret) = token.clone().or_else(|| self.host.default_token()) else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            tokio::select! {
                () = self.follow_with(secret, &reads, &mut publisher) => {}
                Ok(()) = agent_tokens.changed(), if token.is_none() => {}
            }
        }
    }

    /// Publishes the results for one token, until the agent's settings for the name change.
    async fn follow_with(&self, secret: TokenSecret, reads: &Semaphore, publisher: &mut EndpointPublisher<'_>) {
        let name = publisher.name;
        let request = self.host.endpoint_request(name);
        let mut results = self.resolver.watch(request.to_lookup(), secret);
        // The delay after the last result, if that was an error. The next result is then read without waiting.
        let mut retry_pause = Some(Duration::ZERO);
        let mut has_failed = false;
        let mut pacer = UpdatePacer::new(UPDATE_PAUSE, UPDATE_BURST_MAX);
        while request == self.host.endpoint_request(name) {
            let pause = match retry_pause {
                Some(pause) => Some(pause.mul_f32(rand::random_range(0.5..1.5))),
                None => pacer.pause_after_update(Instant::now()),
            };
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            let permit = if retry_pause.is_some() { reads.acquire().await.ok() } else { None };
            let Some(result) = results.next().await else { return };
            drop(permit);

            let last_pause = retry_pause.take().unwrap_or_default();
            let has_reconnected = has_failed || publisher.version.is_none();
            let failure = match result.map(|update| request.endpoints(&update, has_reconnected)) {
                Ok(Some(set)) => {
                    publisher.publish(set);
                    has_failed = false;
                    continue;
                }
                // Clients keep what they have.
                Ok(None) => "a datacenter that may have instances is unreachable".to_owned(),
                Err(AuthorizeError::Call(error)) => {
                    retry_pause = Some(RETRY_PAUSE);
                    error.to_string()
                }
                Err(error @ AuthorizeError::UnknownToken) => {
                    retry_pause = Some(Backoff::new(RETRY_PAUSE, UNKNOWN_TOKEN_PAUSE_MAX).delay_after(last_pause));
                    publisher.publish(EndpointSet { denial: Some(error.to_string()), ..EndpointSet::default() });
                    error.to_string()
                }
            };
            if !std::mem::replace(&mut has_failed, true) && self.failure_log.lock().admit((), Instant::now()).is_some()
            {
                info!(name, error = failure, "failed to look up endpoints for xDS clients");
            }
        }
    }
}

/// Passes the results of a lookup on to its streams, unless they have them.
struct EndpointPublisher<'a> {
    name: Option<&'a str>,
    updates: &'a watch::Sender<Option<Arc<EndpointUpdate>>>,
    version: Option<u64>,
    has_reported_host: bool,
}

impl EndpointPublisher<'_> {
    fn publish(&mut self, set: EndpointSet) {
        if self.version.replace(set.version) == Some(set.version) {
            return;
        }
        let omitted = set.datacenters.iter().find_map(|it| it.omitted_host.as_deref());
        if let Some(address) = omitted
            && !self.has_reported_host
        {
            warn!(
                name = self.name,
                address, "omitting instances from xDS that have a hostname instead of an IP address"
            );
            self.has_reported_host = true;
        }
        self.updates.send_replace(Some(Arc::new(EndpointUpdate { set, encoded: Mutex::default() })));
    }
}

impl Drop for EndpointWatch {
    fn drop(&mut self) {
        let mut table = self.watches.table.lock();
        // A new watch may have taken the key already.
        if table.get(&self.key).is_some_and(|watch| watch.strong_count() == 0) {
            table.remove(&self.key);
        }
    }
}

impl EndpointUpdate {
    /// Returns the assignment for a client in `zone`, which is encoded once for all such clients.
    pub(crate) fn assignment(&self, name: &str, zone: Option<&str>) -> Arc<Any> {
        let mut local = self.set.datacenters.iter().filter(|it| it.is_local).flat_map(|it| &it.endpoints);
        let zone = zone.filter(|zone| local.any(|endpoint| endpoint.zone == *zone));
        let encode = || Arc::new(resources::assignment(name, &self.set, zone));
        self.encoded.lock().entry(zone.map(str::to_owned)).or_insert_with(encode).clone()
    }
}
