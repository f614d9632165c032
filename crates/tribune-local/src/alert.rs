//! Sends an alert when a check turns critical and another when it recovers. Off unless configured.
//!
//! A server posts the problems of its datacenter through the same [`AlertWebhook`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tribune_core::{HealthStatus, Timestamp};

use crate::probe::error_chain;
use crate::snapshot::RegisteredCheck;

/// Maximum number of queued alerts. A host failure fails all its checks at once, so this allows for about a thousand.
/// Further alerts are dropped to bound memory when the receiver is slow.
const ALERT_QUEUE_MAX: usize = 1024;

/// Timeout for one webhook request. The alerts of checks are sent sequentially and never retried, so a dead receiver
/// costs one connection attempt per timeout.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a failed request is reported. A server with queued alerts retries far sooner. One that has handed them to the
/// leader may never post again, so no success would end its warning.
const ERROR_RETENTION: Duration = Duration::from_secs(5 * 60);

/// Alert destinations.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AlertConfig {
    /// URL that receives one JSON POST per transition. It is a secret, because anyone who knows it can post to it.
    pub webhook: Option<String>,
    /// Whether to log one line per transition.
    pub log: bool,
}

impl fmt::Debug for AlertConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let webhook = self.webhook.as_ref().map(|_| "(hidden)");
        f.debug_struct("AlertConfig").field("webhook", &webhook).field("log", &self.log).finish()
    }
}

/// The receiver of alerts. It has no `Debug`, because its URL is a secret.
pub struct AlertWebhook {
    url: String,
    client: reqwest::Client,
    last_error: Mutex<Option<(Instant, String)>>,
}

/// Queues alerts for the webhook, and logs them.
pub(crate) struct AlertQueue {
    log: bool,
    pub(crate) webhook: Option<Arc<AlertWebhook>>,
    /// JSON payloads for the webhook.
    queue: Option<mpsc::Sender<Value>>,
}

/// The task that sends alerts to the webhook.
pub(crate) struct AlertSender {
    webhook: Arc<AlertWebhook>,
    queue: mpsc::Receiver<Value>,
}

impl AlertWebhook {
    /// Posts one message, and waits a few seconds at most for a status of 2xx. The error has no part of the URL's path.
    pub async fn post(&self, message: &Value) -> Result<(), String> {
        let result = match self.client.post(&self.url).timeout(WEBHOOK_TIMEOUT).json(message).send().await {
            Ok(response) if response.status().is_success() => Ok(()),
            Ok(response) => Err(format!("the receiver responded with {}", response.status())),
            Err(error) if error.is_timeout() => Err(format!("no response within {WEBHOOK_TIMEOUT:?}")),
            Err(error) => Err(error_chain(&error.without_url())),
        };
        match &result {
            Ok(()) => metrics::counter!("agent.alerts.sent").increment(1),
            Err(error) => {
                metrics::counter!("agent.alerts.failed").increment(1);
                warn!(%error, "failed to send alert to webhook");
            }
        }
        *self.last_error.lock() = result.clone().err().map(|error| (Instant::now(), error));
        result
    }

    /// Returns why the last request has failed, if it has done so in the last few minutes.
    pub fn last_error(&self) -> Option<String> {
        let (failed_at, error) = self.last_error.lock().clone()?;
        (failed_at.elapsed() < ERROR_RETENTION).then_some(error)
    }
}

impl AlertQueue {
    pub(crate) fn new(config: &AlertConfig, client: reqwest::Client) -> (Self, Option<AlertSender>) {
        let webhook =
            config.webhook.clone().map(|url| Arc::new(AlertWebhook { url, client, last_error: Mutex::default() }));
        let with_webhook = webhook.clone().map(|webhook| {
            let (sender, queue) = mpsc::channel(ALERT_QUEUE_MAX);
            (sender, AlertSender { webhook, queue })
        });
        let (queue, alert_sender) = with_webhook.unzip();
        (Self { log: config.log, webhook, queue }, alert_sender)
    }

    /// Reports a status transition. Only transitions to and from critical raise an alert.
    pub(crate) fn report_transition(&self, node: &str, check: &RegisteredCheck, from: HealthStatus, now: Timestamp) {
        if (from == HealthStatus::Critical) == (check.status == HealthStatus::Critical) {
            return;
        }
        let service_id = check.spec.service_id.as_ref().map(|id| id.as_str());
        if self.log {
            let check_id = &check.spec.id;
            let status = check.status;
            let output = &check.output;
            info!(check = %check_id, service = ?service_id, %from, to = %status, %output, "check alert");
        }

        let Some(queue) = &self.queue else { return };
        let text = format!("Check {} on {node} is {}.", check.spec.name, check.status);
        let alert = json!({
            "text": escape_chat_markup(&text),
            "node": node,
            "check_id": check.spec.id.as_str(),
            "check_name": check.spec.name.to_string(),
            "service_id": service_id,
            "from": from.to_string(),
            "to": check.status.to_string(),
            "output": &*check.output,
            "at_ms": now.0,
        });

        if queue.try_send(alert).is_err() {
            metrics::counter!("agent.alerts.dropped").increment(1);
            warn!(check = %check.spec.id, "dropped alert: webhook queue is full");
        }
    }
}

impl AlertSender {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        while let Some(Some(alert)) = stop.run_until_cancelled(self.queue.recv()).await {
            if self.webhook.post(&alert).await.is_err() {
                warn!(check = alert["check_id"].as_str(), "dropped alert: the webhook has not accepted it");
            }
        }
    }
}

/// Keeps a name from becoming a link or a mention, such as `<!channel>` or `@all`, in the `text` of a message.
pub fn escape_chat_markup(text: &str) -> String {
    // A zero-width space ends the mention, and leaves the name readable.
    text.replace('<', "&lt;").replace('@', "@\u{200b}")
}
