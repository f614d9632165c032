//! Background refresh of hot cache entries: one blocking query per entry, and one heartbeat per second per datacenter,
//! which bounds the age of the entries.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tribune_api::headers;
use tribune_core::{Backoff, DatacenterName};
use tribune_net::{BodyError, CollectError};

use crate::calls::NodeCall;
use crate::forward::cache::{ForwardCache, ForwardedResponse};
use crate::forward::delta_receiver::DeltaReceiver;
use crate::forward::fetcher::{DatacenterTransport, ForwardingConfig};
use crate::forward::request::{ForwardedRequest, HoldPolicy, RequestKind};
use crate::forward::shared_fetch::collect_response;

/// Wait time of a blocking query. It bounds the time to detect a gateway that vanished without closing its connections.
pub const QUERY_WAIT: Duration = Duration::from_secs(30);
/// Interval between heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Initial backoff after a failed query. Doubles with each failure.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Maximum backoff after a failed query.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_millis(1500);
/// Minimum interval between updates, which bounds the cost of a rapidly changing entry.
pub(crate) const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(50);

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

    /// Starts refreshing an entry, unless it is already being refreshed or the limit is reached.
    pub(crate) fn start_refresh(&self, datacenter: &DatacenterName, forwarded: &ForwardedRequest, key: &Arc<str>) {
        let mut tasks = self.tasks.lock();
        while tasks.entries.try_join_next().is_some() {}
        if tasks.entries.len() >= self.entries_max || !self.cache.lock().claim_refresh(key) {
            return;
        }

        tasks.heartbeats.retain(|_, heartbeat| heartbeat.strong_count() > 0);
        let heartbeat = tasks.heartbeats.get(datacenter).and_then(Weak::upgrade).unwrap_or_else(|| {
            Arc::new(AbortOnDropHandle::new(tokio::spawn(send_heartbeats(self.transport.clone(), datacenter.clone()))))
        });
        tasks.heartbeats.insert(datacenter.clone(), Arc::downgrade(&heartbeat));

        let refresher = EntryRefresher {
            transport: self.transport.clone(),
            cache: self.cache.clone(),
            deltas: self.deltas.clone(),
            datacenter: datacenter.clone(),
            forwarded: forwarded.clone(),
            key: key.clone(),
            idle_max: self.idle_max,
            _heartbeat: heartbeat,
        };
        tasks.entries.spawn(refresher.run());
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
    key: Arc<str>,
    idle_max: Duration,
    _heartbeat: Arc<AbortOnDropHandle<()>>,
}

impl EntryRefresher {
    async fn run(self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        // The entry is fresh, and the next blocking query reports any later change.
        self.cache.lock().set_live(&self.key, true, None);
        loop {
            let index = self.cache.lock().next_index(&self.key, self.idle_max, Instant::now());
            let Some(index) = index else { return };
            match self.query_newer(index).await {
                Ok(response) if response.status == StatusCode::OK && response.index.is_some() => {
                    backoff.reset();
                    self.store_response(response);
                    tokio::time::sleep(UPDATE_INTERVAL_MIN).await;
                }
                Ok(response) if response.is_unavailable() => self.back_off(backoff.next_delay()).await,
                Err(CollectError::TimedOut | CollectError::Broken(_)) => self.back_off(backoff.next_delay()).await,
                Ok(_) | Err(CollectError::TooLong(_)) => {
                    // The query now fails or is uncacheable, so the cached response is invalid.
                    self.cache.lock().remove(&self.key);
                    return;
                }
            }
        }
    }

    /// Marks the entry as not live and sleeps for `pause`.
    async fn back_off(&self, pause: Duration) {
        let last_contact = self.transport.last_contact(&self.datacenter);
        self.cache.lock().set_live(&self.key, false, last_contact);
        tokio::time::sleep(pause).await;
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
                let last_contact = self.transport.last_contact(&self.datacenter);
                self.cache.lock().set_live(&self.key, false, last_contact);
            }
        };
        let base = self.cache.lock().delta_base(&[&*self.key]);
        let sent = match &self.deltas {
            Some(deltas) => deltas.send(&*self.transport, &self.datacenter, forwarded, base, &on_head).await,
            None => self.transport.send(&self.datacenter, forwarded).await.inspect(|it| on_head(it.headers())),
        };
        let response = sent.map_err(|failure| CollectError::Broken(BodyError::new(failure)))?;
        collect_response(response).await
    }
}
