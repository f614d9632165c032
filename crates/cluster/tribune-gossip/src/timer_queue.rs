//! The event loop's timer queue, ordered by deadline.

use std::collections::BTreeMap;

use foca::Timer;
use tokio::time::Instant;

use crate::member::GossipPeer;

/// The task to run when a timer expires.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum TimedTask {
    /// A foca timer.
    ProtocolTimer(Timer<GossipPeer>),
    /// The suspicion timeout of a member.
    SuspicionTimeout { peer: GossipPeer, incarnation: u16 },
    /// Push-pull with a random member.
    PushPull,
    /// An extra push-pull, because the last one discovered new members.
    CatchUp,
    /// Reconnect to failed members.
    Reconnect,
    /// Periodic maintenance.
    Tick,
    /// Broadcast the leave again. Contains the number of remaining rounds.
    BroadcastLeave(u32),
}

/// Pending timers. Timers with the same deadline fire in insertion order.
#[derive(Debug, Default)]
pub(crate) struct TimerQueue {
    queue: BTreeMap<(Instant, u64), TimedTask>,
    count: u64,
}

impl TimerQueue {
    pub(crate) fn schedule(&mut self, at: Instant, task: TimedTask) {
        self.count += 1;
        self.queue.insert((at, self.count), task);
    }

    /// Returns the earliest deadline.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes and returns the next expired timer.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<TimedTask> {
        let first = self.queue.first_entry().filter(|entry| entry.key().0 <= now)?;
        Some(first.remove())
    }
}
