//! A client's stream. Its instances and subscriptions last as long as the stream is open and the client is active.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::stream::{self, AbortHandle, Abortable, BoxStream, SelectAll};
use futures::{FutureExt, StreamExt};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Status, Streaming};

use super::fields::CommonFields;
use super::payload::Payload;
use super::pushes::{PushStream, setup_acknowledgement};
use super::receipts::PushReceipts;
use crate::error::Error;
use crate::names::ConfigName;
use crate::server::NacosServer;
use crate::service_info::HostSelection;

/// How long a call waits for its connection's stream. The Go client does not wait for the stream to be accepted.
const STREAM_WAIT: Duration = Duration::from_secs(1);

/// A client is disconnected after this many steps without a request or an acknowledgement, 20 seconds as in Nacos.
/// Steps are counted instead of measured, so that a pause of this process does not count against the client.
const IDLE_STEPS_MAX: u32 = 10;
const IDLE_STEP: Duration = Duration::from_secs(2);

/// Maximum number of new subscriptions that wait for the client to read its earlier pushes.
const PENDING_SUBSCRIPTIONS_MAX: usize = 32;

/// Maximum number of inactive clients that are remembered. The oldest are forgotten first.
const TIMED_OUT_MAX: u64 = 16_384;

/// The open streams, by connection ID.
pub(crate) struct OpenStreams {
    streams: Mutex<HashMap<u64, Arc<NacosStream>>>,
    opened: Notify,
    /// The connections whose stream has ended for inactivity, until their next health check.
    timed_out: Cache<u64, ()>,
}

/// The state of one stream.
pub(super) struct NacosStream {
    is_active: AtomicBool,
    pub(super) receipts: PushReceipts,
    subscriptions: Mutex<HashMap<PushSubject, AbortHandle>>,
    additions: mpsc::Sender<Abortable<PushStream>>,
}

/// What a client can subscribe to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum PushSubject {
    Setup,
    Service(HostSelection),
    Config(ConfigName),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SetupBody {
    ability_table: Option<IgnoredAny>,
}

impl Default for OpenStreams {
    fn default() -> Self {
        let timed_out = Cache::builder().max_capacity(TIMED_OUT_MAX).eviction_policy(EvictionPolicy::lru()).build();
        Self { streams: Mutex::default(), opened: Notify::new(), timed_out }
    }
}

impl OpenStreams {
    pub(crate) fn count(&self) -> usize {
        self.streams.lock().len()
    }

    /// Fails if the connection has no stream, except for the first check after its stream has timed out.
    ///
    /// A Java client that resumes after a pause reconnects once for the end of its stream, and once more if this check
    /// fails. It can then credit a subscription on the first new connection to the second, and never get a push again.
    pub(super) async fn check_health(&self, connection: u64) -> Result<(), Error> {
        if self.timed_out.remove(&connection).is_some() {
            return Ok(());
        }
        self.find(connection).await.map(drop)
    }

    /// Returns the stream of a connection that has sent a request.
    pub(super) async fn find(&self, connection: u64) -> Result<Arc<NacosStream>, Error> {
        let deadline = Instant::now() + STREAM_WAIT;
        loop {
            let opened = self.opened.notified();
            let found = self.streams.lock().get(&connection).cloned();
            if let Some(stream) = found {
                stream.is_active.store(true, Ordering::Relaxed);
                return Ok(stream);
            }
            timeout_at(deadline, opened).await.map_err(|_| Error::NoStream)?;
        }
    }
}

impl NacosStream {
    /// Starts sending pushes about a subject, in place of any earlier ones.
    pub(super) async fn subscribe(&self, subject: PushSubject, pushes: PushStream) -> Result<(), Error> {
        let permit = self.additions.reserve().await.map_err(|_| Error::NoStream)?;
        let (pushes, handle) = stream::abortable(pushes);
        let earlier = self.subscriptions.lock().insert(subject, handle);
        earlier.inspect(AbortHandle::abort);
        permit.send(pushes);
        Ok(())
    }

    pub(super) fn unsubscribe(&self, subject: &PushSubject) {
        let handle = self.subscriptions.lock().remove(subject);
        handle.inspect(AbortHandle::abort);
    }

