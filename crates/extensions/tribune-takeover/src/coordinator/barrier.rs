//! The points at which a job waits for the jobs of other datacenters. The operator's command releases them.

use std::time::Duration;

use tokio::time::sleep;
use tribune_api::takeover::TakeoverBarrier;

use super::attempt::TakeoverAttempt;

/// Interval at which a waiting job looks whether it was released.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time without a read of the job after which its command counts as gone. Held writes fail after twice that time.
const COMMAND_SILENCE_MAX: Duration = Duration::from_secs(15);

impl TakeoverAttempt<'_> {
    /// Returns whether the command runs jobs in several datacenters, or could.
    pub(super) fn has_barriers(&self) -> bool {
        !self.request.plan.together.is_empty()
    }

    /// Waits until the command releases the job. Fails on an obstacle, or if the command cancels it or is gone.
    pub(super) async fn wait_at(&self, barrier: TakeoverBarrier) -> Result<(), String> {
        if !self.has_barriers() {
            return Ok(());
        }
        self.require_no_obstacle()?;
        self.coordinator.update_job(|job| job.waits_at = Some(barrier));
        loop {
            sleep(RELEASE_POLL_INTERVAL).await;
            self.require_not_canceled()?;
            let jobs = self.coordinator.jobs.lock();
            if jobs.recent.front().is_none_or(|job| job.waits_at.is_none()) {
                return Ok(());
            }
            if jobs.last_read.is_none_or(|at| at.elapsed() > COMMAND_SILENCE_MAX) {
                return Err("the command has stopped following the job".to_owned());
            }
        }
    }
}
