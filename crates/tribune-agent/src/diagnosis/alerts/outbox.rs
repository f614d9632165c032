//! Decides which alerts form the next message, so that one that the receiver rejects holds up no other. It performs no
//! I/O.
//!
//! Alerts that were never tried go first. A message that has failed waits for its own next attempt. After a refusal it
//! is split in halves instead, which finds both a size that the receiver takes and a single alert that it does not.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use tribune_core::Backoff;
use tribune_core::alert::AlertStage;

use super::causes::{kind_of, severity_of};
use super::tracker::{ReadyAlerts, is_outage};
use super::webhook::WebhookFailure;

/// The pause after any failed request, which limits the load on a receiver that rejects everything.
pub(super) const FAILURE_PAUSE: Duration = Duration::from_millis(500);
/// The delays between the attempts to post one message.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// After this many failures a message is split although it was not refused. A receiver may hang or crash on it.
const ATTEMPTS_BEFORE_SPLIT: u32 = 5;
/// Maximum number of alerts in one message.
const MESSAGE_ALERTS_MAX: usize = 1000;

/// The messages that have failed.
pub(super) struct AlertOutbox {
    failed: Vec<FailedMessage>,
    paused_until: Instant,
}

struct FailedMessage {
    keys: Vec<String>,
    /// The failures of this message, without those of one that it was a part of.
    attempts: u32,
    /// Whether its content may be the reason, so that other alerts must not be added to it.
    is_suspect: bool,
    retry_at: Instant,
}

impl AlertOutbox {
    pub(super) fn new(now: Instant) -> Self {
        Self { failed: Vec::new(), paused_until: now }
    }