    /// Returns when the client closes its side of the stream or sends something that is not a message.
    async fn read_messages(&self, mut messages: Streaming<Payload>) -> Status {
        loop {
            let payload = match messages.message().await {
                Ok(Some(payload)) => payload,
                Ok(None) => return Status::ok(""),
                Err(status) => return status,
            };

            self.is_active.store(true, Ordering::Relaxed);
            if let Some(id) = acknowledged_list(&payload) {
                self.receipts.acknowledge(id);
            }
            let has_abilities = |setup: SetupBody| setup.ability_table.is_some();
            if payload.metadata.type_name == "ConnectionSetupRequest"
                && serde_json::from_slice(&payload.body.json).is_ok_and(has_abilities)
            {
                // Fails only if the stream is closing.
                let _ = self.subscribe(PushSubject::Setup, setup_acknowledgement()).await;
            }
        }
    }

    async fn wait_until_idle(&self) -> Status {
        let mut idle_steps = 0;
        while idle_steps < IDLE_STEPS_MAX {
            sleep(IDLE_STEP).await;
            idle_steps = if self.is_active.swap(false, Ordering::Relaxed) { 0 } else { idle_steps + 1 };
        }
        metrics::counter!("tribune.nacos.timeouts", "transport" => "grpc").increment(1);
        Status::unavailable("the client was inactive for too long; reconnect")
    }
}

/// Opens the stream of a connection and returns its pushes. When the server ends them, it does so with an error,
/// because the Python client does not reconnect otherwise.
pub(super) fn open(
    server: &Arc<NacosServer>,
    connection: u64,
    messages: Streaming<Payload>,
) -> Result<BoxStream<'static, Result<Payload, Status>>, Status> {
    let (additions, added) = mpsc::channel(PENDING_SUBSCRIPTIONS_MAX);
    let stream = Arc::new(NacosStream {
        is_active: AtomicBool::new(true),
        receipts: PushReceipts::default(),
        subscriptions: Mutex::default(),
        additions,
    });
    if !server.registry.open_connection(connection) {
        return Err(Status::already_exists("this connection already has a stream"));
    }

    server.streams.streams.lock().insert(connection, stream.clone());
    server.streams.opened.notify_waiters();
    let (ending, ended) = oneshot::channel();
    let owner = server.clone();
    server.tasks.spawn(async move {
        let status = tokio::select! {
            status = stream.read_messages(messages) => status,
            status = stream.wait_until_idle() => {
                owner.streams.timed_out.insert(connection, ());
                status
            }
            () = stream.additions.closed() => Status::unavailable("the client did not read its pushes"),
            () = owner.stop.cancelled() => Status::unavailable("the agent is stopping"),
        };
        owner.streams.streams.lock().remove(&connection);
        // The instances outlast a restart, during which their clients reconnect.
        if !owner.stop.is_cancelled() {
            owner.registry.close_connection(connection);
        }
        // Fails if the connection is already closed.
        let _ = ending.send(status);
    });
    Ok(merge_pushes(added, ended))
}

/// Returns the ID of the pushed list that a message acknowledges. A client that fails to handle one sends an
/// `ErrorResponse`, or nothing.
fn acknowledged_list(payload: &Payload) -> Option<u64> {
    if payload.metadata.type_name != "NotifySubscriberResponse" {
        return None;
    }
    serde_json::from_slice::<CommonFields>(&payload.body.json).ok()?.request_id?.parse().ok()
}

/// Merges the pushes of all subscriptions until the stream has ended.
fn merge_pushes(
    mut added: mpsc::Receiver<Abortable<PushStream>>,
    mut ended: oneshot::Receiver<Status>,
) -> BoxStream<'static, Result<Payload, Status>> {
    let mut subscriptions = SelectAll::new();
    let mut has_ended = false;
    let pushes = stream::poll_fn(move |cx| {
        if has_ended {
            return Poll::Ready(None);
        }
        if let Poll::Ready(status) = ended.poll_unpin(cx) {
            has_ended = true;
            return Poll::Ready(Some(Err(status.unwrap_or_else(|_| Status::unavailable("the agent is stopping")))));
        }

        while let Poll::Ready(Some(pushes)) = added.poll_recv(cx) {
            subscriptions.push(pushes);
        }
        match subscriptions.poll_next_unpin(cx) {
            Poll::Ready(Some(payload)) => Poll::Ready(Some(Ok(payload))),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    });
    pushes.boxed()
}
