//! What an agent does while it reaches no leader, or one without a record of the migration.
//!
//! It may go on with Tribune, whose servers know whether they are in charge. Consul does not know that, so the agent
//! uses it only after it has found no marker there.

use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;
use tribune_api::takeover::TakeoverRoute;
use tribune_core::takeover::ActiveRegistry;

use super::{FollowerState, TakeoverParticipant};
use crate::marker::TakeoverMarker;

/// Interval at which an agent that is cut off from the leader looks for a switch that was forced without it.
const MARKER_INTERVAL: Duration = Duration::from_secs(5);

/// Delay between reads of the marker while requests wait for it.
const MARKER_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// How long the marker must have been inconclusive before the agent warns, and lets a backup decide. Consul's agent
/// may be starting too.
const UNDECIDED_WAIT: Duration = Duration::from_secs(10);

impl TakeoverParticipant {
    /// Returns the registry to resume on, or `None` after it has begun to hold requests. Never returns if the route
    /// must stay as it is. Cancel safe.
    pub(super) async fn decide_alone(&self, state: &FollowerState) -> Option<ActiveRegistry> {
        let may_resume = self.route().paused && !state.saved_route.paused;
        match (state.saved_route.registry, may_resume) {
            (ActiveRegistry::Tribune, false) => pending::<()>().await,
            (ActiveRegistry::Tribune, true) => sleep_until(state.hold_end).await,
            (ActiveRegistry::Consul, false) => self.hold_after_missed_switch().await,
            (ActiveRegistry::Consul, true) => self.wait_until_unmarked(state).await,
        }
        may_resume.then_some(state.saved_route.registry)
    }

    async fn hold_after_missed_switch(&self) {
        loop {
            sleep(MARKER_INTERVAL).await;
            if !self.has_leader.load(Ordering::Relaxed)
                && self.config.consul.read_marker().await == Ok(TakeoverMarker::Switched)
            {
                warn!("Tribune has taken over without this agent; holding requests until a leader responds");
                self.config.host.route_dns(Some(ActiveRegistry::Tribune));
                if self.route().paused {
                    pending::<()>().await;
                }
                return self.gate.set_route(TakeoverRoute { paused: true, ..self.route() });
            }
        }
    }

    async fn wait_until_unmarked(&self, state: &FollowerState) {
        let mut warn_at = Some(Instant::now() + UNDECIDED_WAIT);
        loop {
            // DNS may be stale, and must work while Consul has no leader.
            let mut marker = self.config.consul.read_stale_marker().await;
            match marker {
                Ok(TakeoverMarker::Absent) => {
                    self.config.host.route_dns(Some(ActiveRegistry::Consul));
                    sleep_until(state.hold_end).await;
                    marker = self.config.consul.read_marker().await;
                }
                Ok(TakeoverMarker::Switched) => self.config.host.route_dns(Some(ActiveRegistry::Tribune)),
                Ok(TakeoverMarker::Switching) | Err(_) => {}
            }
            if marker == Ok(TakeoverMarker::Absent) {
                return;
            }

            if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
                warn!(?marker, "holding requests: neither a leader nor Consul confirms that Consul is in charge");
                self.awaits_backup.send_replace(state.is_new && self.has_leader.load(Ordering::Relaxed));
            }
            sleep(MARKER_RETRY_PAUSE).await;
        }
    }
}
