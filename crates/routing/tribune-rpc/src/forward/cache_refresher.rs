//! Background refresh of hot cache entries: one blocking query per entry, and one heartbeat per second per datacenter,
//! which bounds the age of the entries.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;
use tribune_api::headers;
use tribune_core::{Backoff, DatacenterName, UpdatePacer};
use tribune_net::{BodyError, CollectError};

use crate::calls::NodeCall;
use crate::forward::buffered_response::ForwardedResponse;
use crate::forward::cache::ForwardCache;
use crate::forward::delta_receiver::DeltaReceiver;
use crate::forward::fetcher::{DatacenterTransport, ForwardingConfig};
use crate::forward::request::{ForwardedRequest, HoldPolicy, RequestKind};
use crate::forward::response_key::ForwardCacheKey;

/// Wait time of a blocking query. It bounds the time to detect a gateway that vanished without closing its connections.
pub const QUERY_WAIT: Duration = Duration::from_secs(30);
/// Interval between heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Initial backoff after a failed query. Doubles with each failure.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Maximum backoff after a failed query.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_millis(1500);
/// Interval between updates under sustained changes, which bounds the load on the servers.
pub(crate) const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Maximum number of updates that follow each other without that interval, as in the deployment of a service.
pub(crate) const UPDATE_BURST_MAX: u32 = 256;

/// Owns the tasks that refresh entries. Dropping it aborts them.
pub(crate) struct CacheRefresher {
    transport: Arc<dyn DatacenterTransport>,
    cache: Arc<Mutex<ForwardCache>>,
    deltas: Option<DeltaReceiver>,
    tasks: Mutex<RefreshTasks>,
    entries_max: usize,
    idle_max: Duration,
}

#[derive(Default)]
struct RefreshTasks {
    entries: JoinSet<()>,
    /// The heartbeat task of each datacenter. It stops with that datacenter's last refreshed entry.
    heartbeats: HashMap<DatacenterName, Weak<AbortOnDropHandle<()>>>,
}

impl CacheRefresher {
    pub(crate) fn new(
        transport: Arc<dyn DatacenterTransport>,
        cache: Arc<Mutex<ForwardCache>>,
        deltas: Option<DeltaReceiver>,
        config: &ForwardingConfig,
    ) -> Self {
        let entries_max = config.refreshed_max;
        let idle_max = config.idle_max;
        Self { transport, cache, deltas, tasks: Mutex::default(), entries_max, idle_max }
    }

    /// Returns whether the limit is reached, so that some entries may have no query that would report a change.
    pub(crate) fn is_full(&self) -> bool {
        self.tasks.lock().entries.len() >= self.entries_max
    }

    /// Starts refreshing an entry, unless it is already being refreshed or the limit is reached.
    pub(crate) fn start_refresh(
        &self,
        datacenter: &DatacenterName,
        forwarded: &ForwardedRequest,
        key: &ForwardCacheKey,
    ) {
        let mut tasks = self.tasks.lock();
        // Finished tasks count toward the limit until they are joined.
        while tasks.entries.try_join_next().is_some() {}
        if tasks.entries.len() >= self.entries_max {
            return;
        }
        let is_claimed = self.cache.lock().claim_refresh(key);
        if !is_claimed {
            return;
        }
        debug!(%datacenter, "refreshing the cached response in the background while it is in use");

        let refresher = EntryRefresher {
            transport: self.transport.clone(),
            cache: self.cache.clone(),
            deltas: self.deltas.clone(),
            datacenter: datacenter.clone(),
            forwarded: forwarded.clone(),
            key: key.clone(),
            idle_max: self.idle_max,
            _heartbeat: tasks.join_heartbeat(&self.transport, datacenter),
        };
        tasks.entries.spawn(refresher.run());
    }
}

impl RefreshTasks {
    /// Returns the heartbeat task of a datacenter, and starts it if no other entry holds it.
    fn join_heartbeat(
        &mut self,
        transport: &Arc<dyn DatacenterTransport>,
        datacenter: &DatacenterName,
    ) -> Arc<AbortOnDropHandle<()>> {
        self.heartbeats.retain(|_, heartbeat| heartbeat.strong_count() > 0);
        if let Some(running) = self.heartbeats.get(datacenter).and_then(Weak::upgrade) {
            return running;
        }
        let task = tokio::spawn(send_heartbeats(transport.clone(), datacenter.clone()));
        let heartbeat = Arc::new(AbortOnDropHandle::new(task));
        self.heartbeats.insert(datacenter.clone(), Arc::downgrade(&heartbeat));
        heartbeat
    }
}

