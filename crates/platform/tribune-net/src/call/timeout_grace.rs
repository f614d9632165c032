//! Timeouts with a grace period, for when the local node was too slow to read responses.

use std::time::Duration;

use tokio::time::Instant;

/// A timer that fires this late indicates that the node was suspended or overloaded.
const LATE_WAKE_MIN: Duration = Duration::from_millis(50);
/// Extra time to wait in that case: enough to read pending data and continue a handshake.
const GRACE_TIME: Duration = Duration::from_millis(450);

/// Sleeps until `until`, plus a grace period if this node was suspended. Responses may already have arrived but are
/// read only after timers fire, so peers would otherwise be wrongly considered dead.
pub(crate) async fn sleep_with_grace(until: Instant) {
    tokio::time::sleep_until(until).await;
    if let Some(grace) = grace_after(until) {
        tokio::time::sleep(grace).await;
    }
}

/// Returns the grace period, if any, for a timer that was set for `until` and has just fired.
pub(crate) fn grace_after(until: Instant) -> Option<Duration> {
    (until.elapsed() >= LATE_WAKE_MIN).then_some(GRACE_TIME)
}
