//! Notices that the terms of a waiting request have changed: the trust in a datacenter, or a token that was withheld.

use std::time::Duration;

use futures::future::BoxFuture;

/// Minimum interval between two checks of a waiting request. Thousands may wait while unrelated tokens change.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a waiting request is checked although nothing seems to have changed.
pub(crate) const RECHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Returns once `holds` is false. The future from `next_change` must complete when `holds` may have changed since the
/// future was created.
pub(crate) async fn wait_while<'a>(holds: impl Fn() -> bool, next_change: impl Fn() -> BoxFuture<'a, ()>) {
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        // Subscribe before the check, or a change in between would be missed.
        let change = next_change();
        if !holds() {
            return;
        }
        change.await;
        if !holds() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::sync::Notify;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_request_is_checked_again_only_after_a_change() {
        let changed = Notify::new();
        let checks = Cell::new(0);
        let holds = || {
            checks.set(checks.get() + 1);
            checks.get() == 1
        };
        let mut waiting = Box::pin(wait_while(holds, || Box::pin(changed.notified())));
        assert!(timeout(30 * RECHECK_INTERVAL, &mut waiting).await.is_err());
        changed.notify_waiters();
        assert!(timeout(RECHECK_INTERVAL, waiting).await.is_ok());
    }
}
