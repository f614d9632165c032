//! Decides what a server adds to its alerts because their receiver may be out of step: the end of an outage that was
//! posted before this server started, and the repetitions for Alertmanager. It performs no I/O.
//!
//! ```text
//!   AwaitingLeader ── the first leader is known ──▶ Ready
//! ```
//!
//! Alerts are posted in both phases. Retries are per message, and belong to `outbox.rs`.

use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use crate::config::settings::AlertFormat;

/// How often Alertmanager gets the firing alerts again. It forgets them when it restarts.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// One server's delivery of alerts since its start.
pub(super) struct AlertDelivery {
    phase: AlertDeliveryPhase,
    /// `None` if the receiver needs no repetitions.
    repeat_at: Option<Instant>,
}

/// What starts the next round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AlertDeliveryPhase {
    /// The end of the pause, or the first leader.
    AwaitingLeader,
    /// Only the end of the pause, even if the leader is lost again.
    Ready,
}

/// The first leader that a server sees after its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstLeader {
    Other,
    /// The server itself. `server_count` is the number of servers that the datacenter has or had.
    Own {
        server_count: usize,
    },
}

impl AlertDelivery {
    pub(super) fn new(format: AlertFormat, now: Instant) -> Self {
        let repeat_at = (format == AlertFormat::Alertmanager).then_some(now);
        Self { phase: AlertDeliveryPhase::AwaitingLeader, repeat_at }
    }

    pub(super) fn phase(&self) -> AlertDeliveryPhase {
        self.phase
    }

    /// Notes the first leader. Returns whether its election has ended an outage that another server may have posted.
    pub(super) fn note_first_leader(&mut self, leader: FirstLeader) -> bool {
        self.phase = AlertDeliveryPhase::Ready;
        let has_ended_outage = match leader {
            FirstLeader::Other => false,
            // The datacenter had no leader when this server started. A single server has no peer to post that.
            FirstLeader::Own { server_count } => server_count > 1,
        };
        debug!(?leader, has_ended_outage, "saw the first leader since alerts were started");
        has_ended_outage
    }

    /// Returns whether the posted alerts must be repeated now, and schedules the next repetition if so.
    pub(super) fn take_repetition(&mut self, now: Instant) -> bool {
        let is_due = self.repeat_at.is_some_and(|at| now >= at);
        if is_due {
            self.repeat_at = Some(now + REPEAT_INTERVAL);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_election_among_several_servers_ends_an_outage() {
        let cases = [
            (FirstLeader::Other, false),
            (FirstLeader::Own { server_count: 1 }, false),
            (FirstLeader::Own { server_count: 2 }, true),
        ];
        for (leader, expected) in cases {
            let mut delivery = AlertDelivery::new(AlertFormat::Json, Instant::now());
            assert_eq!(delivery.phase(), AlertDeliveryPhase::AwaitingLeader);
            assert_eq!(delivery.note_first_leader(leader), expected, "{leader:?}");
            assert_eq!(delivery.phase(), AlertDeliveryPhase::Ready);
        }
    }

    #[test]
    fn only_alertmanager_gets_repetitions() {
        let start = Instant::now();
        let cases = [(AlertFormat::Alertmanager, [true, false, true, false, true]), (AlertFormat::Json, [false; 5])];
        for (format, expected) in cases {
            let mut delivery = AlertDelivery::new(format, start);
            let due = [0, 29, 31, 60, 61].map(|seconds| delivery.take_repetition(start + Duration::from_secs(seconds)));
            assert_eq!(due, expected);
        }
    }
}
