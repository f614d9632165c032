//! Warning Events for the Services that cannot be registered.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, EventSource, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Resource as _, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::cache::ServiceKey;
use crate::cluster::describe_error;

/// Interval at which an Event is repeated. Kubernetes deletes it after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// Delay before an Event that could not be created is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum length of a message, in characters. A reason can quote an annotation.
const MESSAGE_CHARS_MAX: usize = 900;

/// The Services that cannot be registered, with the reasons.
pub(super) type ServiceFailures = BTreeMap<ServiceKey, (Arc<Service>, String)>;

/// Reports each failure when it appears or its reason changes.
pub(super) async fn report_failures(
    cluster: &kube::Client,
    mut failures: watch::Receiver<ServiceFailures>,
) -> Infallible {
    let mut next_report = BTreeMap::new();
    loop {
        let current = failures.borrow_and_update().clone();
        let mut known = std::mem::take(&mut next_report);
        for ((namespace, name), (service, reason)) in current {
            let reason: String = reason.chars().take(MESSAGE_CHARS_MAX).collect();
            let key = (service.uid(), reason.clone());
            let next = match known.remove(&key).filter(|next| Instant::now() < *next) {
                Some(next) => next,
                None => {
                    warn!(namespace, service = name, reason, "cannot register a Service");
                    let events: Api<Event> = Api::namespaced(cluster.clone(), &namespace);
                    let created = events.create(&PostParams::default(), &warning(&service, &reason)).await;
                    let created =
                        created.inspect_err(|it| warn!(error = describe_error(it), "failed to create an Event"));
                    Instant::now() + if created.is_ok() { REPEAT_INTERVAL } else { RETRY_INTERVAL }
                }
            };
            next_report.insert(key, next);
        }
        let _elapsed = timeout(RETRY_INTERVAL, failures.changed()).await;
    }
}

fn warning(service: &Service, reason: &str) -> Event {
    let now = Some(Time(Timestamp::now()));
    Event {
        metadata: ObjectMeta { generate_name: Some(format!("{}.tribune-", service.name_any())), ..Default::default() },
        involved_object: service.object_ref(&()),
        type_: Some("Warning".to_owned()),
        reason: Some("SyncFailed".to_owned()),
        message: Some(format!("Cannot register this Service in Tribune: {reason}")),
        source: Some(EventSource { component: Some("tribune-sync".to_owned()), host: None }),
        count: Some(1),
        first_timestamp: now.clone(),
        last_timestamp: now,
        ..Event::default()
    }
}
