//! The rules about the queried agent's `alerts.webhook`.

use super::Diagnosis;
use crate::diagnosis::ProblemKind as Kind;

impl Diagnosis<'_> {
    pub(super) fn check_webhook(&mut self) {
        let status = self.status;
        let node = &status.node;
        if let Some(other) = &status.webhook_elsewhere {
            let what = format!("Server {node} has no alerts.webhook, so no alert is posted while it leads.");
            let next = format!("Give every server the same alerts block as {other}, and restart it.");
            self.warn(Kind::WebhookMissing, node, &what, &next);
        }

        let Some(alerts) = &status.alerts else { return };
        // Only a server knows the number of open alerts.
        if alerts.open.is_none() {
            let what = format!("{node} has alerts.webhook, but only servers post alerts.");
            let next =
                "Set it on every server, and remove it here. The servers also post this agent's critical checks.";
            self.warn(Kind::ConfigIgnored, node, &what, next);
        } else if let Some(error) = &alerts.error {
            let what = format!("{node} has failed to post to alerts.webhook: {}.", error.trim_end_matches('.'));
            let next = format!("Check the receiver and the URL, and then run `tribune alerts test` on {node}.");
            self.warn(Kind::WebhookFailing, node, &what, &next);
        }
    }
}
