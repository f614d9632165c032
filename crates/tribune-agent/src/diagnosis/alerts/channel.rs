//! An agent's webhook as the API sees it: its status, and the test message.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;
use tribune_api::diagnosis::AlertStatus;
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_http::OperationError;
use tribune_local::ProbeCredentials;
use tribune_raft::Replica;

use super::message::MessageOrigin;
use super::webhook::{AlertWebhook, WebhookFailure};
use crate::config::settings::{AlertFormat, WebhookSettings};
use crate::membership::WEBHOOK_TAG;

/// How long a failed request is reported once no message waits for another attempt. A server that has handed its alerts
/// to the leader may never post again, so no success would end its warning.
const ERROR_RETENTION: Duration = Duration::from_secs(5 * 60);

/// The way to this agent's webhook, if it has one. Clones share the last error.
#[derive(Clone)]
pub(crate) struct AlertChannel {
    pub(crate) settings: Option<WebhookSettings>,
    /// Whether this is a rehearsal copy, which must act on nothing outside it.
    pub(crate) is_rehearsal: bool,
    pub(crate) credentials: ProbeCredentials,
    pub(crate) datacenter: String,
    pub(crate) node: String,
    /// `None` on a client agent, which posts nothing.
    pub(crate) replica: Option<Replica>,
    pub(crate) lan_pool: GossipPool,
    pub(crate) last_error: Arc<Mutex<LastWebhookError>>,
}

/// What `tribune status` reports about the requests of a server.
#[derive(Default)]
pub(crate) struct LastWebhookError {
    failure: Option<(Instant, String)>,
    /// Whether a message has failed and waits for another attempt. The success of another one then proves nothing.
    pub(super) has_backlog: bool,
}

impl AlertChannel {
    pub(crate) async fn post_test_message(&self) -> Result<(), OperationError> {
        let refuse = |reason: &str| Err(OperationError::BadRequest(reason.to_owned()));
        if self.is_rehearsal {
            return refuse("this is a rehearsal copy, which posts no alerts");
        }
        let (Some(_), Some(webhook)) = (&self.replica, self.alert_webhook()) else {
            return refuse(
                "only servers post alerts, and only with alerts.webhook: set it on every server, restart them, and \
                 run this there",
            );
        };
        let result = webhook.post(self.message_origin(webhook.format()).describe_test(jiff::Timestamp::now())).await;
        self.last_error.lock().record(&result, Instant::now());
        let describe =
            |failure: WebhookFailure| format!("the agent failed to post to alerts.webhook: {}", failure.reason);
        result.map_err(describe).map_err(OperationError::Failed)
    }

    pub(crate) fn alert_status(&self) -> Option<AlertStatus> {
        self.webhook_settings()?;
        let error = self.last_error.lock().current(Instant::now());
        let open = self.replica.as_ref().map(|replica| replica.state().alerts().len() as u64);
        Some(AlertStatus { open, error })
    }

    /// Returns the name of an agent that has a webhook, if this is a server without one. Each server judges only
    /// itself, because an older one does not announce its webhook.
    pub(crate) fn webhook_elsewhere(&self) -> Option<String> {
        if self.replica.is_none() || self.settings.is_some() {
            return None;
        }
        let members = self.lan_pool.members();
        let mut alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
        alive.find(|member| member.tags.contains_key(WEBHOOK_TAG)).map(|member| member.name.to_string())
    }

    fn webhook_settings(&self) -> Option<WebhookSettings> {
        if self.is_rehearsal { None } else { self.settings.clone() }
    }

    pub(super) fn alert_webhook(&self) -> Option<AlertWebhook> {
        Some(AlertWebhook::new(self.webhook_settings()?, self.credentials.clone()))
    }

    pub(super) fn message_origin(&self, format: AlertFormat) -> MessageOrigin {
        MessageOrigin { datacenter: self.datacenter.clone(), sender: self.node.clone(), format }
    }
}

impl LastWebhookError {
    pub(super) fn record(&mut self, result: &Result<(), WebhookFailure>, now: Instant) {
        match result {
            Ok(()) if self.has_backlog => {}
            Ok(()) => self.failure = None,
            Err(WebhookFailure { reason, .. }) => {
                if self.current(now).as_ref() != Some(reason) {
                    warn!(error = %reason, "failed to send alert to webhook");
                }
                self.failure = Some((now, reason.clone()));
            }
        }
    }

    fn current(&self, now: Instant) -> Option<String> {
        let (failed_at, reason) = self.failure.as_ref()?;
        (self.has_backlog || now - *failed_at < ERROR_RETENTION).then(|| reason.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_while_a_message_waits_and_otherwise_not_forever() {
        let now = Instant::now();
        let failure = Err(WebhookFailure { reason: "no".to_owned(), is_refusal: true, retry_after: None });
        let mut last = LastWebhookError { failure: None, has_backlog: true };
        last.record(&failure, now);
        last.record(&Ok(()), now);
        assert_eq!(last.current(now + 2 * ERROR_RETENTION).unwrap(), "no");
        last.has_backlog = false;
        assert!(last.current(now + ERROR_RETENTION / 2).is_some() && last.current(now + ERROR_RETENTION).is_none());
        last.record(&Ok(()), now);
        assert_eq!(last.current(now), None);
    }
}