/// Pings a datacenter periodically.
async fn send_heartbeats(transport: Arc<dyn DatacenterTransport>, datacenter: DatacenterName) {
    loop {
        let ping = ForwardedRequest::node_call(NodeCall::Ping, Bytes::new(), RequestKind::Read);
        // Only the contact matters, and the transport records it.
        drop(transport.send(&datacenter, ping).await);
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

struct EntryRefresher {
    transport: Arc<dyn DatacenterTransport>,
    cache: Arc<Mutex<ForwardCache>>,
    deltas: Option<DeltaReceiver>,
    datacenter: DatacenterName,
    forwarded: ForwardedRequest,
    key: ForwardCacheKey,
    idle_max: Duration,
    _heartbeat: Arc<AbortOnDropHandle<()>>,
}

impl EntryRefresher {
    async fn run(self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut pacer = UpdatePacer::new(UPDATE_INTERVAL_MIN, UPDATE_BURST_MAX);
        // The entry is fresh, and the next blocking query reports any later change.
        self.cache.lock().set_live(&self.key, true, None);
        loop {
            let index = self.cache.lock().next_index(&self.key, self.idle_max, Instant::now());
            let Some(index) = index else { return };
            match self.query_newer(index).await {
                Ok(response) if response.status == StatusCode::OK && response.index.is_some() => {
                    backoff.reset();
                    self.store_response(response);
                    if let Some(pause) = pacer.pause_after_update(Instant::now()) {
                        tokio::time::sleep(pause).await;
                    }
                }
                Ok(response) if response.is_unavailable() => {
                    self.note_failure(&response.status);
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                Err(error @ (CollectError::TimedOut | CollectError::Broken(_))) => {
                    self.note_failure(&error);
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                Ok(_) | Err(CollectError::TooLong(_)) => {
                    debug!(datacenter = %self.datacenter, "dropping a response that is now rejected or uncacheable");
                    self.cache.lock().remove(&self.key);
                    return;
                }
            }
        }
    }

    fn note_failure(&self, error: &dyn Display) {
        debug!(datacenter = %self.datacenter, %error, "failed to refresh a cached response");
        self.start_aging();
    }

    /// Stops heartbeats from confirming the entry.
    fn start_aging(&self) {
        let last_contact = self.transport.last_contact(&self.datacenter);
        self.cache.lock().set_live(&self.key, false, last_contact);
    }

    fn store_response(&self, response: ForwardedResponse) {
        let mut cache = self.cache.lock();
        cache.refresh(&self.key, Arc::new(response), Instant::now());
        cache.set_live(&self.key, true, None);
    }

    async fn query_newer(&self, index: u64) -> Result<ForwardedResponse, CollectError<BodyError>> {
        let mut forwarded = self.forwarded.clone();
        forwarded.query.set("index", &index.to_string());
        forwarded.query.set("wait", &format!("{}s", QUERY_WAIT.as_secs()));
        // While the query is open, heartbeats confirm the entry. A silent retry on another node would leave a gap.
        forwarded.kind = RequestKind::Watch(QUERY_WAIT);
        forwarded.hold = HoldPolicy::Never;
        let on_head = |head: &HeaderMap| {
            if head.get(headers::INDEX) != Some(&HeaderValue::from(index)) {
                // Heartbeats must not confirm the entry while its replacement is in transit.
                self.start_aging();
            }
        };
        let base = self.cache.lock().delta_base(&self.key);
        let requested_at = Instant::now();
        let sent = match &self.deltas {
            Some(deltas) => deltas.send(&*self.transport, &self.datacenter, forwarded, base, &on_head).await,
            None => {
                let sent = self.transport.send(&self.datacenter, forwarded).await;
                if let Ok(response) = &sent {
                    on_head(response.headers());
                }
                sent
            }
        };
        let response = match sent {
            Ok(response) => response,
            Err(failure) => {
                if failure.is_refusal() {
                    self.cache.lock().remove(&self.key);
                }
                return Err(CollectError::Broken(BodyError::new(failure)));
            }
        };
        ForwardedResponse::collect(response, &self.forwarded, requested_at).await
    }
}
