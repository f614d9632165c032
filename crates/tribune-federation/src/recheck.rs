//! Notices that the terms of a waiting request have changed. They depend on the log, the links and the clock, which
//! have no common event, so they are polled.

use std::time::Duration;

/// Interval at which a waiting request checks its trust and its token.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns once `holds` is false. It runs for every waiting request, so it must be cheap.
pub(crate) async fn wait_while(holds: impl Fn() -> bool) {
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        if !holds() {
            return;
        }
    }
}
