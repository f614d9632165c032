//! Posts the problems of the datacenter to `alerts.webhook`, when they appear and when they end.
//!
//! ```text
//!   diagnosis ─────╮
//!                  ├─▶ causes ─▶ tracker ─▶ outbox ─▶ message ─▶ webhook
//!   lost_services ─╯               ▲ ▼
//!                           replicated state
//! ```
//!
//! Each round diagnoses, and stores what has changed. Between rounds the server posts one message at a time, and stores
//! that it was accepted. A receiver that hangs delays no round.

mod causes;
pub(crate) mod channel;
mod chat_text;
mod debounce;
mod delivery;
mod key;
mod lost_services;
mod message;
mod outbox;
mod tracker;
mod webhook;

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::{debug, info};
use tribune_api::diagnosis::ClusterStatus;
use tribune_core::alert::AlertStage;
use tribune_core::{Authority, Command};
use tribune_raft::Replica;
use tribune_rpc_server::ServerResolver;

use super::facts::FactReader;
use crate::takeover_status::TakeoverStatus;
use causes::{find_causes, was_removed};
use channel::AlertChannel;
use delivery::{AlertDelivery, AlertDeliveryPhase, FirstLeader};
use lost_services::LostServices;
use message::{MessageOrigin, OutgoingAlert};
use outbox::{AlertOutbox, FAILURE_PAUSE};
use tracker::{AlertRole, AlertTracker};
use webhook::{AlertWebhook, WebhookFailure};

/// Pause between rounds. It is part of the 30 seconds in which a dead host is posted.
const ROUND_PAUSE: Duration = Duration::from_secs(2);
/// How long a round waits for the log. An alert that could not be stored is still posted.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a starting server looks for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The service that posts a server's alerts.
pub(crate) struct Alerts {
    pub(crate) channel: AlertChannel,
    pub(crate) replica: Replica,
    pub(crate) facts: FactReader,
    /// Finds the datacenter that serves a failed service.
    pub(crate) resolver: ServerResolver,
    pub(crate) takeover: TakeoverStatus,
}

/// The state of a server's alerts between rounds.
struct AlertSender<'a> {
    service: &'a Alerts,
    replica: &'a Replica,
    webhook: &'a AlertWebhook,
    origin: MessageOrigin,
    tracker: AlertTracker,
    delivery: AlertDelivery,
    outbox: AlertOutbox,
    lost_services: LostServices,
    /// The diagnosis of the last round, or `None` if this server must not post.
    status: Option<ClusterStatus>,
    request: Option<PendingPost<'a>>,
}

/// A message that the receiver has not responded to yet.
struct PendingPost<'a> {
    alerts: Vec<OutgoingAlert>,
    response: BoxFuture<'a, Result<(), WebhookFailure>>,
}

impl Alerts {
    /// Posts alerts. Returns only without a webhook.
    pub(crate) async fn run(self) {
        let Some(webhook) = self.channel.alert_webhook() else { return };
        let replica = &self.replica;
        let origin = self.channel.message_origin(webhook.format());
        let now = Instant::now();
        let mut sender = AlertSender {
            service: &self,
            replica,
            webhook: &webhook,
            tracker: AlertTracker::new(origin.datacenter.clone(), origin.format, now),
            delivery: AlertDelivery::new(origin.format, now),
            origin,
            outbox: AlertOutbox::new(now),
            lost_services: LostServices::new(now),
            status: None,
            request: None,
        };
        loop {
            sender.post_until_next_round().await;
            sender.run_round().await;
        }
    }
}

