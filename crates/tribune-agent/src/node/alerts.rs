//! Posts the problems of the datacenter to `alerts.webhook`, when they appear and when they end.
//!
//! Each round diagnoses, stores what has changed, posts it, and stores that it was posted. `tracker` decides, and
//! `message` has the payload. Nothing waits for a round, so a receiver that hangs delays only other alerts.

mod message;
mod tracker;

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};
use tribune_api::diagnosis::{AlertStatus, ClusterStatus, diagnose_each_subject};
use tribune_core::{Authority, Backoff, Command};
use tribune_http::OperationError;
use tribune_raft::Replica;

use super::RunningNode;
use message::MessageOrigin;
use tracker::{AlertRole, AlertTracker};

/// Pause between rounds. It is part of the 30 seconds in which a dead host is posted.
const ROUND_PAUSE: Duration = Duration::from_secs(2);
/// The delays between attempts to post.
const RETRY_BACKOFF: Backoff = Backoff::new(ROUND_PAUSE, Duration::from_secs(60));
/// How long a round waits for the log. An alert that could not be stored is still posted.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a starting server looks for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RunningNode {
    /// Posts alerts. Returns only on a client agent, or without a webhook.
    pub(crate) async fn post_alerts(&self) {
        let (Ok(server), Some(webhook)) = (self.require_server(), self.parts.local_agent.alert_webhook()) else {
            return;
        };
        let replica = &server.replica;
        let origin = self.message_origin();
        let mut tracker = AlertTracker::new(origin.datacenter.clone(), Instant::now());
        let mut backoff = RETRY_BACKOFF;
        let mut retry_at = Instant::now();
        let mut has_seen_leader = false;
        loop {
            if has_seen_leader {
                sleep(ROUND_PAUSE).await;
            } else if timeout(ROUND_PAUSE, wait_for_leader(replica)).await.is_ok() {
                has_seen_leader = true;
                if has_ended_outage(replica) {
                    tracker.assume_lost_quorum();
                }
            }
            // While Consul is in charge, this server's state describes nothing. Neither does that of an expelled server,
            // which would post that there is no leader, and could never hand that over.
            if self.parts.takeover.is_idle() || replica.is_dismissed() {
                continue;
            }

            let status = ClusterStatus::from(self.read_facts(replica).await);
            let Some(role) = choose_role(&status, replica) else { continue };
            tracker.start_round(role, replica.state().alerts(), Instant::now());
            tracker.observe(&status, &diagnose_each_subject(&status, jiff::Timestamp::now()), Instant::now());
            save(replica, &tracker).await;

            let batch = tracker.next_batch(replica.state().alerts());
            if !batch.is_empty() && Instant::now() >= retry_at {
                if webhook.post(&origin.describe_alerts(&batch)).await.is_ok() {
                    info!(alerts = batch.len(), "posted alerts to the webhook");
                    backoff.reset();
                    tracker.acknowledge(batch);
                    save(replica, &tracker).await;
                } else {
                    retry_at = Instant::now() + backoff.next_delay();
                }
            }
            metrics::gauge!("tribune.alerts.queued").set(tracker.queued().count() as f64);
        }
    }

    pub(super) async fn post_test_message(&self) -> Result<(), OperationError> {
        if self.parts.security.is_rehearsal() {
            return Err(OperationError::BadRequest("this is a rehearsal copy, which posts no alerts".to_owned()));
        }
        let Some(webhook) = self.parts.local_agent.alert_webhook() else {
            let reason = "this agent has no alerts.webhook: set it, and restart the agent";
            return Err(OperationError::BadRequest(reason.to_owned()));
        };
        let result = webhook.post(&self.message_origin().describe_test()).await;
        result.map_err(|reason| OperationError::Failed(format!("the agent failed to post to alerts.webhook: {reason}")))
    }

    pub(super) fn alert_status(&self) -> Option<AlertStatus> {
        let error = self.parts.local_agent.alert_webhook()?.last_error();
        let open = self.require_server().ok().map(|server| server.replica.state().alerts().len() as u64);
        Some(AlertStatus { open, error })
    }

    fn message_origin(&self) -> MessageOrigin {
        MessageOrigin { datacenter: self.settings.load().datacenter.to_string(), sender: self.record.name.to_string() }
    }
}

async fn wait_for_leader(replica: &Replica) {
    while !replica.leader_status().known_leader {
        sleep(LEADER_POLL_INTERVAL).await;
    }
}

/// Returns whether the first leader since this server started is itself, although there are or were other servers. The
/// datacenter then had no leader when it started.
fn has_ended_outage(replica: &Replica) -> bool {
    let cluster = replica.cluster();
    let enrolled = replica.state().acl().hosts().filter(|host| host.is_server).count();
    // In a rolling restart, the previous leader may have handed over between two polls.
    cluster.is_leader && !replica.has_followed_leader() && cluster.servers.len().max(enrolled) > 1
}

/// Returns `None` while this server catches up, because it would act on outdated alerts.
fn choose_role(status: &ClusterStatus, replica: &Replica) -> Option<AlertRole> {
    if !status.has_leader {
        Some(AlertRole::Leaderless)
    } else if status.failure_tolerance.is_some() {
        // Only a leader that has checked the servers knows their failure tolerance.
        Some(AlertRole::Leader)
    } else {
        replica.leader_status().is_current().then_some(AlertRole::Follower)
    }
}

/// The next round sees in the state whether this has worked, and tries again if not.
async fn save(replica: &Replica, tracker: &AlertTracker) {
    let Some(changes) = tracker.changes_to_save() else { return };
    let saving = replica.propose(&Authority::Unrestricted, Command::ChangeAlerts(changes));
    let result = timeout(SAVE_TIMEOUT, saving).await;
    debug!(?result, "proposed a change of the open alerts");
}
