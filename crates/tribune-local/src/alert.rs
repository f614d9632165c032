//! Sends an alert when a check turns critical and another when it recovers. Off unless configured.

use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tribune_core::{HealthStatus, Timestamp};

use crate::snapshot::RegisteredCheck;

/// Maximum number of queued alerts. A host failure fails all its checks at once, so this allows for about a thousand.
/// Further alerts are dropped to bound memory when the receiver is slow.
const ALERT_QUEUE_MAX: usize = 1024;

/// Timeout for one webhook request. Alerts are sent sequentially and never retried, so a dead receiver costs one
/// connection attempt per timeout.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Queues alerts for the webhook, and logs them.
#[derive(Debug, Clone)]
pub(crate) struct AlertQueue {
    log: bool,
    /// JSON payloads for the webhook.
    queue: Option<mpsc::Sender<Value>>,
}

/// The task that sends alerts to the webhook.
pub(crate) struct AlertSender {
    url: String,
    client: reqwest::Client,
    queue: mpsc::Receiver<Value>,
}

impl AlertQueue {
    pub(crate) fn new(config: &AlertConfig, client: reqwest::Client) -> (Self, Option<AlertSender>) {
        let with_webhook = config.webhook.clone().map(|url| {
            let (sender, queue) = mpsc::channel(ALERT_QUEUE_MAX);
            (sender, AlertSender { url, client, queue })
        });
        let (queue, alert_sender) = with_webhook.unzip();
        (Self { log: config.log, queue }, alert_sender)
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
        let alert = json!({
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
            self.send_alert(&alert).await;
        }
    }

    async fn send_alert(&self, alert: &Value) {
        let sent = self.client.post(&self.url).timeout(WEBHOOK_TIMEOUT).json(alert).send().await;
        if let Err(error) = sent.and_then(reqwest::Response::error_for_status) {
            metrics::counter!("agent.alerts.failed").increment(1);
            let error = error.without_url();
            warn!(check = alert["check_id"].as_str(), %error, "failed to send alert to webhook");
        }
    }
}