impl AlertSender<'_> {
    async fn post_until_next_round(&mut self) {
        let replica = self.replica;
        let next_round = Instant::now() + ROUND_PAUSE;
        match self.delivery.phase() {
            AlertDeliveryPhase::Ready => self.post_until(next_round).await,
            AlertDeliveryPhase::AwaitingLeader => {
                tokio::select! {
                    () = self.post_until(next_round) => return,
                    () = wait_for_leader(replica) => {}
                }
                let has_ended_outage = self.delivery.note_first_leader(first_leader(replica));
                if has_ended_outage {
                    self.tracker.assume_lost_quorum();
                }
            }
        }
    }

    async fn run_round(&mut self) {
        let replica = self.replica;
        self.status = None;
        // While Consul is in charge, this server's state describes nothing. Neither does that of an expelled server,
        // which would post that there is no leader, and could never hand that over.
        if self.is_consul_in_charge() || replica.is_dismissed() {
            self.lost_services = LostServices::new(Instant::now());
            return;
        }
        // A follower keeps track too, because it may lead before a loss is posted.
        if replica.leader_status().is_current() {
            self.lost_services.follow(replica).await;
        }

        let status = ClusterStatus::from(self.service.facts.read_facts().await);
        let Some(role) = choose_role(&status, replica) else { return };
        let state = replica.state();
        let now = Instant::now();
        let findings = find_causes(&status, &state, &self.lost_services, &self.service.resolver, now).await;
        self.tracker.start_round(role, replica.state().alerts(), now);
        self.tracker.observe(&findings, now);
        if self.delivery.take_repetition(now) {
            self.tracker.repeat_posted();
        }
        self.status = Some(status);
        self.save().await;
        let undelivered = self.tracker.queued().filter(|(_, alert)| alert.stage != AlertStage::Posted);
        metrics::gauge!("tribune.alerts.queued").set(undelivered.count() as f64);
    }

    /// The log knows it before this agent's route does, and also on a server without a `takeover` block.
    fn is_consul_in_charge(&self) -> bool {
        self.service.takeover.is_idle() || self.replica.takeover().is_consul_in_charge()
    }

    /// Posts one message after another. A request that is still open at `deadline` continues in the next call.
    async fn post_until(&mut self, deadline: Instant) {
        while Instant::now() < deadline {
            if self.request.is_none() {
                self.start_request();
            }
            let Some(request) = &mut self.request else {
                // Only time or the next round can make a message due.
                let pause = if self.outbox.has_backlog() { FAILURE_PAUSE } else { ROUND_PAUSE };
                sleep_until(deadline.min(Instant::now() + pause)).await;
                continue;
            };
            let Ok(result) = timeout_at(deadline, &mut request.response).await else { return };
            let alerts = std::mem::take(&mut request.alerts);
            self.request = None;
            self.finish_request(alerts, result).await;
        }
    }

    fn start_request(&mut self) {
        // The last round may have preceded an undo.
        if self.is_consul_in_charge() {
            return;
        }
        let Some(status) = &self.status else { return };
        let state = self.replica.state();
        let ready = self.tracker.ready(state.alerts());
        let keys = self.outbox.choose(&ready, Instant::now());
        self.service.channel.last_error.lock().has_backlog = self.outbox.has_backlog();
        if keys.is_empty() {
            return;
        }

        let mut alerts = Vec::new();
        for key in keys {
            let alert = ready[key.as_str()].clone();
            let is_removed = was_removed(&alert, self.tracker.last_check(&key), status, &state);
            alerts.push(OutgoingAlert { key, alert, is_removed });
        }
        let body = self.origin.describe_within_limit(&mut alerts, jiff::Timestamp::now());
        self.request = Some(PendingPost { alerts, response: Box::pin(self.webhook.post(body)) });
    }

    async fn finish_request(&mut self, alerts: Vec<OutgoingAlert>, result: Result<(), WebhookFailure>) {
        let now = Instant::now();
        self.outbox.record(alerts.iter().map(|outgoing| outgoing.key.clone()).collect(), &result, now);
        {
            let mut last_error = self.service.channel.last_error.lock();
            last_error.has_backlog = self.outbox.has_backlog();
            last_error.record(&result, now);
        }
        if result.is_err() {
            return;
        }
        let changed = alerts.iter().filter(|outgoing| !outgoing.is_repeated()).count();
        if changed > 0 {
            info!(alerts = changed, "posted alerts to the webhook");
        }
        for outgoing in alerts {
            self.tracker.acknowledge(outgoing.key, outgoing.alert);
        }
        self.tracker.forget_saved(self.replica.state().alerts());
        self.save().await;
    }

    /// The next round sees in the state whether this has worked, and tries again if not.
    async fn save(&mut self) {
        let Some(changes) = self.tracker.changes_to_save() else { return };
        let saving = self.replica.propose(&Authority::Unrestricted, Command::ChangeAlerts(changes));
        let result = timeout(SAVE_TIMEOUT, saving).await;
        debug!(?result, "proposed a change of the open alerts");
    }
}

async fn wait_for_leader(replica: &Replica) {
    while !replica.leader_status().known_leader {
        sleep(LEADER_POLL_INTERVAL).await;
    }
}

/// Returns which server is the first leader since this one started. Call it as soon as there is one.
fn first_leader(replica: &Replica) -> FirstLeader {
    let cluster = replica.cluster();
    let enrolled = replica.state().acl().hosts().filter(|host| host.is_server).count();
    // In a rolling restart, the previous leader may have handed over between two polls.
    if cluster.is_leader && !replica.has_followed_leader() {
        FirstLeader::Own { server_count: cluster.servers.len().max(enrolled) }
    } else {
        FirstLeader::Other
    }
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
