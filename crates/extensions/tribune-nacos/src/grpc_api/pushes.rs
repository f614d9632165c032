//! The messages that the server pushes on a client's stream. Each is built when the client can take it, so a slow
//! client skips to the latest state.
//!
//! The stream loses nothing, but clients do, so pushes are repeated with backoff:
//!
//! - The Java client stores the response to a subscription over any push that it has handled meanwhile.
//! - The Go client discards lists after a failover until this agent's clock has passed the previous one's.
//! - The Go client forgets a configuration's notification if it arrives during a listen request.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};
use tribune_core::Backoff;

use super::payload::Payload;
use super::receipts::{PushReceipt, PushReceipts};
use crate::config_listeners::ListenedConfig;
use crate::service_info::{HostList, HostSelection, ServiceInfo};
use crate::watches::WatchSubscription;

/// The time that a client gets to store the response to its subscription before the first push.
const FIRST_PUSH_DELAY: Duration = Duration::from_millis(500);

/// The delays between repetitions. They grow fast, so that an idle subscription costs almost nothing.
const REPETITIONS: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(3600)).with_factor(4.0);

/// The pushes about one subject.
pub(super) type PushStream = BoxStream<'static, Payload>;

/// A request from the server, with the fields that all have in common.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PushedRequest<T> {
    request_id: String,
    module: &'static str,
    #[serde(flatten)]
    fields: T,
}

/// The only field of the messages that carry instances.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceInfoField<'a> {
    pub(super) service_info: ServiceInfo<'a>,
}

/// The state of one client's subscription to a service.
struct ServicePusher {
    selection: HostSelection,
    subscription: WatchSubscription<HostList>,
    receipts: PushReceipts,
    /// The last push, until it is known to be acknowledged.
    receipt: Option<PushReceipt>,
    /// Repeats an unacknowledged push. Starts again with each change.
    retries: Backoff,
    /// Repeats the list regardless of acknowledgements, counted from the subscription.
    refreshes: Backoff,
    /// `None` before the first push.
    refresh_at: Option<Instant>,
}

impl ServicePusher {
    async fn next_push(&mut self) -> Payload {
        loop {
            self.wait_until_due().await;
            let Ok((hosts, timestamp_ms)) = self.subscription.current().await else { continue };
            let id = next_push_id();
            self.receipt = Some(self.receipts.track(id));
            let service_info = hosts.select(&self.selection, timestamp_ms);
            return push(id, "NotifySubscriberRequest", "naming", ServiceInfoField { service_info });
        }
    }

    async fn wait_until_due(&mut self) {
        let Some(refresh_at) = self.refresh_at else {
            // The response is sent when the first result arrives.
            let _ = self.subscription.current().await;
            sleep(FIRST_PUSH_DELAY).await;
            return self.schedule_refresh();
        };

        let receipt = self.receipt.take();
        let retry_delay = self.retries.next_delay();
        let is_unacknowledged = async move {
            sleep(retry_delay).await;
            receipt.is_some_and(|it| it.is_pending())
        };
        tokio::select! {
            () = self.subscription.changed() => self.retries.reset(),
            () = sleep_until(refresh_at) => self.schedule_refresh(),
            true = is_unacknowledged => {}
        }
    }

    fn schedule_refresh(&mut self) {
        self.refresh_at = Some(Instant::now() + self.refreshes.next_delay());
    }
}

/// Returns the reply to a client that has announced its abilities.
pub(super) fn setup_acknowledgement() -> PushStream {
    let fields = json!({"abilityTable": {"supportPersistentInstanceByGrpc": true}});
    stream::iter([push(next_push_id(), "SetupAckRequest", "internal", fields)]).boxed()
}

/// Returns the current list and each later one. Clients that resubscribe after reconnecting ignore the response to
/// their request and rely on the first push. While the list cannot be read, nothing is pushed.
pub(super) fn service_pushes(
    selection: HostSelection,
    subscription: WatchSubscription<HostList>,
    receipts: PushReceipts,
) -> PushStream {
    let pusher = ServicePusher {
        selection,
        subscription,
        receipts,
        receipt: None,
        retries: REPETITIONS,
        refreshes: REPETITIONS,
        refresh_at: None,
    };
    stream::unfold(pusher, |mut pusher| async move { Some((pusher.next_push().await, pusher)) }).boxed()
}

/// Returns a notification for each change after the result that the subscription last returned, and repeats it. A
/// client that has fetched the content listens again with the new MD5, which replaces these pushes.
pub(super) fn config_pushes(config: ListenedConfig) -> PushStream {
    let pushes = stream::unfold((config, REPETITIONS), |(mut config, mut retries)| async move {
        tokio::select! {
            () = config.subscription.changed() => retries.reset(),
            () = sleep(retries.next_delay()), if !config.is_current => {}
        }
        config.is_current = false;
        let is_readable = config.subscription.current().await.is_ok();
        let payload = is_readable.then(|| push(next_push_id(), "ConfigChangeNotifyRequest", "config", &config.name));
        Some((payload, (config, retries)))
    });
    pushes.filter_map(std::future::ready).boxed()
}

fn next_push_id() -> u64 {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

fn push(id: u64, type_name: &str, module: &'static str, fields: impl Serialize) -> Payload {
    metrics::counter!("tribune.nacos.pushes").increment(1);
    Payload::new(type_name, &PushedRequest { request_id: id.to_string(), module, fields })
}