    /// Returns whether a message waits for another attempt.
    pub(super) fn has_backlog(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns the keys for the next message, most urgent first. The caller may omit the last of them.
    pub(super) fn choose(&mut self, ready: &ReadyAlerts<'_>, now: Instant) -> Vec<String> {
        for message in &mut self.failed {
            message.keys.retain(|key| ready.contains_key(key.as_str()));
        }
        self.failed.retain(|message| !message.keys.is_empty());
        if now < self.paused_until {
            return Vec::new();
        }

        let tried: BTreeSet<&str> = self.failed.iter().flat_map(|message| &message.keys).map(String::as_str).collect();
        let mut untried: Vec<_> = ready.iter().filter(|(key, _)| !tried.contains(**key)).collect();
        if untried.is_empty() {
            let due = self.failed.iter().filter(|message| message.retry_at <= now);
            return due.min_by_key(|message| message.retry_at).map(|message| message.keys.clone()).unwrap_or_default();
        }
        untried.sort_by_cached_key(|(_, alert)| {
            (alert.stage != AlertStage::Firing, Reverse(severity_of(alert)), !is_outage(kind_of(alert)))
        });
        untried.into_iter().take(MESSAGE_ALERTS_MAX).map(|(key, _)| (*key).to_owned()).collect()
    }

    /// Notes the result of posting the alerts with these keys.
    pub(super) fn record(&mut self, mut keys: Vec<String>, result: &Result<(), WebhookFailure>, now: Instant) {
        let earlier = self.failed.iter().position(|message| message.keys.first() == keys.first());
        let earlier = earlier.map(|at| self.failed.remove(at));
        let attempts = earlier.as_ref().map_or(0, |message| message.attempts);
        let Err(failure) = result else {
            // The receiver has rejected the same before, so it was repaired, and the others can share messages again.
            if attempts > 0 {
                self.failed.clear();
            }
            // The receiver works, so the content of any message that fails again is the reason.
            for message in &mut self.failed {
                message.is_suspect = true;
            }
            return;
        };

        self.paused_until = now + failure.retry_after.unwrap_or_default().max(FAILURE_PAUSE);
        let keeps_failing = attempts + 1 >= ATTEMPTS_BEFORE_SPLIT && failure.retry_after.is_none();
        // A part of a suspect message must not be merged again, or the search for the cause would start over.
        let is_suspect = failure.is_refusal || keeps_failing || earlier.is_some_and(|message| message.is_suspect);
        if is_suspect && keys.len() > 1 {
            debug!(alerts = keys.len(), "splitting a message that the webhook has not accepted");
            let second_half = keys.split_off(keys.len() / 2);
            let halves = [keys, second_half].map(|keys| FailedMessage { keys, attempts: 0, is_suspect, retry_at: now });
            self.failed.extend(halves);
        } else if !is_suspect && let Some(waiting) = self.failed.iter_mut().find(|message| !message.is_suspect) {
            // The receiver seems to be down, so both wait for it together.
            waiting.keys.extend(keys);
        } else {
            let retry_at = now + failure.retry_after.unwrap_or_default().max(RETRY_BACKOFF.nth_delay(attempts));
            self.failed.push(FailedMessage { keys, attempts: attempts.saturating_add(1), is_suspect, retry_at });
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::alert::{OpenAlert, OpenAlerts};

    use super::*;

    type Response = Result<(), WebhookFailure>;

    struct OutboxRun {
        outbox: AlertOutbox,
        queued: OpenAlerts,
        now: Instant,
    }

    impl OutboxRun {
        fn with_warnings(count: usize) -> Self {
            let now = Instant::now();
            let mut run = Self { outbox: AlertOutbox::new(now), queued: OpenAlerts::new(), now };
            (0..count).for_each(|number| run.add(&format!("a{number:03}"), "warning"));
            run
        }

        fn add(&mut self, key: &str, severity: &str) {
            let [kind, severity, subject, summary, remedy] = ["a", severity, "b", "c", "d"].map(str::to_owned);
            let alert = OpenAlert { stage: AlertStage::Firing, kind, severity, subject, summary, remedy };
            self.queued.insert(key.to_owned(), alert);
        }

        /// Returns the messages of some seconds, accepted or not.
        fn run(&mut self, seconds: u32, receiver: impl Fn(&[String]) -> Response) -> Vec<Vec<String>> {
            let mut messages = Vec::new();
            for _ in 0..10 * seconds {
                self.now += Duration::from_millis(100);
                let ready = self.queued.iter().map(|(key, alert)| (key.as_str(), alert)).collect();
                let keys = self.outbox.choose(&ready, self.now);
                if keys.is_empty() {
                    continue;
                }
                let result = receiver(&keys);
                if result.is_ok() {
                    self.queued.retain(|key, _| !keys.contains(key));
                }
                self.outbox.record(keys.clone(), &result, self.now);
                messages.push(keys);
            }
            messages
        }
    }

    fn fail_if(fails: bool, is_refusal: bool) -> Response {
        if fails { Err(WebhookFailure { reason: String::new(), is_refusal, retry_after: None }) } else { Ok(()) }
    }

    #[test]
    fn a_refused_message_is_split_until_it_fits() {
        let mut run = OutboxRun::with_warnings(100);
        run.run(15, |keys| fail_if(keys.len() > 10, true));
        assert!(run.queued.is_empty() && !run.outbox.has_backlog());
    }

    #[test]
    fn an_alert_that_always_fails_holds_up_no_other() {
        for (is_refusal, seconds) in [(true, 10), (false, 45)] {
            let receiver = |keys: &[String]| fail_if(keys.iter().any(|key| key == "a000"), is_refusal);
            let mut run = OutboxRun::with_warnings(100);
            run.run(seconds, receiver);
            assert_eq!(run.queued.keys().collect::<Vec<_>>(), ["a000"]);
            run.add("later", "warning");
            assert!(run.run(1, receiver).contains(&vec!["later".to_owned()]));
            assert!(run.run(600, receiver).len() < 20 && run.outbox.has_backlog());
        }
    }

    #[test]
    fn the_parts_of_a_message_stay_apart_whatever_they_fail_with() {
        let mut run = OutboxRun::with_warnings(40);
        run.run(10, |keys| {
            let has = |key: &str| keys.iter().any(|it| it == key);
            fail_if(keys.len() > 20 || has("a000") || has("a039"), keys.len() > 20)
        });
        assert_eq!(run.queued.keys().collect::<Vec<_>>(), ["a000", "a039"]);
    }

    #[test]
    fn alerts_share_a_message_again_once_the_receiver_is_repaired() {
        for is_refusal in [true, false] {
            let mut run = OutboxRun::with_warnings(100);
            run.run(600, |_| fail_if(true, is_refusal));
            assert_eq!(run.run(60, |_| Ok(())).len(), 2);
            assert!(run.queued.is_empty());
        }
    }

    #[test]
    fn alerts_that_appear_while_the_receiver_is_down_wait_together() {
        let mut run = OutboxRun::with_warnings(1);
        run.run(3, |_| fail_if(true, false));
        run.add("later", "warning");
        run.run(1, |_| fail_if(true, false));
        assert_eq!(run.run(60, |_| Ok(())), [["a000", "later"]]);
    }

    #[test]
    fn nothing_is_sent_before_the_time_that_the_receiver_names() {
        let retry_after = Some(Duration::from_secs(300));
        let mut run = OutboxRun::with_warnings(2);
        run.run(1, |_| Err(WebhookFailure { reason: String::new(), is_refusal: false, retry_after }));
        run.add("urgent", "critical");
        assert!(run.run(298, |_| Ok(())).is_empty());
        assert_eq!(run.run(2, |_| Ok(())), [vec!["urgent"], vec!["a000", "a001"]]);
    }

    #[test]
    fn a_critical_alert_goes_before_warnings() {
        let mut run = OutboxRun::with_warnings(MESSAGE_ALERTS_MAX + 1);
        run.add("z", "critical");
        assert_eq!(run.run(1, |_| Ok(()))[0][0], "z");
    }
}
