//! The messages that the server pushes on a client's stream. Each is built when the client can take it, so a slow
//! client skips to the latest state.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use serde::Serialize;
use serde_json::json;

use super::payload::Payload;
use crate::names::ConfigName;
use crate::service_info::{HostList, HostSelection, ServiceInfo};
use crate::watches::WatchSubscription;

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

/// Returns the reply to a client that has announced its abilities.
pub(super) fn setup_acknowledgement() -> PushStream {
    let fields = json!({"abilityTable": {"supportPersistentInstanceByGrpc": true}});
    stream::iter([push("SetupAckRequest", "internal", fields)]).boxed()
}

/// Returns the current list and each later one. Clients that resubscribe after reconnecting ignore the response to
/// their request and rely on the first push. While the list cannot be read, nothing is pushed.
pub(super) fn service_pushes(selection: HostSelection, subscription: WatchSubscription<HostList>) -> PushStream {
    let pushes = stream::unfold((selection, subscription, true), async |(selection, mut subscription, is_first)| {
        if !is_first {
            subscription.changed().await;
        }
        let payload = subscription.current().await.ok().map(|(hosts, timestamp_ms)| {
            let service_info = hosts.select(&selection, timestamp_ms);
            push("NotifySubscriberRequest", "naming", ServiceInfoField { service_info })
        });
        Some((payload, (selection, subscription, false)))
    });
    pushes.filter_map(std::future::ready).boxed()
}

/// Returns a notification for each change after the result that the subscription last returned.
pub(super) fn config_pushes(name: ConfigName, subscription: WatchSubscription<String>) -> PushStream {
    let pushes = stream::unfold((name, subscription), async |(name, mut subscription)| {
        subscription.changed().await;
        let payload = subscription.current().await.ok().map(|_| push("ConfigChangeNotifyRequest", "config", &name));
        Some((payload, (name, subscription)))
    });
    pushes.filter_map(std::future::ready).boxed()
}

fn push(type_name: &str, module: &'static str, fields: impl Serialize) -> Payload {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    metrics::counter!("tribune.nacos.pushes").increment(1);
    let request_id = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string();
    Payload::new(type_name, &PushedRequest { request_id, module, fields })
}
